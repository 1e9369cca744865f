/**
 * Runs a server's _turns_, each of which is one batch with its side effects, and delays the next turn after a failure.
 *
 * A message that crashes stays queued, so without a delay it would be retried in a tight loop. The delays come from the
 * server's `restart` schedule. But a delay also holds up the messages behind the failed one, so it ends as soon as
 * waiting has become pointless, for example because an operator has removed that message.
 *
 * Owner: the consumer of a started server, or the host that has loaded a hosted one. It runs one `turn` or `recover` at
 * a time.
 *
 * The schedule:
 *
 * 1. Each failed turn advances it. A turn also fails if its locked handler crashed and the message was requeued.
 * 2. A successful turn resets it.
 *
 * A delay ends early:
 *
 * 3. When the failed message leaves the queue, because any consumer dead-letters or handles it, or an operator removes
 *    it. This also resets the schedule. New messages do not end the delay.
 * 4. When the server stops.
 * 5. When an operator retries the message. This does not reset the schedule (`delayEnd.ts`).
 * 6. When the message expires, so that the next turn drops it.
 * 7. When the store may have lost commits, as after a failover (its `epoch` changes). It may have lost the record of
 *    the failure, without which no operator would see why the server waits.
 *
 * Special delays:
 *
 * 8. A message whose locked handler crashed returns to the tail of the queue, so several such messages fail one after
 *    another. Only the first failure of each delivery attempt advances the schedule. The others repeat its delay.
 * 9. Two locked servers that call each other with `callTx` both release their locks. A random addition to the delay
 *    keeps them from locking at the same time repeatedly.
 * 10. An impure handler, one that tried a side effect, must not run again by itself. Its delay is infinite unless it
 *     ends early, and the schedule does not advance.
 * 11. The default schedule does not delay a call that a host will dead-letter, once that call is a second old.
 *     Otherwise the delays of a few crashing calls would add up to a timeout for every caller behind them.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Option from "effect/Option"
import * as Random from "effect/Random"
import * as Schedule from "effect/Schedule"
import * as Semaphore from "effect/Semaphore"
import type { BackendError } from "../../../../BackendError.ts"
import { equalsBytes } from "../../../../Tuple.ts"
import { cappedBackoff, retryUntilSuccess } from "../../../base/background/backgroundLoop.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { withFinalizer } from "../../../base/runtime/withFinalizer.ts"
import { findRolloutError, ROLLOUT_DELAY_MILLIS } from "../../../jobs/definition/retryErrors.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import type * as Queue from "../../../queue/queue.ts"
import { isStoreFailure } from "../../../store/transaction/failures/failures.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { waitUntil } from "../../../store/watches/watchLoop.ts"
import { Locked } from "../../definition/errors/errors.ts"
import { forgetCrash, rememberCrash } from "../client/recentCrashes.ts"
import { forgetImpure } from "../deadLetters/impureMessages.ts"
import type { Verdict } from "../deadLetters/policy.ts"
import type { HandlerCrash, IncomingMessage } from "../handlers/invoke.ts"
import type { ServerInstance, UnreadableState } from "../instance/instance.ts"
import { runLocked } from "../locks/lockedHandler.ts"
import type { AcquiredLock } from "../pipeline/model.ts"
import type { BatchResult, ConsumerState } from "./consumerState.ts"
import { type DelayEnd, endOfItemDelay, endOfRequeuedDelay } from "./delayEnd.ts"
import { recordRetryTime, retryTimes } from "./pendingWork.ts"
import { failedItem, handleTurnFailure, judgeTurn, runTurn } from "./turn.ts"

/**
 * Maximum delay after a failure of the store. An operator ends a delay by retrying the failed message, but such a
 * failure may have none.
 */
const MAX_STORE_FAILURE_DELAY_MILLIS = 60_000

/** Delay after a crash that the store has failed to record, if the next turn would otherwise come at once or never. */
const RECORD_RETRY_MILLIS = 1_000

const DEFAULT_RESTART = cappedBackoff("50 millis", "30 seconds")

/** The age from which a crashing call is retried at once. It leaves most of a call's default timeout to the calls behind it. */
const MAX_DELAYED_CALL_AGE_MILLIS = 1_000

/** A random delay, so that two servers that call each other with `callTx` do not keep locking at the same time. */
const jitter = Effect.flatMap(Random.nextBetween(0, 100), (millis) => Effect.sleep(millis))

/**
 * Limits the watches of hosted servers on failed messages, because FoundationDB allows 10,000 watches per process. A
 * server without a permit reads its message whenever its host is notified, which an operator's change causes.
 */
const watchPermits = Semaphore.makeUnsafe(1_000)

/**
 * A locked handler crashed and its message was requeued. Unlike a `HandlerCrash`, it has already been logged and
 * counted, by the release of the lock, so the supervisor only delays the next turn.
 */
class LockedHandlerCrash {
  readonly _tag = "LockedHandlerCrash"
  readonly cause: Cause.Cause<unknown>
  readonly input: IncomingMessage
  readonly verdict: Verdict
  constructor(cause: Cause.Cause<unknown>, input: IncomingMessage, verdict: Verdict) {
    this.cause = cause
    this.input = input
    this.verdict = verdict
  }
}

export type TurnError = HandlerCrash | LockedHandlerCrash | UnreadableState | BackendError

/** What happens when the restart schedule is exhausted: `report` runs, and the schedule starts again after a delay. */
export interface Exhaustion {
  readonly report: Effect.Effect<void>
  readonly delayMillis: number
}

interface Delay {
  readonly millis: number
  /** Waits for `millis`. */
  readonly run: Effect.Effect<void>
}

const delayOf = (millis: number): Delay => ({ millis, run: Effect.sleep(millis) })

const NO_RETRY: Delay = { millis: Infinity, run: Effect.never }

type ScheduleStep = (nowMillis: number, input: unknown) => Effect.Effect<readonly [unknown, Duration.Duration], unknown>

export class Supervisor {
  /** Runs one turn, including its actions and its locked handler. */
  readonly turn: Effect.Effect<BatchResult, TurnError>
  readonly #server: ServerInstance
  readonly #consumer: ConsumerState
  /** Returns the schedule's next delay. `undefined` after a reset. */
  #scheduleStep: ScheduleStep | undefined
  /** The queue key of the message that failed last. */
  #failedKey: Uint8Array | undefined
  /**
   * Whether a delay has been skipped because that message had already expired. That happens only once for a message.
   */
  #hasSkippedDelay = false
  /** The highest delivery attempt whose locked handler has crashed since the reset. */
  #highestLockedAttempt = 0
  #lastDelayMillis = 0
  #epochAtFailure = 0
  /** Opens when the host is notified. It exists only during a delay that got none of the `watchPermits`. */
  #notified: Latch.Latch | undefined

  constructor(server: ServerInstance, consumer: ConsumerState) {
    this.#server = server
    this.#consumer = consumer
    const runLockedHandler = (acquired: AcquiredLock) =>
      Effect.flatMap(
        runLocked(server, acquired, consumer.lockPermit),
        (result) =>
          result._tag === "Crashed" && !result.isDeadLettered
            ? Effect.fail(new LockedHandlerCrash(result.cause, acquired.input, result.verdict))
            : Effect.void
      )
    this.turn = Effect.map(Effect.suspend(() => runTurn(server, consumer, runLockedHandler)), (batch) => {
      this.#reset()
      forgetCrash(server)
      return batch
    })
  }

  /** Whether the latest turn failed and the schedule has not been reset since. */
  get isRestarting(): boolean {
    return this.#scheduleStep !== undefined
  }

  /** Starts the restart schedule unless it is in progress, and returns its step function. */
  get prepareSchedule(): Effect.Effect<ScheduleStep> {
    return Effect.suspend(() => {
      if (this.#scheduleStep !== undefined) return Effect.succeed(this.#scheduleStep)
      return Effect.map(Schedule.toStep(this.#server.options.restart ?? DEFAULT_RESTART), (step) => {
        this.#scheduleStep = step
        return step
      })
    })
  }

  /** Reports that the host has received a notification for the server. */
  onNotified(): void {
    this.#notified?.openUnsafe()
  }

  /** Records a failed turn and waits until the next turn may start. */
  recover(cause: Cause.Cause<TurnError>, exhaustion: Exhaustion): Effect.Effect<void> {
    const error = Cause.squash(cause)
    this.#epochAtFailure = this.#server.tenant.backend.timeline.epoch
    if (error instanceof LockedHandlerCrash) {
      return this.#untilStopped(this.#recoverLocked(error, exhaustion), undefined)
    }
    return Effect.gen({ self: this }, function*() {
      const item = failedItem(this.#consumer)
      if (item !== undefined) this.#noteFailedMessage(item.keys[0]!)
      const failure = cause as Cause.Cause<Exclude<TurnError, LockedHandlerCrash>>
      // The verdict says whose fault the failure is, and what becomes of the message.
      const verdict = judgeTurn(this.#server, this.#consumer, failure)
      const impure = verdict?.fault === "impurity" ? this.#consumer.input : undefined
      const scheduled = impure === undefined
        ? yield* this.#untilStopped(this.#nextDelay(error, exhaustion), NO_RETRY)
        : NO_RETRY
      const delay = item === undefined
        ? scheduled
        : this.#shortenForMessage(scheduled, item, verdict, yield* Clock.currentTimeMillis)
      const isRecorded = yield* handleTurnFailure(this.#server, this.#consumer, failure, verdict, delay.millis)
      this.#consumer.releaseAttempt()
      // Without the record, the message is neither dead nor reported, and its crash is not counted. For an impure handler,
      // the next turn only repeats the remembered crash.
      if (!isRecorded && (impure !== undefined || delay.millis === 0)) {
        return yield* this.#untilStopped(Effect.sleep(RECORD_RETRY_MILLIS), undefined)
      }
      const wait = item === undefined ? delay.run : this.#delayUntil(delay, endOfItemDelay(item), impure)
      const isTooLong = isStoreFailure(error) && delay.millis > MAX_STORE_FAILURE_DELAY_MILLIS
      const limited = isTooLong ? Effect.asVoid(Effect.timeoutOption(wait, MAX_STORE_FAILURE_DELAY_MILLIS)) : wait
      yield* this.#untilStopped(limited, undefined)
    })
  }

  #recoverLocked(crash: LockedHandlerCrash, exhaustion: Exhaustion): Effect.Effect<void> {
    const { cause, input, verdict } = crash
    return Effect.gen({ self: this }, function*() {
      // A message is blocked if the cause lies elsewhere, as with a full queue. That counts as no delivery attempt.
      const { blockage } = verdict
      // Several requeued messages fail one after another, so only the first failure of each delivery attempt advances the schedule.
      const isRepeated = blockage === undefined && input.attempt <= this.#highestLockedAttempt
      if (blockage === undefined) this.#highestLockedAttempt = Math.max(this.#highestLockedAttempt, input.attempt)
      const scheduled = isRepeated
        ? delayOf(this.#lastDelayMillis)
        : yield* this.#nextDelay(crash, exhaustion)
      // Unless the message is blocked, quick retries would dead-letter it before a rolling deploy has ended.
      const awaitsRollout = blockage === undefined && findRolloutError(cause) !== undefined
      const delay = awaitsRollout && scheduled.millis < ROLLOUT_DELAY_MILLIS ? delayOf(ROLLOUT_DELAY_MILLIS) : scheduled
      const operation = `the locked handler of "${input.message.tag}"`
      if (blockage === undefined) rememberCrash(this.#server, operation, delay.millis)
      const run = isInstanceOf(blockage?.error, Locked) ? Effect.andThen(delay.run, jitter) : delay.run
      yield* this.#delayUntil({ ...delay, run }, endOfRequeuedDelay(this.#server.keys, input.id, delay.millis))
    })
  }

  #reset(): void {
    this.#scheduleStep = undefined
    this.#failedKey = undefined
    this.#highestLockedAttempt = 0
    this.#hasSkippedDelay = false
  }

  /** Resets the schedule if another message failed before the one under `key`. */
  #noteFailedMessage(key: Uint8Array): void {
    const isOtherKey = this.#failedKey !== undefined && !equalsBytes(this.#failedKey, key)
    if (this.#highestLockedAttempt > 0 || isOtherKey) this.#reset()
    this.#failedKey = key
  }

  /** Runs `wait`, but returns `fallback` as soon as the server stops. */
  #untilStopped<A>(wait: Effect.Effect<A>, fallback: A): Effect.Effect<A> {
    return Effect.raceFirst(Effect.as(Deferred.await(this.#server.ended), fallback), wait)
  }

  /** Advances the schedule. If it is exhausted, the report and the reset happen only when the returned delay is run. */
  #nextDelay(error: unknown, { delayMillis, report }: Exhaustion): Effect.Effect<Delay> {
    const next = Effect.flatMap(
      Effect.zip(this.prepareSchedule, Clock.currentTimeMillis),
      ([step, now]) => step(now, error)
    )
    const restart = Effect.andThen(Effect.map(report, () => this.#reset()), Effect.sleep(delayMillis))
    return Effect.matchCause(next, {
      onSuccess: ([, duration]) => {
        this.#lastDelayMillis = Duration.toMillis(duration)
        return delayOf(this.#lastDelayMillis)
      },
      onFailure: () => ({ millis: delayMillis, run: restart })
    })
  }

  /**
   * Skips the delay of a call that has waited too long (invariant 11), or ends a delay when its message expires
   * (invariant 6).
   */
  #shortenForMessage(delay: Delay, item: Queue.Item, verdict: Verdict | undefined, nowMillis: number): Delay {
    const { expiresMillis = Infinity, millis = nowMillis } = Envelopes.tryDecode(item.message) ?? {}
    const isOld = nowMillis - millis >= MAX_DELAYED_CALL_AGE_MILLIS
    if (verdict?.isCountedCrash && isOld && this.#server.options.restart === undefined) return delayOf(0)
    const lifeMillis = expiresMillis - nowMillis
    if (lifeMillis >= delay.millis || this.#hasSkippedDelay) return delay
    this.#hasSkippedDelay = lifeMillis <= 0
    const early = delayOf(Math.max(0, lifeMillis))
    return { ...early, run: Effect.raceFirst(delay.run, early.run) }
  }

  /** Runs a delay, which ends early if its message is removed or retried, or if the store's epoch changes. */
  #delayUntil(delay: Delay, end: DelayEnd, impure?: IncomingMessage): Effect.Effect<void> {
    const wait = () =>
      withFinalizer((setFinalizer, fiber) => {
        recordRetryTime(this.#server, fiber.getRef(Clock.Clock).currentTimeMillisUnsafe(), delay.millis)
        const { timeline } = this.#server.tenant.backend
        const newEpoch = Latch.makeUnsafe(timeline.epoch !== this.#epochAtFailure)
        const stopListening = timeline.listen(() => newEpoch.openUnsafe())
        setFinalizer(() => {
          stopListening()
          retryTimes.delete(this.#server)
          return undefined
        })
        // The driver starts an epoch in the middle of its own work, so the next turn must not begin synchronously.
        const elapsed = Effect.raceFirst(delay.run, newEpoch.whenOpen(Effect.yieldNow))
        return Effect.raceFirst(Effect.as(elapsed, undefined), this.#awaitEnd(end))
      })
    const ended = Effect.filterOrElse(this.#runCheck(end.begin), (reason) => reason !== undefined, wait)
    return Effect.map(ended, (reason) => {
      if (reason === "removed") this.#reset()
      if (reason !== undefined && impure !== undefined) forgetImpure(this.#server, impure)
    })
  }

  /** Waits until the failed message is removed or retried: with a watch if one is free, and otherwise by notifications. */
  #awaitEnd({ check, key }: DelayEnd) {
    const { runsOnHostOrGuest, name, tenant } = this.#server
    const watch = retryUntilSuccess(
      { component: "consumer", name: `${name}: watching a failed message` },
      waitUntil(tenant, key, check)
    )
    if (!runsOnHostOrGuest) return watch
    const awaitNotifications = withFinalizer((setFinalizer) => {
      const notified = Latch.makeUnsafe(true)
      this.#notified = notified
      setFinalizer(() => {
        this.#notified = undefined
      })
      const next = Effect.andThen(notified.whenOpen(notified.close), this.#runCheck(check))
      return Effect.repeat(next, { until: (reason) => reason !== undefined })
    })
    return Effect.flatMap(
      watchPermits.withPermitsIfAvailable(1)(watch),
      Option.match({ onSome: Effect.succeed, onNone: () => awaitNotifications })
    )
  }

  /** Runs a check. A failure of the store does not end the delay. */
  #runCheck(check: DelayEnd["check"]) {
    return Effect.orElseSucceed(runTransaction(this.#server.tenant, check), () => undefined)
  }
}
