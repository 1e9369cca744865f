/**
 * Lets a fiber sleep until keys change, without missing a change. Each iteration reads the store, watches some keys,
 * and waits. Done in separate steps, that would lose wake-ups: a consumer finds its queue empty, a sender commits a
 * message, and only then does the consumer watch the queue, so it sleeps although it has work (invariant 1).
 *
 * A store watch becomes active ("armed") when its transaction commits, and fires once. A wait also ends:
 *
 * - when a commit of this process announces the key in memory (a _local notification_), which is faster than the watch
 * - at a deadline, or on a call to `wake`
 * - on the fallback timer, because a watch can be lost with its connection. The next iteration is then a _poll_, which
 *   reads everything again.
 *
 * Owner: the one fiber that calls `iterate`. `withWatchLoop` cancels all watches when that fiber leaves it.
 *
 * 1. A key is read and watched in one transaction, so no change is missed.
 * 2. A call to `wake` or a local notification that arrives during an iteration skips that iteration's wait.
 * 3. A watch that has not fired stays armed for as long as each iteration passes its key to `watch`.
 *    All watches are replaced after a failed iteration, and once per poll interval unless `pollGate.ts` skips the poll.
 *    If the driver itself restores a watch after a lost connection (`survivesReconnects`), neither a poll nor an
 *    iteration without a wait cancels it.
 * 4. The owner never cancels watches during a commit, which could arm a watch after its cancellation. If the owner is
 *    interrupted during a commit, the retry loop cancels that commit's watches when it ends.
 * 5. A wait needs no additional fiber, and nearby fallback deadlines share a timer (`base/time/sharedTimers.ts`),
 *    because a process can have many idle servers.
 */
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Metric from "effect/Metric"
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { hashString } from "../../base/encoding/hashString.ts"
import { systemClock } from "../../base/platform/effectInternals.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import { isPollDormant, setTimeoutAfterWrite } from "../../base/time/polling.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../base/time/sharedTimers.ts"
import { ANY_KEY, type Concern, getTestTime, NO_KEY } from "../../base/time/testTime.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { CurrentAttempt, type Transaction } from "../transaction/attempt/service.ts"
import { transact } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { PollGate, type PollTarget } from "./pollGate.ts"

/** Maximum time between polls, which bounds the delay that a lost watch can cause. */
export const POLL_INTERVAL_MILLIS = 30_000

/**
 * Maximum time between polls if the watch cannot be lost. Polling then only covers events without a notification: data
 * left by crashed callers, and bugs.
 */
const RELIABLE_POLL_INTERVAL_MILLIS = 30 * 60_000

/** Fallback deadlines are rounded down to a multiple of this interval, so that they share timers. */
const TIMER_RESOLUTION_MILLIS = 1_000

export const fallbacks = Metric.counter("effect_dgen_watch_fallbacks_total", {
  description: "Waits that ended on the fallback timer because no watch or local notification fired",
  incremental: true
})

/**
 * Returns the fallback delay: between half and all of the poll interval, chosen by key hash so that waiters do not poll
 * together.
 */
const pollDelayMillis = (keyString: string, isReliable: boolean): number => {
  const interval = isReliable ? RELIABLE_POLL_INTERVAL_MILLIS : POLL_INTERVAL_MILLIS
  const half = interval / 2
  return interval - (hashString(keyString) % half)
}

/** A key whose local notifications the loop receives, with its store watch. */
interface WatchedKey {
  readonly stopListening: () => void
  request: WatchRequest | undefined
  /** The attempt that created `request`, until that attempt has committed. */
  attempt: Attempt | undefined
  /** Whether the key may have changed since `request` was created. */
  hasFired: boolean
  /** Whether a committed attempt of the current iteration has passed the key to `watch`. */
  isStillWanted: boolean
}

const cancelWatch = (watched: WatchedKey): void => {
  const { request } = watched
  watched.request = undefined
  watched.attempt = undefined
  watched.hasFired = false
  request?.onCancel?.()
}

/** Whether the key has an armed watch that survives a lost connection, so that replacing it would gain nothing. */
const hasLastingWatch = (watched: WatchedKey): boolean =>
  watched.request?.survivesReconnects === true && watched.attempt === undefined

export class WatchLoop {
  readonly #target: PollTarget
  /** Skips polls while the tenant has no commits, and spaces them out if the process has many tenants. */
  readonly #pollGate: PollGate
  readonly #context: Context.Context<never>
  readonly #clock: Clock.Clock
  readonly #keys = new Map<string, WatchedKey>()
  #isWoken = false
  #failure: BackendError | undefined
  /** The monotonic time that the current iteration has set with `wakeAfter`. */
  #deadlineMillis: number | undefined
  /** What the current iteration has passed to `pollAfter`, if the delay starts only with a later write. */
  #dormantPoll: { readonly millis: number; readonly concern: Concern } | undefined
  /** Whether the current iteration is a poll, which must not rely on the watches. */
  #isPoll = false
  /** The monotonic time of the next poll. It is `Infinity` while none is scheduled, and `-Infinity` once it is due. */
  #pollAtMillis = Infinity
  /** The monotonic time of the last poll. */
  #polledMillis = 0
  /** Whether the watch that determined `#pollAtMillis` cannot be lost. */
  #isReliable = false
  /** The concern that was last passed to `pollAfter`. */
  #concern: Concern | undefined
  /** Cancels the timers of the wait in progress. */
  #cancelTimer: (() => void) | undefined
  /** Cancels the real timer that the current iteration has set with `backOff`. */
  #cancelBackoff: (() => void) | undefined
  /** Ends the wait in progress. */
  #resume: (() => void) | undefined

  constructor(target: PollTarget, context: Context.Context<never>, clock: Clock.Clock) {
    this.#target = target
    this.#pollGate = new PollGate(target)
    this.#context = context
    this.#clock = clock
  }

  /**
   * Runs `work`, which contains a transaction and may go on to use its result. Then waits, if `work` has called `watch`
   * or `wakeAfter`. Fails if `work` fails or the store can no longer watch a key. The effect can be run repeatedly.
   */
  iterate<A, E, R>(work: Effect.Effect<A, E, R>): Effect.Effect<A, E | BackendError, R> {
    return Effect.suspend(() => {
      this.#beginIteration()
      return Effect.matchCauseEffect(work, {
        onSuccess: (value) => Effect.as(this.#wait(), value),
        onFailure: (cause) => {
          this.#cancelWatches()
          return Effect.failCause(cause)
        }
      })
    })
  }

  /**
   * Makes the iteration wait for a change of `key`. Returns `false` if the body may skip the data that the key announces,
   * because its watch from an earlier iteration has not fired and no poll is due.
   *
   * Local notifications for a key are received from the first call of `watch` or `listen`. If that call follows the
   * transaction's first read, a change in between is reported only by the store's watch, which is slower.
   */
  watch(tx: Attempt, key: Uint8Array): boolean {
    const watched = this.#getWatched(key)
    tx.onCommit.push(() => {
      watched.isStillWanted = true
      // An attempt that has already ended had an unknown commit result, so the driver may have discarded its watches.
      if (tx.isAborted()) this.wake()
      else if (watched.attempt === tx) watched.attempt = undefined
    })
    if (watched.attempt === tx) return true
    const isArmed = watched.request !== undefined && watched.attempt === undefined
    if (isArmed && !watched.hasFired) return this.#isPoll
    cancelWatch(watched)
    const fire = (failure?: BackendError) => {
      if (watched.request !== request) return
      watched.hasFired = true
      this.#failure ??= failure
      this.#resume?.()
    }
    const request: WatchRequest = { key, fire: () => fire(), fail: fire, onCancel: undefined, isReliable: false }
    watched.request = request
    watched.attempt = tx
    tx.watch(request)
    return true
  }

  /** Whether the current iteration is a poll, in which `watch` reports every key as possibly changed. */
  get isPoll(): boolean {
    return this.#isPoll
  }

  /** Whether the latest iteration has ended because `key` may have changed, and not only because of a timer or `wake`. */
  hasFired(key: Uint8Array): boolean {
    return this.#keys.get(Bytes.toLatin1(key))?.hasFired === true
  }

  /** Starts to receive local notifications for a key that will later be passed to `watch`. */
  listen(key: Uint8Array): void {
    this.#getWatched(key)
  }

  /**
   * Makes the iteration wait, for at most `millis` from now. The earliest deadline of an iteration applies. Call it
   * after the transaction, because a retry does not undo it.
   */
  wakeAfter(millis: number): void {
    this.#deadlineMillis = Math.min(this.#deadlineMillis ?? Infinity, this.#now() + millis)
  }

  /** Like `wakeAfter`, for a backoff. A test does not expect to advance its `TestClock` for that, so real time also ends it. */
  backOff(millis: number): void {
    this.wakeAfter(millis)
    if (getTestTime(this.#clock) === undefined) return
    this.#cancelBackoff ??= setSharedTimeout(systemClock, this.#context, millis, EXACT_RESOLUTION, () => this.wake())
  }

  /**
   * Like `wakeAfter`, for the loop's one periodic check. Under a `TestClock`, that check is _dormant_ once no write has
   * concerned it for `lingerMillis`: it waits for the next such write. A test that skips a month would otherwise run all
   * of that month's checks (`base/time/polling.ts`).
   */
  pollAfter(millis: number, lingerMillis: number, concern: Concern): void {
    this.#concern = concern
    const isDormant = isPollDormant(this.#clock, concern, lingerMillis)
    if (isDormant) this.#dormantPoll = { millis, concern }
    this.wakeAfter(isDormant ? Infinity : millis)
  }

  /** Ends the current iteration's wait, or skips it if it has not begun. Any fiber may call it. */
  wake(): void {
    this.#isWoken = true
    this.#resume?.()
  }

  /** Cancels all watches and listeners. */
  close(): void {
    if (this.#concern !== undefined) getTestTime(this.#clock)?.forget(this.#concern)
    this.#cancelBackoff?.()
    for (const [keyString, watched] of this.#keys) this.#remove(keyString, watched)
  }

  // --- internal ---

  #now(): number {
    return monotonicMillis(this.#clock)
  }

  #getWatched(key: Uint8Array): WatchedKey {
    const keyString = Bytes.toLatin1(key)
    const existing = this.#keys.get(keyString)
    if (existing !== undefined) return existing
    const stopListening = this.#target.backend.notifier.listen(keyString, () => {
      watched.hasFired = true
      this.wake()
    })
    const watched: WatchedKey = {
      stopListening,
      request: undefined,
      attempt: undefined,
      hasFired: false,
      isStillWanted: false
    }
    this.#keys.set(keyString, watched)
    return watched
  }

  #remove(keyString: string, watched: WatchedKey): void {
    this.#keys.delete(keyString)
    watched.stopListening()
    cancelWatch(watched)
  }

  #cancelWatches(): void {
    for (const watched of this.#keys.values()) cancelWatch(watched)
    this.#pollAtMillis = Infinity
  }

  #beginIteration(): void {
    this.#isWoken = false
    this.#cancelBackoff?.()
    this.#cancelBackoff = undefined
    this.#failure = undefined
    this.#deadlineMillis = undefined
    this.#dormantPoll = undefined
    let keepsWatch = false
    for (const watched of this.#keys.values()) {
      watched.isStillWanted = false
      if (watched.hasFired) cancelWatch(watched)
      if (watched.request !== undefined) keepsWatch = true
    }
    this.#isPoll = this.#now() >= this.#pollAtMillis
    if (keepsWatch && !this.#isPoll) return
    for (const watched of this.#keys.values()) {
      if (!hasLastingWatch(watched)) cancelWatch(watched)
    }
    this.#pollAtMillis = Infinity
  }

  /** Cancels the watches that the iteration did not ask for or did not commit, and then waits for the others. */
  #wait(): Effect.Effect<void, BackendError> {
    let isArmed = false
    for (const [keyString, watched] of this.#keys) {
      if (!watched.isStillWanted && hasLastingWatch(watched)) continue
      if (!watched.isStillWanted || watched.attempt !== undefined) cancelWatch(watched)
      if (watched.request === undefined) continue
      if (this.#pollAtMillis === Infinity) {
        this.#polledMillis = this.#now()
        this.#isReliable = watched.request.isReliable === true
        this.#pollAtMillis = this.#polledMillis + pollDelayMillis(keyString, this.#isReliable)
      }
      isArmed = true
    }
    if (!isArmed && this.#deadlineMillis === undefined) return Effect.void
    // An iteration that does not wait keeps its listeners, because a later iteration is likely to watch the same keys.
    for (const [keyString, watched] of this.#keys) if (!watched.isStillWanted) this.#remove(keyString, watched)
    return Effect.callback((resume) => {
      const finish = () => resume(this.#failure === undefined ? Effect.void : Effect.fail(this.#failure))
      if (this.#isWoken) return finish()
      for (const watched of this.#keys.values()) if (watched.hasFired) return finish()
      this.#cancelTimer = this.#startTimer()
      const stopWaiting = () => {
        this.#resume = undefined
        this.#cancelTimer?.()
        this.#cancelTimer = undefined
      }
      const endWait = () => {
        stopWaiting()
        finish()
      }
      this.#resume = endWait
      return Effect.sync(stopWaiting)
    })
  }

  /** Ends the wait and replaces all watches, unless `#pollGate` postpones this poll by another interval. */
  #fallBack(): void {
    const delayMillis = this.#pollAtMillis - this.#polledMillis
    if (this.#shouldPoll(delayMillis)) {
      this.#pollGate.mark()
      recordMetricSync(fallbacks, 1, this.#context)
      this.#pollAtMillis = -Infinity
      this.wake()
    } else {
      this.#polledMillis = this.#now()
      this.#pollAtMillis = this.#polledMillis + delayMillis
      this.#cancelTimer?.()
      this.#cancelTimer = this.#startTimer()
    }
  }

  #shouldPoll(delayMillis: number): boolean {
    if (!this.#pollGate.hasChanged) return false
    // With many tenants, `tick` skips most polls. That is acceptable only if the watch cannot be lost.
    return !this.#isReliable || this.#pollGate.tick(delayMillis)
  }

  /** Starts the timer of the deadline or of the fallback, whichever is first. Returns a function that cancels it. */
  #startTimer(): (() => void) | undefined {
    const clock = this.#clock
    const context = this.#context
    const wake = () => this.wake()
    const fallBack = () => this.#fallBack()
    const deadlineMillis = this.#deadlineMillis ?? Infinity
    const fallbackMillis = this.#pollAtMillis - this.#now()
    const fallbackConcern = this.#isReliable ? NO_KEY : ANY_KEY
    const isFallbackDormant = fallbackMillis < Infinity &&
      isPollDormant(clock, fallbackConcern, this.#now() - this.#polledMillis)
    const fallbackAtMillis = isFallbackDormant ? Infinity : this.#pollAtMillis
    let cancel: (() => void) | undefined
    if (deadlineMillis < fallbackAtMillis) {
      cancel = setSharedTimeout(clock, context, deadlineMillis - this.#now(), EXACT_RESOLUTION, wake)
    } else if (fallbackAtMillis < Infinity) {
      cancel = setSharedTimeout(clock, context, fallbackMillis, TIMER_RESOLUTION_MILLIS, fallBack)
    }

    // Under a `TestClock`, each dormant poll has a further timer, which waits for a write.
    const poll = this.#dormantPoll
    if (poll === undefined && !isFallbackDormant) return cancel
    const cancelPoll = poll && setTimeoutAfterWrite(clock, context, poll.concern, poll.millis, wake)
    const cancelFallback = isFallbackDormant
      ? setTimeoutAfterWrite(clock, context, fallbackConcern, fallbackMillis, fallBack)
      : undefined
    return () => {
      cancel?.()
      cancelPoll?.()
      cancelFallback?.()
    }
  }
}

/** Runs `use` with a new watch loop, and cancels the loop's watches on every exit. */
export const withWatchLoop = <A, E, R>(
  target: PollTarget,
  use: (loop: WatchLoop) => Effect.Effect<A, E, R>
): Effect.Effect<A, E, R> =>
  withFinalizer((setFinalizer, fiber) => {
    const loop = new WatchLoop(target, fiber.context, fiber.getRef(Clock.Clock))
    setFinalizer(() => {
      loop.close()
    })
    return use(loop)
  })

/** Runs `read` in a transaction, and again after each change of `key`, until it returns a value. */
export const waitUntil = <A, E>(
  target: TransactionTarget,
  key: Uint8Array,
  read: (tx: Attempt) => Effect.Effect<A | undefined, E, Transaction>
): Effect.Effect<A, E | BackendError> =>
  withWatchLoop(target, (loop) => {
    loop.listen(key)
    const body = Effect.flatMap(CurrentAttempt, (tx) =>
      Effect.map(read(tx), (value) => {
        if (value === undefined) loop.watch(tx, key)
        return value
      }))
    const repeated = Effect.repeat(loop.iterate(transact(target, body)), { until: (value) => value !== undefined })
    return repeated as Effect.Effect<A, E | BackendError>
  })
