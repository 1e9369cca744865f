/**
 * Limits the unanswered calls of a tenant layer to the hosts of one definition, so that it does not overload them. Each
 * call holds a permit, and the order of the answers shows whether a slow call waits for a busy host or for something
 * else. A caller does not know which host runs a server, only that the servers of one shard have the same host.
 *
 * Calls that wait for an action or a server that nobody runs can hold all permits, and only the answer to a later call
 * shows that the hosts are idle. The next calls in line are likely to wait for the same reason, so the newest is sent
 * beyond the limit, as a probe. Each probe that is answered quickly is followed by two more, until the calls in line
 * are answered again.
 */
import { type LimitPolicy, SLOW_MILLIS } from "../../../base/scheduling/adaptiveLimit.ts"
import { PermitPool, type PoolPermit } from "../../../base/scheduling/permitPool.ts"
import type { SharedClass } from "../../../base/scheduling/workClass.ts"

/** A queued call takes about ten round trips, which must count as fast on a store that is 20 ms away. */
export const CALL_POLICY: LimitPolicy = { min: 8, initial: 128, max: 1_024, fastFraction: 0.4 }

/** Time without an answer to any call but a probe, after which probes are sent. */
const STALL_MILLIS = 100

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
  /** The time of the latest answer to a call that was not a probe. */
  #advancedMillis = -Infinity

  constructor(now: () => number) {
    this.#now = now
    this.pool = new PermitPool(CALL_POLICY, now)
  }

  probeIfStalled(workClass: SharedClass): void {
    if (this.#now() - this.#advancedMillis >= STALL_MILLIS) this.pool.grantProbe(workClass)
  }

  /**
   * Records that the call with this permit was handled, by a host or by the calling process. `slowness` is its
   * duration, divided by the time from which a call counts as slow.
   */
  onHandled({ isProbe, workClass }: PoolPermit, slowness = Infinity): void {
    if (!isProbe) this.#advancedMillis = this.#now()
    else if (slowness < CALL_POLICY.fastFraction) {
      // Two probes follow each fast one, so that their number doubles while the hosts are idle.
      this.probeIfStalled(workClass)
      this.probeIfStalled(workClass)
    }
  }

  recordAnswer(shard: number, sentMillis: number): void {
    this.#byShard[shard] ??= noProgress()
    const ofShard = this.#byShard[shard]
    const nowMillis = this.#now()
    ofShard.answeredMillis = nowMillis
    this.#overall.answeredMillis = nowMillis
    ofShard.sentMillis = Math.max(ofShard.sentMillis, sentMillis)
    this.#overall.sentMillis = Math.max(this.#overall.sentMillis, sentMillis)
  }

  /** Returns whether the shard's host has answered a call that was sent after the given time. */
  hasAnsweredLater(shard: number, millis: number): boolean {
    return (this.#byShard[shard]?.sentMillis ?? -Infinity) > millis
  }

  /**
   * Returns whether a call that was enqueued at the given time waits for something other than a busy host. A busy host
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
