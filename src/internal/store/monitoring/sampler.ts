/**
 * Decides when a _backlog_, the work that waits in a stored queue, is measured for the gauges. Its consumer cannot do
 * that, because a backlog grows and ages while the consumer is blocked. A _request_ is a hint that the backlog may have
 * changed.
 *
 * Owner: the scope in which the sampler starts.
 *
 * 1. Without a backlog or a request, there is no timer and no read. A backlog without requests is sampled less and less
 *    often.
 * 2. The samplers of a backend run one at a time, and each then sleeps in proportion to its reads. Their total cost is
 *    therefore bounded, whatever the number of tenants and definitions.
 */
import * as Effect from "effect/Effect"
import type * as Latch from "effect/Latch"
import * as Semaphore from "effect/Semaphore"
import type { BackendError } from "../../../BackendError.ts"
import { backgroundLoop, type RetryOptions } from "../../base/background/backgroundLoop.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { forkScopedClean } from "../../base/platform/asyncContext.ts"
import { CurrentWorkClass } from "../../base/scheduling/workClass.ts"
import { monotonicTimeMillis } from "../../base/time/clock.ts"
import { sleepBeforePoll } from "../../base/time/polling.ts"
import { ANY_KEY } from "../../base/time/testTime.ts"
import type { Keyspace } from "../transaction/attempt/attempt.ts"

/** Work that ends within this time causes no read. */
const MIN_INTERVAL_MILLIS = 1_000

/** Further samples wait for this share of the time since the latest request, up to the usual interval of a metrics scrape. */
const QUIET_SHARE = 1 / 10
const MAX_QUIET_MILLIS = 15_000

/** These delays limit a backend to 20 samples and 500 reads per second. */
const DELAY_MILLIS_PER_SAMPLE = 50
const DELAY_MILLIS_PER_READ = 2

const mutexOf = memoizeAcrossCopies("samplerMutex", (_backend: Keyspace["backend"]) => Semaphore.makeUnsafe(1))

export interface Sampler extends Pick<RetryOptions, "component" | "name"> {
  /** Opens when a backlog may have begun or changed. */
  readonly request: Latch.Latch
  readonly mayHaveBacklog: () => boolean
  /** Updates the gauges, and returns its number of reads. */
  readonly sample: Effect.Effect<number, BackendError>
}

export const startSampler = (tenant: Keyspace, sampler: Sampler) =>
  forkScopedClean(backgroundLoop(sampler, sampleBacklog(tenant, sampler)))

/** Runs a sample when it is its turn, and then keeps the backend's other samples waiting in proportion to its reads. */
export const takeSample = <A, E>(
  backend: Keyspace["backend"],
  sample: Effect.Effect<A, E>,
  readsOf: (a: A) => number
) =>
  mutexOf(backend).withPermit(Effect.tap(
    // A sample must not wait behind the backlog that it measures.
    Effect.provideService(sample, CurrentWorkClass, "interactive"),
    (result) => Effect.sleep(Math.ceil(DELAY_MILLIS_PER_SAMPLE + DELAY_MILLIS_PER_READ * readsOf(result)))
  ))

/** Waits for a request, and then samples until the backlog has ended. */
const sampleBacklog = Effect.fnUntraced(function*({ backend }: Keyspace, sampler: Sampler) {
  const { mayHaveBacklog, request, sample } = sampler
  // The loops that do the work already log the failures of the store.
  const sampleAndSleep = takeSample(backend, Effect.orElseSucceed(sample, () => 0), (reads) => reads)
  yield* request.await
  let requestedMillis = 0
  while (true) {
    yield* Effect.sleep(MIN_INTERVAL_MILLIS)
    const nowMillis = yield* monotonicTimeMillis
    if (request.closeUnsafe()) requestedMillis = nowMillis
    if (!mayHaveBacklog()) return
    yield* sampleAndSleep
    const quietMillis = Math.min(MAX_QUIET_MILLIS, Math.ceil(QUIET_SHARE * (nowMillis - requestedMillis)))
    yield* Effect.raceFirst(request.await, sleepBeforePoll(quietMillis, ANY_KEY))
  }
})
