/**
 * Waiting for a key to change: a watch of the store, raced with this process's own signals and with a timer, because a
 * watch can be lost with its connection.
 *
 * Owner: the fiber that waits; the watch is cancelled when the wait ends.
 *
 * 1. A wait is one deferred that the watch, a signal, the timer or its owner completes: idle servers are many, and a fiber
 *    for each of these would cost more than the server.
 * 2. The times at which waits look again are spread, and those that are close share a timer (`../runtime/sharedTimers.ts`).
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Metric from "effect/Metric"
import type { WatchRequest } from "../../Backend.ts"
import type { BackendError } from "../../BackendError.ts"
import * as Bytes from "../encoding/bytes.ts"
import { EXACT, setSharedTimeout } from "../runtime/sharedTimers.ts"
import { withFinalizer } from "../runtime/withFinalizer.ts"
import { recordMetricSync } from "../telemetry/metrics.ts"
import type { Attempt, Keyspace } from "./attempt.ts"

/** A lost watch costs this much waiting at the most. */
const POLL_INTERVAL_MILLIS = 30_000

/** Where a watch cannot be lost, looking again is for what nobody tells of: what dead callers left, and the unforeseen. */
const RELIABLE_POLL_INTERVAL_MILLIS = 30 * 60_000

/** Waits of about the same time share a timer. */
const TIMER_RESOLUTION_MILLIS = 1_000

const fallbacks = Metric.counter("effect_dgen_watch_fallbacks", {
  description: "Waits that the timer ended because no watch and no signal came",
  incremental: true
})

/**
 * A watch on a key, armed by the commit of the transaction that made it.
 *
 * @since 0.1.0
 * @category models
 */
export interface Watch {
  /**
   * Succeeds when the key's value has changed since the transaction; fails with `BackendError` when the store can
   * watch no longer. It can succeed without a change: look again. Never await it inside the transaction.
   */
  readonly changed: Effect.Effect<void, BackendError>
}

/** A watch that a commit arms. */
export interface KeyWatch {
  /** The key as text. */
  readonly keyString: string
  readonly deferred: Deferred.Deferred<void, BackendError>
  /** Ends the wait, as if the key had changed. */
  readonly wake: () => void
  readonly cancel: () => void
  /** Whether the store cannot lose it; known when the commit is. */
  readonly isReliable: () => boolean
}

/** Asks the commit of a try to arm a watch. */
export const watchKey = (tx: Attempt, key: Uint8Array): KeyWatch => {
  const deferred = Deferred.makeUnsafe<void, BackendError>()
  const wake = () => void Deferred.doneUnsafe(deferred, Exit.void)
  const request: WatchRequest = {
    key,
    fire: wake,
    fail: (error: BackendError) => void Deferred.doneUnsafe(deferred, Exit.fail(error)),
    onCancel: undefined,
    isReliable: false
  }
  tx.watch(request)
  const cancel = () => {
    const { onCancel } = request
    request.onCancel = undefined
    onCancel?.()
  }
  return { keyString: Bytes.toText(key), deferred, wake, cancel, isReliable: () => request.isReliable === true }
}

/** A watch as users await it. */
export const toPublicWatch = (watch: KeyWatch): Watch => ({
  changed: Effect.onInterrupt(Deferred.await(watch.deferred), () => Effect.sync(watch.cancel))
})

/** Tells this process, once others can read it, that a key has changed. */
export const signalKey = (target: Pick<Keyspace, "backend">, tx: Attempt, key: Uint8Array): void => {
  const keyString = Bytes.toText(key)
  tx.onPreCommitted.push(() => target.backend.notifier.notify(keyString))
}

/** When a wait looks again though nothing woke it: the later half of the limit, by the key, so that not all look at once. */
const pollDelayMillis = (watch: KeyWatch): number => {
  const interval = watch.isReliable() ? RELIABLE_POLL_INTERVAL_MILLIS : POLL_INTERVAL_MILLIS
  const half = interval / 2
  return interval - (Bytes.hash(watch.keyString) % half)
}

/** Ends when the watch fires, when it is woken, when this process signals its key, or when the time is over. */
export const awaitWatch = (
  target: Pick<Keyspace, "backend">,
  watch: KeyWatch,
  dueMillis = Infinity
): Effect.Effect<void, BackendError> =>
  withFinalizer((setFinalizer, { context }) => {
    const clock = Context.get(context, Clock.Clock)
    const pollMillis = pollDelayMillis(watch)
    const stopListening = target.backend.notifier.listen(watch.keyString, watch.wake)
    const isDue = dueMillis < pollMillis
    const cancelTimer = isDue
      ? setSharedTimeout(clock, context, Math.max(1, dueMillis), EXACT, watch.wake)
      : setSharedTimeout(clock, context, pollMillis, TIMER_RESOLUTION_MILLIS, () => {
        recordMetricSync(fallbacks, 1, context)
        watch.wake()
      })
    setFinalizer(() => {
      stopListening()
      cancelTimer()
      return void watch.cancel()
    })
    return Deferred.await(watch.deferred)
  })
