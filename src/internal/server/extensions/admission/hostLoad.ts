/**
 * Limits how many unanswered calls this tenant layer has at the hosts of one definition, so that it does not overload
 * them. Each call holds a permit of `pool`, whose limit falls when calls become slow.
 *
 * But a call can also be slow while the hosts are idle, because it waits for a lock, an action or a server that nobody
 * runs. Such calls must not keep all others waiting. This class detects them in two ways:
 *
 * - A busy host keeps answering, in order. So the class records the answers, to tell whether a host has skipped a call.
 *   It does so for each _shard_, a group of servers that have the same host, because a caller does not know the hosts.
 * - If stuck calls hold all permits, no answer arrives to show that. The newest waiting call is then sent beyond the
 *   limit, as a _probe_, because the oldest are likely to be stuck for the same reason. Each probe that is answered
 *   quickly is followed by two more, until ordinary calls are answered again.
 */
import { type LimitPolicy, SLOW_MILLIS } from "../../../base/scheduling/adaptiveLimit.ts"
import { PermitPool, type PoolPermit } from "../../../base/scheduling/permitPool.ts"
import type { SharedClass } from "../../../base/scheduling/workClass.ts"

/** A queued call takes about ten round trips, which must count as fast on a store that is 20 ms away. */
export const CALL_POLICY: LimitPolicy = { min: 8, initial: 128, max: 1_024, fastFraction: 0.4 }

/** Time without an answer to any call but a probe, after which probes are sent. */
const STALL_MILLIS = 100

/** Time without such an answer that an overload rarely explains. */
const BLOCKED_MILLIS = 500

/** What some hosts have answered so far, in monotonic time. */
interface Progress {
  lastAnswerMillis: number
  /** When the newest of the answered calls was sent. */
  newestSentMillis: number
}

const noProgress = (): Progress => ({ lastAnswerMillis: -Infinity, newestSentMillis: -Infinity })

export class HostLoad {
  readonly pool: PermitPool
  readonly #now: () => number
  readonly #overall = noProgress()
  readonly #byShard: Array<Progress | undefined> = []
  /** The time of the latest answer to a call that was not a probe. */
  #lastNonProbeMillis = -Infinity

  constructor(now: () => number) {
    this.#now = now
    this.pool = new PermitPool(CALL_POLICY, now)
  }

  get isStalled(): boolean {
    return this.#now() - this.#lastNonProbeMillis >= STALL_MILLIS
  }

  /** Whether calls wait for this limit, and those that hold it have long gone unanswered. */
  get isBlocked(): boolean {
    return this.pool.hasWaiters && this.#now() - this.#lastNonProbeMillis >= BLOCKED_MILLIS
  }

  probeIfStalled(workClass: SharedClass): void {
    if (this.isStalled) this.pool.grantProbe(workClass)
  }

  /**
   * Decides about probes after the call with this permit was handled, by a host or by the calling process. `slowness`
   * is its duration, divided by the time from which a call counts as slow.
   */
  onHandled({ isProbe, workClass }: PoolPermit, slowness = Infinity): void {
    if (!isProbe) this.#lastNonProbeMillis = this.#now()
    else if (slowness < CALL_POLICY.fastFraction) {
      // Two probes follow each fast one, so that their number doubles while the hosts are idle.
      this.probeIfStalled(workClass)
      this.probeIfStalled(workClass)
    }
  }

  /** Records that the shard's host has answered a call that was sent at `sentMillis`. */
  recordAnswer(shard: number, sentMillis: number): void {
    this.#byShard[shard] ??= noProgress()
    const ofShard = this.#byShard[shard]
    const nowMillis = this.#now()
    ofShard.lastAnswerMillis = nowMillis
    this.#overall.lastAnswerMillis = nowMillis
    ofShard.newestSentMillis = Math.max(ofShard.newestSentMillis, sentMillis)
    this.#overall.newestSentMillis = Math.max(this.#overall.newestSentMillis, sentMillis)
  }

  /** Returns whether the shard's host has answered a call that was sent after the given time. */
  hasAnsweredLater(shard: number, millis: number): boolean {
    return (this.#byShard[shard]?.newestSentMillis ?? -Infinity) > millis
  }

  /**
   * Returns whether a call that was enqueued at the given time waits for something other than a busy host. That is so
   * if its host has answered a later call, or is silent while no host answers or others answer later calls.
   */
  hasPassedOver(shard: number, queuedMillis: number): boolean {
    if (this.hasAnsweredLater(shard, queuedMillis)) return true
    const recentMillis = this.#now() - SLOW_MILLIS
    if ((this.#byShard[shard]?.lastAnswerMillis ?? -Infinity) > recentMillis) return false
    const areAllSilent = Math.max(this.#overall.lastAnswerMillis, queuedMillis) <= recentMillis
    return areAllSilent || this.#overall.newestSentMillis > queuedMillis
  }
}
