/** The number of events that a projection reads for its next batch. */
export class BatchSize {
  limit: number
  readonly #max: number
  /** The bound on `limit` since the last split. It grows slowly, so that few transactions exceed their limits. */
  #ceiling: number

  constructor(max: number) {
    this.limit = this.#ceiling = this.#max = max
  }

  /** Records that a batch has committed. */
  grow(): void {
    this.#ceiling = Math.min(this.#max, Math.ceil(this.#ceiling * 1.05))
    this.limit = Math.min(this.#ceiling, 2 * this.limit)
  }

  /** Records that a batch of `length` events was too much for one transaction. */
  split(length: number): void {
    this.limit = this.#ceiling = Math.max(1, Math.floor(length / 2))
  }

  /**
   * Records the last of a number of consecutive failures, of a batch of `length` events. The batches shrink until the
   * event that fails is alone, so the events before it are delivered.
   */
  isolate(length: number, failures: number): void {
    this.limit = Math.max(1, Math.floor(length / 2 ** failures))
  }
}
