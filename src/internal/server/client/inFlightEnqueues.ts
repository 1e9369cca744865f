/**
 * Calls on their way from a handle into its own queue. Who is answered often calls again at once. On a store across a network a look
 * of the consumer would overtake that push, find nothing, and arm a watch, which all takes longer than the push: so it waits for it.
 * And it reads what says that these calls wait together with the queue, and not after it.
 *
 * Owner: a server. Nothing but time depends on it.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { Caller } from "../../queue/envelope.ts"
import { EXACT, setSharedTimeout } from "../../runtime/sharedTimers.ts"
import { systemClock } from "../../runtime/timeSlice.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"

/** So long what others have sent meanwhile waits for it at the most: a commit of a cluster that is well. */
const MAX_WAIT_MILLIS = 10

/** So many are remembered: the consumer may stand still, or there is none. */
const MAX_TRACKED_CALLS = 100

export class InFlightEnqueues {
  #inFlightCount = 0
  /** The calls that have arrived since the consumer's last look began. */
  readonly #completed: Array<Caller> = []
  #onCompleted: (() => void) | undefined

  /** Runs the push of a call. */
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

  /** A look begins: the calls that have arrived since the last one. */
  takeCompleted(): ReadonlyArray<Caller> {
    return this.#completed.splice(0)
  }

  /** Ends when a call has arrived, if one is under way. Nobody waits under a test's clock. */
  get awaitNext(): Effect.Effect<void> {
    if (this.#inFlightCount === 0 || this.#completed.length > 0) return Effect.void
    return Effect.withFiber((fiber) =>
      fiber.getRef(Clock.Clock) !== systemClock ? Effect.void : Effect.callback((resume) => {
        const wake = this.#onCompleted = () => {
          cancel()
          this.#onCompleted = undefined
          resume(Effect.void)
        }
        const cancel = setSharedTimeout(systemClock, fiber.context, MAX_WAIT_MILLIS, EXACT, wake)
      })
    )
  }
}
