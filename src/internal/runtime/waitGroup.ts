import type * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import { withFinalizer } from "./withFinalizer.ts"

/** Counts running work, so that a fiber can wait until there is none. */
export class WaitGroup {
  #count = 0
  readonly #idle = Latch.makeUnsafe(true)

  /** Each call must be paired with a call of `leave`. */
  enter(): void {
    if (this.#count++ === 0) this.#idle.closeUnsafe()
  }

  leave(): void {
    if (--this.#count === 0) this.#idle.openUnsafe()
  }

  /** Counts `effect` while it runs. */
  track<A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    return withFinalizer((setFinalizer) => {
      this.enter()
      setFinalizer(() => void this.leave())
      return effect
    })
  }

  get count(): number {
    return this.#count
  }

  get isIdle(): boolean {
    return this.#count === 0
  }

  /** Completes when no work is running. */
  get idle(): Effect.Effect<void> {
    return this.#idle.await
  }
}
