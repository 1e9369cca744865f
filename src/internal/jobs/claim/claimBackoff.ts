/**
 * Workers that claim at the same time read the same jobs, and all but one waste their transactions. This module delays
 * the next claims of the losers, and the winner meanwhile claims the jobs in larger batches. Processes that race to add
 * the next job of a cron schedule use it in the same way.
 *
 * Owner: one instance per worker or schedule.
 *
 * 1. The delay is a multiple of the duration of the lost transaction. It grows with each loss, up to a limit, and ends
 *    when the worker claims a job. The worker that claimed last is therefore never delayed, nor is one that works
 *    alone.
 * 2. The delay starts whenever the worker wants to claim, not only after the loss. Among idle workers, the last
 *    winner therefore claims a new job alone, and the others take over if it is busy, stalled or gone.
 * 3. A worker whose delay is at the limit is a standby. The delays of a process's standbys end at the same times, so
 *    that their reads share a round trip. Those times differ between processes, so that standbys rarely conflict.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Bytes from "../../base/encoding/bytes.ts"
import { hashString } from "../../base/encoding/hashString.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../base/time/sharedTimers.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"

/** Maximum delay in milliseconds. A standby's consecutive delays can exceed it (see `remainingMillis`). */
const MAX_DELAY_MILLIS = 250

/** The end of a standby's delay is rounded down to a multiple of this. */
const STANDBY_RESOLUTION_MILLIS = 200

/** The factor by which the delay of an idle worker grows when another process has taken the job. */
const IDLE_LOSS_FACTOR = 5

export class ClaimBackoff {
  /** This process's offset of the times at which the delays of standbys end (invariant 3). */
  readonly #phaseMillis: number
  #delayMillis = 0
  /** The monotonic time at which the current delay ends, if one has started. */
  #delayEndMillis: number | undefined
  #lastDelayEndMillis = -Infinity
  #lastRemoteClaimCount = Infinity

  constructor({ backend }: TenantRuntime) {
    this.#phaseMillis = hashString(Bytes.toLatin1(backend.processId)) % STANDBY_RESOLUTION_MILLIS
  }

  get isStandby(): boolean {
    return this.#delayMillis === MAX_DELAY_MILLIS
  }

  /** Returns the time that remains until the next claim, and starts the delay if necessary. */
  remainingMillis(nowMillis: number): number {
    const resolution = this.isStandby ? STANDBY_RESOLUTION_MILLIS : EXACT_RESOLUTION
    // A standby skips every other wake-up time, so a stream of jobs costs it a read every 400 ms.
    const earliestMillis = this.isStandby ? this.#lastDelayEndMillis + 2 * resolution : -Infinity
    const endMillis = Math.max(Math.floor(nowMillis + this.#delayMillis), earliestMillis)
    this.#delayEndMillis ??= endMillis - (endMillis + this.#phaseMillis) % resolution
    return this.#delayEndMillis - nowMillis
  }

  /** Waits until the next claim may start. */
  readonly wait: Effect.Effect<void> = Effect.withFiber((fiber) =>
    Effect.callback((resume) => {
      const clock = fiber.getRef(Clock.Clock)
      const millis = this.remainingMillis(monotonicMillis(clock))
      const end = () => {
        this.#lastDelayEndMillis = this.#delayEndMillis ?? -Infinity
        // A timer can fire slightly early, and `remainingMillis` must still report that the delay is over.
        this.#delayEndMillis = -Infinity
        resume(Effect.void)
      }
      return millis <= 0 ? end() : Effect.sync(setSharedTimeout(clock, fiber.context, millis, EXACT_RESOLUTION, end))
    })
  )

  /** Records a lost transaction that took `millis`, and multiplies the delay by `factor`. */
  recordLoss(millis: number, factor: number): void {
    this.#delayMillis = Math.min(MAX_DELAY_MILLIS, factor * Math.max(this.#delayMillis, millis))
    this.#delayEndMillis = undefined
  }

  /**
   * Records the count of jobs that other processes have claimed, which an idle worker has read in a transaction of
   * `millis`. If it has grown, another process was quicker, which counts as a loss.
   */
  recordRemoteClaims(count: number, millis: number): void {
    if (count > this.#lastRemoteClaimCount) this.recordLoss(millis, IDLE_LOSS_FACTOR)
    this.#lastRemoteClaimCount = count
  }

  /** Records a committed search for due jobs. The next delay starts anew, and is 0 if the search has claimed any. */
  recordScan(claimedCount: number): void {
    if (claimedCount > 0) this.#delayMillis = 0
    this.#delayEndMillis = undefined
  }
}
