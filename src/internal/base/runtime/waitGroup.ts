import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import { withFinalizer } from "./withFinalizer.ts"

/** Counts running work, so that a fiber can wait until there is none, as a shutdown does for transactions. */
export class WaitGroup {
  #count = 0
  /** Exists only while a fiber waits, because every cached server has a group. */
  #idle: Latch.Latch | undefined

  /** Each call must be paired with a call of `leave`. */
  enter(): void {
    this.#count++
  }

  leave(): void {
    this.#count--
    if (this.#count > 0) return
    const idle = this.#idle
    this.#idle = undefined
    idle?.openUnsafe()
  }

  /** Counts `effect` while it runs. */
  track<A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    return withFinalizer((setFinalizer) => {
      this.enter()
      setFinalizer(() => {
        this.leave()
      })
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
    return Effect.suspend(() => {
      if (this.isIdle) return Effect.void
      this.#idle ??= Latch.makeUnsafe(false)
      return this.#idle.await
    })
  }
}
