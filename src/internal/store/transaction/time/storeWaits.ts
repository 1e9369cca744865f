/**
 * Limits the time for which an interruption or a shutdown waits for the store. Neither can itself be
 * interrupted, so every such wait goes through this module.
 *
 * It prevents this sequence: the network drops all packets during a commit, the application shuts down, and a finalizer
 * waits for the commit's response, so the process does not exit.
 *
 * `withinWait` applies a similar limit to operations with a timeout of their own, such as waiting for a job.
 *
 * Owner: each backend has one count of acknowledged writes and one current outage, which all its tenant layers share.
 *
 * 1. An interrupted fiber waits for a write until that write is `INTERRUPTED_WAIT_MILLIS` old. The write is not
 *    cancelled: it continues in a fiber that ends when the store responds, fails or closes.
 * 2. A shutdown waits for the store until no write has been acknowledged for `SHUTDOWN_WAIT_MILLIS`. The store then
 *    counts as unresponsive until it acknowledges a write.
 * 3. Ten scopes that close one after another must not wait ten times for a dead store. While the store is unresponsive,
 *    each wait of a shutdown is therefore measured from the start of the shutdown that first noticed the outage, and
 *    interrupted fibers do not wait.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type * as Option from "effect/Option"
import { type Backend, TRANSACTION_LIMIT_MILLIS } from "../../../../Backend.ts"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { completesWithin, monotonicMillis } from "../../../base/time/clock.ts"

/** Long enough for a commit of a healthy store, and short compared with the timeouts of applications. */
export const INTERRUPTED_WAIT_MILLIS = 250

/** The least time that `withinWait` gives an operation's transactions, even if its timeout is shorter. */
const MIN_TIMEOUT_MILLIS = 1_000

const SHUTDOWN_WAIT_MILLIS = 2_000

/** Maximum number of times that a shutdown waits `SHUTDOWN_WAIT_MILLIS` for a store that acknowledges writes. */
const MAX_SHUTDOWN_WAITS = 3

/** Time without a wait after which the store no longer counts as unresponsive, because a later shutdown is unrelated. */
const OUTAGE_RETENTION_MILLIS = 10_000

/** A period in which the store is unresponsive. The times are monotonic times of `clock`. */
interface Outage {
  readonly clock: Clock.Clock
  readonly shutdownStartMillis: number
  lastWaitMillis: number
}

const healthOf = memoizeAcrossCopies(
  "storeWaits",
  (_backend: Backend["Service"]) => ({ writes: 0, outage: undefined as Outage | undefined })
)

/** Records that the store has acknowledged a write, and so no longer counts as unresponsive. */
export const recordWrite = (backend: Backend["Service"]): void => {
  const health = healthOf(backend)
  health.writes++
  health.outage = undefined
}

/**
 * Returns a test of whether the store has acknowledged a write since this call. If it has not, an operation that has
 * timed out has no reason to wait for the store once more.
 */
export const observeWrites = (backend: Backend["Service"]): () => boolean => {
  const health = healthOf(backend)
  const { writes } = health
  return () => health.writes !== writes
}

const currentOutage = (backend: Backend["Service"], clock: Clock.Clock): Outage | undefined => {
  const { outage } = healthOf(backend)
  return outage?.clock === clock && monotonicMillis(clock) - outage.lastWaitMillis < OUTAGE_RETENTION_MILLIS
    ? outage
    : undefined
}

/** Waits for a write that began at the monotonic time `startMillis`, on behalf of an interrupted fiber. */
export const awaitInterruptedWrite = (
  backend: Backend["Service"],
  written: Effect.Effect<unknown>,
  startMillis: number
): Effect.Effect<void> =>
  Clock.clockWith((clock) => {
    const millis = Math.min(INTERRUPTED_WAIT_MILLIS, startMillis + INTERRUPTED_WAIT_MILLIS - monotonicMillis(clock))
    return millis <= 0 || currentOutage(backend, clock) !== undefined
      ? Effect.void
      : Effect.asVoid(completesWithin(written, millis, SHUTDOWN_WAIT_MILLIS))
  })

/**
 * Runs one transaction of an operation whose caller waits for `timeoutMillis`, until the monotonic time
 * `deadlineMillis`. Returns `None` if the store does not respond in time. The transaction may exceed the deadline: a
 * timeout of 1 ms must still find a job that has finished. A timeout of zero means "look, but do not wait", so its
 * transactions get the normal time limit.
 */
export const withinWait = <A, E>(
  transaction: Effect.Effect<A, E>,
  deadlineMillis: number,
  timeoutMillis: number
): Effect.Effect<Option.Option<A>, E> =>
  timeoutMillis === Infinity ? Effect.asSome(transaction) : Clock.clockWith((clock) => {
    const minTimeoutMillis = timeoutMillis === 0 ? TRANSACTION_LIMIT_MILLIS : MIN_TIMEOUT_MILLIS
    const remainingMillis = deadlineMillis + Math.max(0, minTimeoutMillis - timeoutMillis) - monotonicMillis(clock)
    return Effect.timeoutOption(transaction, Math.max(INTERRUPTED_WAIT_MILLIS, remainingMillis))
  })

/** Restores the interruptibility from before `Effect.uninterruptibleMask`. */
export type Restore = <A, E>(effect: Effect.Effect<A, E>) => Effect.Effect<A, E>

/**
 * Runs `write` to its end, even if the calling fiber is interrupted. `onInterrupt` then receives the
 * fiber that runs it. The caller must be uninterruptible.
 */
export const completeWrite = <A, E>(
  backend: Backend["Service"],
  write: Effect.Effect<A, E>,
  restore: Restore,
  onInterrupt?: (fiber: Fiber.Fiber<A, E>) => void
): Effect.Effect<A, E> => {
  // A caller that was already uninterruptible, such as a server's consumer, needs no second fiber.
  const wasUninterruptible = restore(write) === write
  if (wasUninterruptible) return write
  return Effect.withFiber((caller) => {
    const fiber = Effect.runForkWith(caller.context)(write)
    const exit = fiber.pollUnsafe()
    if (exit !== undefined) return exit
    const startMillis = monotonicMillis(caller.getRef(Clock.Clock))
    return Effect.onInterrupt(restore(Fiber.join(fiber)), () => {
      onInterrupt?.(fiber)
      return awaitInterruptedWrite(backend, Fiber.await(fiber), startMillis)
    })
  })
}

/**
 * Returns whether `effect` completes within `millis`. While the store is unresponsive, that time counts from the start
 * of the shutdown (3), plus the grace period that the caller has already spent.
 */
export const awaitDuringShutdown = (
  backend: Backend["Service"],
  effect: Effect.Effect<unknown>,
  millis: number,
  elapsedGraceMillis = 0
): Effect.Effect<boolean> =>
  Clock.clockWith((clock) => {
    const outage = currentOutage(backend, clock)
    if (outage === undefined) return completesWithin(effect, millis)
    const remainingMillis = outage.shutdownStartMillis + elapsedGraceMillis + millis - monotonicMillis(clock)
    // The minimum lets fibers end that need only the scheduler.
    return Effect.map(completesWithin(effect, Math.min(millis, Math.max(1, remainingMillis))), (isComplete) => {
      outage.lastWaitMillis = monotonicMillis(clock)
      return isComplete
    })
  })

/** Like `awaitDuringShutdown`, for an effect that writes to the store. Interrupts it at the limit. */
export const awaitStoreDuringShutdown = Effect.fnUntraced(
  function*(backend: Backend["Service"], effect: Effect.Effect<unknown>, elapsedGraceMillis = 0) {
    const health = healthOf(backend)
    const clock = yield* Clock.Clock
    const fiber = yield* Effect.forkDetach(effect, { startImmediately: true })
    for (let waits = 0; waits < MAX_SHUTDOWN_WAITS; waits++) {
      const { writes } = health
      if (yield* awaitDuringShutdown(backend, Fiber.await(fiber), SHUTDOWN_WAIT_MILLIS, elapsedGraceMillis)) {
        return yield* Effect.asVoid(Fiber.join(fiber))
      }
      if (health.writes !== writes) continue
      const lastWaitMillis = monotonicMillis(clock)
      const shutdownStartMillis = lastWaitMillis - SHUTDOWN_WAIT_MILLIS - elapsedGraceMillis
      health.outage = currentOutage(backend, clock) ?? { clock, shutdownStartMillis, lastWaitMillis }
      break
    }
    fiber.interruptUnsafe()
  }
)
