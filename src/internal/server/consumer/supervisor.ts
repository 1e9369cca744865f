/**
 * The restart supervisor of started and hosted servers. It runs a server's turns and delays the turn after a failure
 * (rule R13).
 *
 * Owner: the server's consumer, or its activation on a host. The owner runs one turn or recovery at a time.
 *
 * 1. Each failed turn advances the restart schedule. A turn also fails if its locked handler crashed and the message
 *    was requeued.
 * 2. A successful turn resets the schedule.
 * 3. When the message that failed leaves the queue, the schedule is reset and the delay ends. This covers a message
 *    that any consumer dead-letters or handles, and one that an operator removes. New messages do not end the delay.
 * 4. The delay ends when the server stops.
 * 5. A message whose locked handler crashed returns to the tail of the queue, so several such messages fail in turn.
 *    Only the first failure of each delivery attempt advances the schedule. The others repeat its delay.
 * 6. Two locked servers that call each other with `callTx` both release their locks. A random addition to the delay
 *    keeps them from locking at the same time repeatedly.
 */
import * as Cause from "effect/Cause"
import * as Deferred from "effect/Deferred"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Random from "effect/Random"
import * as Schedule from "effect/Schedule"
import * as Semaphore from "effect/Semaphore"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import * as Queue from "../../queue/queue.ts"
import { cappedBackoff } from "../../runtime/backgroundLoop.ts"
import { allReads } from "../../runtime/eager.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import { waitUntil } from "../../transaction/watchLoop.ts"
import { Locked } from "../definition/errors.ts"
import { findPause } from "../dispatch/backpressure.ts"
import type { ServerInstance, UnreadableState } from "../dispatch/instance.ts"
import type { HandlerCrash } from "../dispatch/invoke.ts"
import type { AcquiredLock } from "../pipeline/model.ts"
import type { BatchResult, ConsumerState } from "./consumerState.ts"
import { runLocked } from "./lockedHandler.ts"
import { failedItem, handleTurnFailure, runTurn } from "./turn.ts"

const DEFAULT_RESTART = cappedBackoff("50 millis", "30 seconds")

/** Invariant 6. */
const jitter = Effect.flatMap(Random.nextBetween(0, 100), (millis) => Effect.sleep(millis))

/**
 * Limits the watches on failed messages, because FoundationDB allows 10,000 watches per process. A server without a
 * permit waits for its full delay.
 */
const watchPermits = Semaphore.makeUnsafe(1_000)

/** A locked handler crashed and its message was requeued. The crash has already been logged and counted. */
class LockedHandlerCrash {
  readonly _tag = "LockedHandlerCrash"
  readonly cause: Cause.Cause<unknown>
  readonly attempt: number
  constructor(cause: Cause.Cause<unknown>, attempt: number) {
    this.cause = cause
    this.attempt = attempt
  }
}

export type TurnError = HandlerCrash | LockedHandlerCrash | UnreadableState | BackendError

export class Supervisor {
  /** Runs one turn, including its actions and its locked section. */
  readonly turn: Effect.Effect<BatchResult, TurnError>
  readonly #server: ServerInstance
  readonly #consumer: ConsumerState
  /** Sleeps for the schedule's next delay. `undefined` after a reset. */
  #step: ((input: unknown) => Effect.Effect<{ readonly duration: Duration.Duration }, unknown>) | undefined
  /** The queue key of the message that failed last. */
  #failedKey: Uint8Array | undefined
  /** The highest delivery attempt whose locked handler has crashed since the reset (invariant 5). */
  #lockedAttempt = 0
  #lastDelay: Duration.Input = 0

  constructor(server: ServerInstance, consumer: ConsumerState) {
    this.#server = server
    this.#consumer = consumer
    const runSection = (acquired: AcquiredLock) =>
      Effect.flatMap(
        runLocked(server, acquired, consumer.lockPermit),
        (result) =>
          result._tag === "Crashed" && !result.isDeadLettered
            ? Effect.fail(new LockedHandlerCrash(result.cause, acquired.input.attempt))
            : Effect.void
      )
    this.turn = Effect.map(Effect.suspend(() => runTurn(server, consumer, runSection)), (batch) => {
      this.#reset()
      return batch
    })
  }

  /** Whether the latest turn failed and the schedule has not been reset since. */
  get isRestarting(): boolean {
    return this.#step !== undefined
  }

  /** Starts the restart schedule unless it is in progress, and returns its step function. */
  get prepareSchedule() {
    return Effect.suspend(() =>
      this.#step !== undefined ? Effect.succeed(this.#step) : Effect.map(
        Schedule.toStepWithMetadata(this.#server.options.restart ?? DEFAULT_RESTART),
        (step) => this.#step = step
      )
    )
  }

  /**
   * Records a failed turn and waits until the next turn may start. If the schedule is exhausted, runs `onExhausted`
   * instead of a delay and then resets the schedule.
   */
  recover(cause: Cause.Cause<TurnError>, onExhausted: Effect.Effect<void>): Effect.Effect<void> {
    const server = this.#server
    const error = Cause.squash(cause)
    const delay = Effect.flatMap(
      this.prepareSchedule,
      (step) =>
        Effect.matchCauseEffect(step(error), {
          onSuccess: ({ duration }) => Effect.sync(() => void (this.#lastDelay = duration)),
          onFailure: () => Effect.map(onExhausted, () => this.#reset())
        })
    )
    const untilStopped = (wait: Effect.Effect<void>) =>
      Effect.raceFirst(Effect.asVoid(Deferred.await(server.ended)), wait)
    if (error instanceof LockedHandlerCrash) {
      const pause = findPause(error.cause)
      if (pause !== undefined) {
        return untilStopped(pause.error instanceof Locked ? Effect.andThen(delay, jitter) : delay)
      }
      const wait = error.attempt > this.#lockedAttempt ? delay : Effect.sleep(this.#lastDelay)
      this.#lockedAttempt = Math.max(this.#lockedAttempt, error.attempt)
      return untilStopped(this.#delayUntil(wait, server.keys.pop, makeRequeuedCheck(server)))
    }
    const key = failedItem(this.#consumer)?.keys[0]
    return Effect.andThen(
      handleTurnFailure(server, this.#consumer, cause as Cause.Cause<Exclude<TurnError, LockedHandlerCrash>>),
      untilStopped(key === undefined ? delay : this.#delayWhileQueued(delay, key))
    )
  }

  #reset(): void {
    this.#step = this.#failedKey = undefined
    this.#lockedAttempt = 0
  }

  /** Skips or ends `delay` when the message under `key` leaves the queue (invariant 3). */
  #delayWhileQueued(delay: Effect.Effect<unknown>, key: Uint8Array): Effect.Effect<void> {
    if (this.#lockedAttempt > 0 || this.#failedKey !== undefined && !equalsBytes(this.#failedKey, key)) this.#reset()
    this.#failedKey = key
    const isRemoved = (tx: Attempt) => Effect.map(tx.get(key, true), (value) => value === undefined)
    // The first check precedes the schedule's step, which may find the schedule exhausted.
    return Effect.flatMap(
      Effect.orElseSucceed(transact(this.#server.tenant, withAttempt(isRemoved)), () => false),
      (removed) => removed ? Effect.sync(() => this.#reset()) : this.#delayUntil(delay, key, isRemoved)
    )
  }

  /** Runs `delay`. Ends it and resets the schedule if `isRemoved` holds, which is checked whenever `key` changes. */
  #delayUntil(
    delay: Effect.Effect<unknown>,
    key: Uint8Array,
    isRemoved: (tx: Attempt) => Effect.Effect<boolean>
  ): Effect.Effect<void> {
    const removal = waitUntil(this.#server.tenant, key, (tx) => Effect.map(isRemoved(tx), (is) => is || undefined))
    return Effect.raceFirst(
      Effect.asVoid(delay),
      Effect.matchEffect(watchPermits.withPermit(removal), {
        onSuccess: () => Effect.sync(() => this.#reset()),
        onFailure: () => Effect.never
      })
    )
  }
}

/**
 * Returns a check for the removal of a requeued message, whose new key is unknown. The check holds once a message was
 * dequeued and no failed message is under the lock or at the head of the queue.
 */
const makeRequeuedCheck = ({ keys }: ServerInstance): (tx: Attempt) => Effect.Effect<boolean> => {
  let initialCount: number | undefined
  return (tx) =>
    Effect.map(
      allReads([Queue.count(tx, keys.pop), keys.countDetached(tx), Queue.peek(tx, keys, 1)]),
      ([count, locked, [head]]) => count !== (initialCount ??= count) && locked === 0 && (head?.attempts ?? 0) === 0
    )
}
