import * as Effect from "effect/Effect"

/**
 * The number of items that the next transaction of some bulk work takes. A batch that exceeds a limit of the store
 * would fail in every retry, so the size halves after a failure, and grows back slowly.
 */
export class BatchSize {
  limit: number
  readonly #max: number
  /** Number of batches that have succeeded since the last failure. */
  #successes = 0

  constructor(max: number) {
    this.#max = max
    this.limit = max
  }

  /** Records that a batch of `length` items has failed. The next batch takes half as many. */
  shrink(length = this.limit): void {
    this.#successes = 0
    this.limit = Math.max(1, Math.floor(length / 2))
  }

  /**
   * Records that a batch has succeeded. The nth success in a row adds n percent. The size that failed therefore returns
   * only after about ten batches, and yet a size that one bad item has reduced to 1 is back at 500 after about thirty.
   */
  grow(): void {
    this.#successes++
    this.limit = Math.min(this.#max, this.limit + Math.ceil(this.limit * this.#successes / 100))
  }

  /** Restores the maximum, for when the items that made a batch fail are gone. */
  reset(): void {
    this.limit = this.#max
  }

  /** Runs one batch. Repeats it with a smaller limit for as long as it fails with an error that `isTooMuch` accepts. */
  fit<A, E, R>(
    run: (limit: number) => Effect.Effect<A, E, R>,
    isTooMuch: (error: E) => boolean
  ): Effect.Effect<A, E, R> {
    return Effect.matchEffect(Effect.suspend(() => run(this.limit)), {
      onSuccess: (result) =>
        Effect.sync(() => {
          this.grow()
          return result
        }),
      onFailure: (error) => {
        if (this.limit === 1 || !isTooMuch(error)) return Effect.fail(error)
        this.shrink()
        return this.fit(run, isTooMuch)
      }
    })
  }
}
