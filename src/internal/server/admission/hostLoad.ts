/**
 * The unanswered calls of a tenant layer to the hosts of one definition, and what the answers say about those hosts. A
 * caller does not know which host runs a server, only that the servers of one shard have the same host.
 */
import { type LimitPolicy, SLOW_MILLIS } from "../../base/runtime/adaptiveLimit.ts"
import { PermitPool } from "../../base/runtime/permitPool.ts"

/** A queued call takes about ten round trips, which must count as fast on a store that is 20 ms away. */
export const CALL_POLICY: LimitPolicy = { min: 8, initial: 128, max: 1_024, fastFraction: 0.4 }

/** The latest answer, and the latest start of any answered call, in monotonic time. */
interface Progress {
  answeredMillis: number
  sentMillis: number
}

const noProgress = (): Progress => ({ answeredMillis: -Infinity, sentMillis: -Infinity })

export class HostLoad {
  readonly pool: PermitPool
  readonly #now: () => number
  readonly #overall = noProgress()
  readonly #byShard: Array<Progress | undefined> = []

  constructor(now: () => number) {
    this.#now = now
    this.pool = new PermitPool(CALL_POLICY, now)
  }

  recordAnswer(shard: number, sentMillis: number): void {
    const ofShard = this.#byShard[shard] ??= noProgress()
    ofShard.answeredMillis = this.#overall.answeredMillis = this.#now()
    ofShard.sentMillis = Math.max(ofShard.sentMillis, sentMillis)
    this.#overall.sentMillis = Math.max(this.#overall.sentMillis, sentMillis)
  }

  /** Returns whether the shard's host has answered a call that was sent after the given time. */
  hasAnsweredLater(shard: number, millis: number): boolean {
    return (this.#byShard[shard]?.sentMillis ?? -Infinity) > millis
  }

  /**
   * Returns whether a call that was enqueued at the given time waits for something else than a busy host. A busy host
   * keeps answering, and does so in order.
   */
  hasPassedOver(shard: number, queuedMillis: number): boolean {
    if (this.hasAnsweredLater(shard, queuedMillis)) return true
    const recentMillis = this.#now() - SLOW_MILLIS
    if ((this.#byShard[shard]?.answeredMillis ?? -Infinity) > recentMillis) return false
    const areAllSilent = Math.max(this.#overall.answeredMillis, queuedMillis) <= recentMillis
    return areAllSilent || this.#overall.sentMillis > queuedMillis
  }
}
