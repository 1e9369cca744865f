/**
 * Waits for a key to change. A wait ends on the store's watch, on a local notification from this process, or on a
 * fallback timer. The timer is needed because a watch can be lost with its connection.
 *
 * Owner: the waiting fiber. The watch is cancelled when the wait ends.
 *
 * 1. A wait is a single `Deferred`. It is completed by the watch, a local notification, the timer or a call to `wake`.
 *    Racing one fiber per source would cost more than the rest of an idle server, and there can be many idle servers.
 * 2. Fallback deadlines are jittered, and nearby deadlines share a timer (`../runtime/sharedTimers.ts`).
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
import { EXACT_RESOLUTION, setSharedTimeout } from "../runtime/sharedTimers.ts"
import { withFinalizer } from "../runtime/withFinalizer.ts"
import { recordMetricSync } from "../telemetry/metrics.ts"
import type { Attempt, Keyspace } from "./attempt.ts"

/** Maximum time between polls, which bounds the delay that a lost watch can cause. */
const POLL_INTERVAL_MILLIS = 30_000

/**
 * Maximum time between polls if the watch cannot be lost. Polling then only covers events without a notification: data
 * left by crashed callers, and bugs.
 */
const RELIABLE_POLL_INTERVAL_MILLIS = 30 * 60_000

/** Fallback deadlines are rounded down to a multiple of this interval, so that they share timers. */
export const TIMER_RESOLUTION_MILLIS = 1_000

export const fallbacks = Metric.counter("effect_dgen_watch_fallbacks", {
  description: "Waits that ended on the fallback timer because no watch or local notification fired",
  incremental: true
})

/**
 * A watch on a key. It becomes active when the transaction that created it commits.
 *
 * @since 0.1.0
 * @category models
 */
export interface Watch {
  /**
   * Succeeds when the key's value has changed since the transaction. Fails with `BackendError` if the store can no
   * longer watch the key. It can succeed spuriously, so read the key again afterwards. Never await it inside the
   * transaction.
   */
  readonly changed: Effect.Effect<void, BackendError>
}

/** The internal handle of a watch, which is armed when its attempt commits. */
export interface KeyWatch {
  readonly keyString: string
  readonly deferred: Deferred.Deferred<void, BackendError>
  /** Ends the wait as if the key had changed. */
  readonly wake: () => void
  readonly cancel: () => void
  /** Returns whether the store guarantees that the watch fires. The result is valid only after the commit. */
  readonly isReliable: () => boolean
}

/** Adds a watch on `key` to the attempt. The commit arms it. */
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
  return { keyString: Bytes.toLatin1(key), deferred, wake, cancel, isReliable: () => request.isReliable === true }
}

/** Converts a watch to the public `Watch`. Interrupting `changed` cancels the watch. */
export const toPublicWatch = (watch: KeyWatch): Watch => ({
  changed: Effect.onInterrupt(Deferred.await(watch.deferred), () => Effect.sync(watch.cancel))
})

/**
 * Notifies this process's waiters on `key` as soon as the attempt is pre-committed: visible, but not yet durable. Also
 * asks the driver to notify other processes without delay.
 */
export const signalKey = (target: Pick<Keyspace, "backend">, tx: Attempt, key: Uint8Array): void => {
  const keyString = Bytes.toLatin1(key)
  tx.isAwaited = true
  tx.onPreCommitted.push(() => target.backend.notifier.notify(keyString))
}

/**
 * Returns the fallback delay: between half and all of the poll interval, chosen by key hash so that waiters do not poll
 * together.
 */
export const pollDelayMillis = (keyString: string, isReliable: boolean): number => {
  const interval = isReliable ? RELIABLE_POLL_INTERVAL_MILLIS : POLL_INTERVAL_MILLIS
  const half = interval / 2
  return interval - (Bytes.hash(keyString) % half)
}

/**
 * Waits until the watch fires, `watch.wake` is called, or this process notifies the key. The wait lasts at most
 * `timeoutMillis` or the fallback delay, whichever is shorter.
 */
export const awaitWatch = (
  target: Pick<Keyspace, "backend">,
  watch: KeyWatch,
  timeoutMillis = Infinity
): Effect.Effect<void, BackendError> =>
  withFinalizer((setFinalizer, { context }) => {
    const clock = Context.get(context, Clock.Clock)
    const pollMillis = pollDelayMillis(watch.keyString, watch.isReliable())
    const stopListening = target.backend.notifier.listen(watch.keyString, watch.wake)
    const isTimeoutFirst = timeoutMillis < pollMillis
    const cancelTimer = isTimeoutFirst
      ? setSharedTimeout(clock, context, Math.max(1, timeoutMillis), EXACT_RESOLUTION, watch.wake)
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
