/**
 * Keeps a process with thousands of idle tenants from overloading the store with _polls_: periodic reads that look for
 * a change whose notification may be missing. A polling loop asks its `PollGate` whenever its timer fires.
 *
 * 1. A tenant without commits since its last poll is not polled, if the backend can tell (`Backend.directoryVersion`).
 * 2. A process with many tenants polls each of them less often, so that it polls `TENANTS_PER_MINUTE` of them in a
 *    minute. With 500 tenants, each waits 100 minutes, so work that must start soon may never rely on a poll alone.
 * 3. A loop can limit that wait for a tenant that is known to have changed (`maxMillis`). Idle tenants still wait.
 */
import * as Bytes from "../../base/encoding/bytes.ts"
import { hashString } from "../../base/encoding/hashString.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import type { Keyspace } from "../transaction/attempt/attempt.ts"

const TENANTS_PER_MINUTE = 5

/** The number of a backend's tenant layers that have background work (`store/roles/registry.ts`). */
export const pollingTenants = memoizeAcrossCopies("pollingTenants", (_backend: Keyspace["backend"]) => ({ count: 0 }))

export type PollTarget = Pick<Keyspace, "backend" | "prefix"> & {
  /** Counts the transaction attempts of this tenant layer that have written, other than polls. */
  readonly writes?: { readonly count: number } | undefined
}

export class PollGate {
  readonly #target: PollTarget
  /** It is `undefined` before the first poll, or if the backend cannot tell. */
  #versionAtLastPoll: bigint | number | undefined
  #writesAtLastPoll: number | undefined = 0
  #epochAtLastPoll = 0
  #timerFirings = 0

  constructor(target: PollTarget) {
    this.#target = target
  }

  /** Records that a poll is about to read. A commit that it then sees causes one more poll, and none is missed. */
  mark(): void {
    const { backend, prefix, writes } = this.#target
    this.#writesAtLastPoll = writes?.count
    this.#versionAtLastPoll = backend.directoryVersion?.(prefix)
    this.#epochAtLastPoll = backend.timeline.epoch
  }

  /** Whether the tenant may have had a commit since the last poll. A restore of the store (a new epoch) also counts. */
  get hasChanged(): boolean {
    const { backend, prefix } = this.#target
    return this.#versionAtLastPoll === undefined || this.#versionAtLastPoll !== backend.directoryVersion?.(prefix) ||
      this.#epochAtLastPoll !== backend.timeline.epoch
  }

  /** Like `hasChanged`, but if the backend cannot tell, only the writes of this tenant layer count. */
  get hasKnownChange(): boolean {
    const { backend, prefix, writes } = this.#target
    return this.#writesAtLastPoll !== writes?.count ||
      (backend.directoryVersion?.(prefix) !== undefined && this.hasChanged)
  }

  /**
   * Counts one firing of a timer with the given interval, and returns whether the tenant polls at this one. After a known
   * change, it polls within about `maxMillis`.
   */
  tick(intervalMillis: number, maxMillis = Infinity): boolean {
    const { backend, prefix } = this.#target
    const minutes = Math.ceil(pollingTenants(backend).count / TENANTS_PER_MINUTE)
    if (minutes <= 1) return true
    // The offset spreads the polls of the tenants over time.
    const offset = hashString(Bytes.toLatin1(prefix)) >>> 0
    const periodMillis = Math.min(minutes * 60_000, this.hasKnownChange ? maxMillis : Infinity)
    const ticksPerPoll = Math.ceil(periodMillis / intervalMillis)
    const isPollTick = (offset + this.#timerFirings) % ticksPerPoll === 0
    this.#timerFirings++
    return isPollTick
  }

  /** Returns whether a poll should read now, and records it if so. */
  tryPoll(intervalMillis: number): boolean {
    const isDue = this.hasChanged && this.tick(intervalMillis)
    if (isDue) this.mark()
    return isDue
  }
}
