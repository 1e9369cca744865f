/**
 * Tracks the calls that a handle is enqueueing to its own server.
 *
 * A caller often sends its next call as soon as it gets a reply. On a networked store, the consumer's next poll would
 * overtake that enqueue, find the queue empty and register a watch, which takes longer than the enqueue itself. The
 * consumer therefore waits for in-flight enqueues before it polls. It also reads the waiting markers of these calls
 * together with the queue, which saves a round trip.
 *
 * Owner: a server instance. This is an optimization; correctness does not depend on it.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { Caller } from "../../queue/envelope.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../runtime/sharedTimers.ts"
import { isManualClock } from "../../runtime/timeSlice.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"

/**
 * Maximum time that the consumer waits for an in-flight enqueue, in milliseconds: about one commit on a healthy
 * cluster. It bounds the delay for messages from other senders.
 */
const MAX_WAIT_MILLIS = 10

/**
 * Maximum number of completed enqueues to remember. Without a limit, the list would grow while the consumer is stalled
 * or disabled.
 */
const MAX_TRACKED_CALLS = 100

export class InFlightEnqueues {
  #inFlightCount = 0
  /** The calls whose enqueue has ended since the consumer's last poll began. */
  readonly #completed: Array<Caller> = []
  #onCompleted: (() => void) | undefined

  /** Runs the enqueue of a call and tracks it until it ends. */
  track<E>(caller: Caller, push: Effect.Effect<void, E>): Effect.Effect<void, E> {
    return withFinalizer((addFinalizer) => {
      this.#inFlightCount++
      addFinalizer(() => {
        this.#inFlightCount--
        if (this.#completed.length < MAX_TRACKED_CALLS) this.#completed.push(caller)
        return void this.#onCompleted?.()
      })
      return push
    })
  }

  /** Returns and clears the calls enqueued since the previous poll. The consumer calls this at the start of a poll. */
  takeCompleted(): ReadonlyArray<Caller> {
    return this.#completed.splice(0)
  }

  /**
   * Waits up to `MAX_WAIT_MILLIS` for an in-flight enqueue to end. Returns immediately if no enqueue is in flight, if
   * an enqueue has ended since the last poll, or under a test clock.
   */
  get awaitNext(): Effect.Effect<void> {
    if (this.#inFlightCount === 0 || this.#completed.length > 0) return Effect.void
    return Effect.withFiber((fiber) =>
      isManualClock(fiber.getRef(Clock.Clock)) ? Effect.void : Effect.callback((resume) => {
        const wake = this.#onCompleted = () => {
          cancel()
          this.#onCompleted = undefined
          resume(Effect.void)
        }
        const cancel = setSharedTimeout(
          fiber.getRef(Clock.Clock),
          fiber.context,
          MAX_WAIT_MILLIS,
          EXACT_RESOLUTION,
          wake
        )
      })
    )
  }
}
