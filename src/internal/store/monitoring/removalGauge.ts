/**
 * A metric of how long expired data, such as old jobs and events, has been waiting for its deletion. It is sampled from
 * the store and not reported by the loops that delete (the cleaners), so it also rises if a cleaner is stuck or no
 * process runs one.
 *
 * Owner: the tenant layer, which runs one fiber for each `RemovalSource`.
 *
 * 1. A sample reads the oldest entry of each expiry index. Its cost grows with the number of definitions or job types,
 *    and not with what they store.
 * 2. Thousands of idle tenants must not keep the store busy. A tenant is therefore sampled only after a commit, or when
 *    data has become overdue since the last sample. A process with many tenants also skips some intervals
 *    (`store/watches/pollGate.ts`), except for a tenant whose removal is already late.
 * 3. A paused tenant keeps its data on purpose, and counts as 0.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { backgroundLoop } from "../../base/background/backgroundLoop.ts"
import { type Page, readAllPages } from "../../base/encoding/page.ts"
import { forkScopedClean } from "../../base/platform/asyncContext.ts"
import { ageSince, CombinedGauge } from "../../base/telemetry/combinedGauge.ts"
import { sleepBeforePoll } from "../../base/time/polling.ts"
import { getTestTime } from "../../base/time/testTime.ts"
import { CurrentTenantStarter } from "../tenant/lifetime.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import { isPausedIn } from "../tenant/workGate.ts"
import type { Attempt, Keyspace } from "../transaction/attempt/attempt.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import { storeTimeMillis } from "../transaction/time/storeTime.ts"
import { PollGate } from "../watches/pollGate.ts"
import { takeSample } from "./sampler.ts"

/** The cleaners let expired rows wait for up to this long, so that they form batches. */
export const REMOVAL_DELAY_MILLIS = 60_000

const INTERVAL_MILLIS = 60_000

/** Number of definitions or job types that one transaction reads. */
const OWNERS_PER_SAMPLE = 20

export type ExpiringData = "idempotencyKeys" | "events" | "finishedJobs" | "deadJobs" | "executions"

export interface NextRemoval {
  readonly data: ExpiringData
  /** The name of a definition, or a job type. */
  readonly owner: Tuple.Element
  /** When the oldest row expires. It is `Infinity` if there is none, or if that row is kept on purpose. */
  readonly dueMillis: number
}

/** How a feature, such as jobs, reports the kinds of data that it must remove. */
export interface RemovalSource {
  readonly data: ReadonlyArray<ExpiringData>
  /** Reads the next removals of up to `limit` owners. */
  readonly read: (
    tx: Attempt,
    page: { readonly limit: number; readonly cursor?: string | undefined }
  ) => Effect.Effect<Page<NextRemoval>>
}

const gauge = new CombinedGauge(
  "effect_dgen_removal_lateness_millis",
  "Time since the oldest data that is overdue for removal expired, in milliseconds",
  "max"
)

const readRemovals = (tenant: TenantRuntime, source: RemovalSource) =>
  readAllPages((cursor) => {
    const read = (tx: Attempt) =>
      Effect.zipWith(source.read(tx, { limit: OWNERS_PER_SAMPLE, cursor }), isPausedIn(tx), (page, isPaused) => ({
        cursor: page.cursor,
        items: page.items.map((removal) => ({ ...removal, isPaused })),
        reads: tx.readCount
      }))
    // A read needs no commit marker.
    const sample = runTransaction({ ...tenant, commitMarkers: undefined }, read, { isPoll: true })
    return takeSample(tenant.backend, sample, ({ reads }) => reads)
  })

const start = Effect.fnUntraced(function*(tenant: TenantRuntime, source: RemovalSource) {
  const { backend, context } = tenant
  const series = source.data.map((data) => ({ context, data }))
  const report = (late: ReadonlyArray<NextRemoval>) =>
    series.forEach((each) => {
      const sinceMillis = earliest(late.filter(({ data }) => data === each.data))
      gauge.set(each, { data: each.data }, sinceMillis === Infinity ? 0 : ageSince(context, sinceMillis))
    })
  const reset = Effect.sync(() => report([]))
  yield* Effect.acquireRelease(reset, () => reset)
  const pollGate = new PollGate(tenant)
  let lastSample = { isLate: false, nextExpiryMillis: -Infinity }
  const clock = yield* Clock.Clock
  // Data that had expired by this time is overdue.
  const getCutoffMillis = () => storeTimeMillis(backend, clock) - REMOVAL_DELAY_MILLIS
  const sample = Effect.gen(function*() {
    const cutoffMillis = getCutoffMillis()
    // If the backend cannot tell whether the tenant has changed, an idle layer leaves the samples to the writers.
    const hasChanged = pollGate.hasKnownChange || (lastSample.isLate && pollGate.hasChanged)
    if (!hasChanged && lastSample.nextExpiryMillis > cutoffMillis) return
    if (!lastSample.isLate && !pollGate.tick(INTERVAL_MILLIS)) return
    pollGate.mark()
    // If the read below fails, this time makes the sample due again.
    lastSample = { ...lastSample, nextExpiryMillis: -Infinity }
    const all = yield* readRemovals(tenant, source)
    const late = all.filter(({ dueMillis }) => dueMillis <= cutoffMillis)
    const nextExpiryMillis = earliest(all.filter(({ dueMillis }) => dueMillis > cutoffMillis))
    lastSample = { ...lastSample, isLate: late.length > 0, nextExpiryMillis }
    report(late.filter(({ isPaused }) => !isPaused))
  })
  // Under a `TestClock`, a background write causes a sample only if data is overdue, or may have become so.
  const concern = () => lastSample.isLate || lastSample.nextExpiryMillis <= getCutoffMillis()
  yield* Effect.addFinalizer(() => Effect.sync(() => getTestTime(clock)?.forget(concern)))
  // The loops that do the work already log the failures of the store.
  const step = Effect.andThen(sleepBeforePoll(INTERVAL_MILLIS, concern), Effect.ignore(sample))
  yield* forkScopedClean(backgroundLoop({ component: "expiry", name: "sampling the expired data" }, step))
})

const earliest = (removals: ReadonlyArray<NextRemoval>): number =>
  removals.reduce((millis, { dueMillis }) => Math.min(millis, dueMillis), Infinity)

/** Samples a source until the tenant layer closes, unless the layer already does. */
export const ensureRemovalGauge = ({ services }: Keyspace, source: RemovalSource): void =>
  Context.get(services, CurrentTenantStarter)?.(source, (tenant) => start(tenant, source))
