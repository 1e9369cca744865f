/**
 * A semaphore whose size adapts (`adaptiveLimit.ts`) and whose waiters are served by class (`fairQueue.ts`).
 *
 * Owner: whoever has requested a permit releases it, whether or not it was granted.
 *
 * 1. A new request does not overtake those that wait, unless the pool's owner makes it a probe.
 * 2. Waiters are granted in a loop and not recursively, because their work can end before their callback returns.
 */
import { constVoid } from "effect/Function"
import { AdaptiveLimit, type LimitPolicy } from "./adaptiveLimit.ts"
import { FairQueue } from "./fairQueue.ts"
import type { ListNode } from "./linkedList.ts"
import { SHARED_CLASSES, type SharedClass } from "./workClass.ts"

export interface PoolPermit {
  readonly workClass: SharedClass
  /** The part of the limit that the permit takes. It must be a binary fraction, so that sums are exact. */
  readonly weight: number
  readonly onGrant: () => void
  /** Whether the permit was granted out of turn. It then takes no part of the limit, so it delays no waiter. */
  isProbe: boolean
  status: "waiting" | "held" | "released"
  /** The monotonic time at which the permit began to wait, or was granted. */
  sinceMillis: number
  usedAtStart: number
  node: ListNode<PoolPermit> | undefined
}

export class PermitPool {
  readonly #limit: AdaptiveLimit
  readonly #waiters = new FairQueue<PoolPermit>()
  readonly #now: () => number
  #isGranting = false

  /** `now` returns monotonic time in milliseconds. */
  constructor(policy: LimitPolicy, now: () => number) {
    this.#limit = new AdaptiveLimit(policy)
    this.#now = now
  }

  get hasWaiters(): boolean {
    return this.#waiters.size > 0
  }

  /** The time for which the oldest waiter has waited, or 0. */
  get delayMillis(): number {
    const now = this.#now()
    return now - Math.min(...SHARED_CLASSES.map((workClass) => this.#waiters.firstOf(workClass)?.sinceMillis ?? now))
  }

  /** Returns a permit that is held, or one that waits. Only for the latter is `onGrant` called. */
  request(workClass: SharedClass, weight: number, onGrant: () => void): PoolPermit {
    const permit = this.#makePermit(workClass, weight, onGrant)
    if (this.#limit.hasRoom && !this.hasWaiters) this.#hold(permit)
    else permit.node = this.#waiters.append(permit)
    return permit
  }

  /** Returns a permit that is held, even if that exceeds the limit. Later requests wait all the longer. */
  overdraw(workClass: SharedClass, weight: number): PoolPermit {
    const permit = this.#makePermit(workClass, weight, constVoid)
    if (this.hasWaiters) this.#waiters.charge(workClass, weight)
    this.#hold(permit)
    return permit
  }

  /** Grants the newest waiter of a class as a probe. */
  grantProbe(workClass: SharedClass): void {
    const permit = this.#waiters.lastOf(workClass)
    if (permit === undefined) return
    this.#waiters.remove(permit.node!)
    permit.status = "held"
    permit.isProbe = true
    permit.onGrant()
  }

  /** Adapts the limit to work that has ended, and whose permit is about to be released. */
  adapt(permit: PoolPermit, slowness: number): void {
    if (permit.status !== "held" || permit.isProbe) return
    this.#limit.adapt(slowness, permit.usedAtStart, this.hasWaiters ? "waiting" : "met")
  }

  /** Releases a permit, or withdraws one that waits. A second call has no effect. */
  release(permit: PoolPermit): void {
    const { status } = permit
    permit.status = "released"
    if (status === "waiting") this.#waiters.remove(permit.node!)
    if (status !== "held" || permit.isProbe) return
    this.#limit.used -= permit.weight
    if (this.hasWaiters && !this.#isGranting) this.#grantWaiters()
  }

  #makePermit(workClass: SharedClass, weight: number, onGrant: () => void): PoolPermit {
    const sinceMillis = this.#now()
    return {
      workClass,
      weight,
      onGrant,
      isProbe: false,
      status: "waiting",
      sinceMillis,
      usedAtStart: 0,
      node: undefined
    }
  }

  #hold(permit: PoolPermit): void {
    this.#limit.add(permit.weight, permit.sinceMillis)
    permit.status = "held"
    permit.usedAtStart = this.#limit.used
  }

  #grantWaiters(): void {
    this.#isGranting = true
    try {
      while (this.#limit.hasRoom && this.hasWaiters) {
        const permit = this.#waiters.take()!
        this.#waiters.charge(permit.workClass, permit.weight)
        permit.sinceMillis = this.#now()
        this.#hold(permit)
        permit.onGrant()
      }
    } finally {
      this.#isGranting = false
    }
  }
}
