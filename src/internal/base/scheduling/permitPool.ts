/**
 * A semaphore whose size adapts (`adaptiveLimit.ts`) and whose waiters are served fairly by _work class_, such as calls
 * or background work (`fairQueue.ts`). It limits the calls or transactions in progress, so that in an overload the
 * excess waits here, and the work that has started still ends in time.
 *
 * Owner: whoever has requested a permit releases it, whether or not it was granted.
 *
 * 1. A new request does not overtake those of its tenant that wait, unless the pool's owner grants it ahead of the
 *    queue and outside the limit, as a _probe_. A host does that when its work has stalled.
 * 2. Waiters are granted in a loop and not recursively, because their work can end before their callback returns.
 * 3. Each tenant that uses the pool can have an equal share of the limit, even while the others hold all of it. A
 *    tenant whose commits are blocked therefore does not stop the others. With more tenants than permits, all wait in
 *    one line. The handlers of a job worker count as a tenant of their own, so their spikes do not stop other
 *    background work.
 * 4. The waiters of a class are served in order, unless the pool may serve the newest first in a lasting overload
 *    (`newestFirst.ts`).
 */
import { constFalse, constVoid, memoize } from "effect/Function"
import { LinkedList, type ListNode } from "../collections/linkedList.ts"
import { AdaptiveLimit, type LimitPolicy } from "./adaptiveLimit.ts"
import { FairQueue } from "./fairQueue.ts"
import { NewestFirst } from "./newestFirst.ts"
import { SHARED_CLASSES, type SharedClass } from "./workClass.ts"

/** The permits of one tenant. */
interface Account {
  /** Number of permits that wait or are held. */
  count: number
  /** The total weight of the permits that are held. */
  used: number
  readonly order: NewestFirst
  readonly waiters: LinkedList<PoolPermit>
}

export interface PoolPermit {
  readonly account: Account
  readonly workClass: SharedClass
  /** The part of the limit that the permit takes. It must be a binary fraction, so that sums are exact. */
  readonly weight: number
  readonly onGrant: () => void
  /** Whether the permit was granted ahead of the queue. It then takes no part of the limit, so it delays no waiter. */
  isProbe: boolean
  status: "waiting" | "held" | "released"
  /** The monotonic time at which the permit began to wait, or was granted. */
  sinceMillis: number
  /** The total weight that the pool had granted when this permit was granted, including its own. */
  usedAtStart: number
  node: ListNode<PoolPermit> | undefined
  accountNode: ListNode<PoolPermit> | undefined
}

export class PermitPool {
  readonly #limit: AdaptiveLimit
  readonly #waiters = new FairQueue<PoolPermit>()
  readonly #now: () => number
  readonly #mayReorder: () => boolean
  readonly #accountOf = memoize((_tenant: object): Account => ({
    count: 0,
    used: 0,
    order: new NewestFirst(),
    waiters: new LinkedList()
  }))
  /** The accounts with waiters that have released a permit, and may be below their share. */
  readonly #freedAccounts = new Set<Account>()
  #tenantCount = 0
  #isGranting = false

  /** `now` returns monotonic time in milliseconds. */
  constructor(policy: LimitPolicy, now: () => number, mayReorder: () => boolean = constFalse) {
    this.#limit = new AdaptiveLimit(policy)
    this.#now = now
    this.#mayReorder = mayReorder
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
  request(tenant: object, workClass: SharedClass, weight: number, onGrant: () => void): PoolPermit {
    const permit = this.#makePermit(tenant, workClass, weight, onGrant)
    const { account } = permit
    const isFirstOfTenant = account.waiters.first === undefined
    const hasFreePermit = this.#limit.hasRoom && !this.hasWaiters
    const isOwedPermit = isFirstOfTenant && this.#isBelowShare(account)
    if (hasFreePermit || isOwedPermit) {
      this.#hold(permit)
    } else {
      permit.node = this.#waiters.append(permit)
      permit.accountNode = account.waiters.append(permit)
    }
    return permit
  }

  /** Returns a permit that is held, even if that exceeds the limit. Later requests wait all the longer. */
  overdraw(tenant: object, workClass: SharedClass, weight: number): PoolPermit {
    const permit = this.#makePermit(tenant, workClass, weight, constVoid)
    if (this.hasWaiters) this.#waiters.charge(workClass, weight)
    this.#hold(permit)
    return permit
  }

  /** Grants the newest waiter of a class as a probe. */
  grantProbe(workClass: SharedClass): void {
    const permit = this.#waiters.lastOf(workClass)
    if (permit === undefined) return
    this.#endWait(permit)
    permit.status = "held"
    permit.isProbe = true
    permit.onGrant()
  }

  /**
   * Adapts the limit to work that has ended, and whose permit is about to be released. `slowness` is the work's
   * duration divided by the acceptable duration, so a value above 1 can lower the limit.
   */
  adapt(permit: PoolPermit, slowness: number): void {
    if (permit.status !== "held" || permit.isProbe) return
    this.#limit.adapt(slowness, permit.usedAtStart, this.hasWaiters ? "waiting" : "met")
  }

  /** Releases a permit, or withdraws one that waits. A second call has no effect. */
  release(permit: PoolPermit): void {
    const { account, status } = permit
    if (status === "released") return
    account.count--
    if (account.count === 0) this.#tenantCount--
    permit.status = "released"
    if (status === "waiting") this.#endWait(permit)
    if (status !== "held" || permit.isProbe) return
    this.#limit.used -= permit.weight
    account.used -= permit.weight
    if (account.waiters.first !== undefined && this.#isBelowShare(account)) this.#freedAccounts.add(account)
    if (this.hasWaiters && !this.#isGranting) this.#grantWaiters()
  }

  #isBelowShare({ used }: Account): boolean {
    return this.#tenantCount > 1 && used + 1 <= this.#limit.value / this.#tenantCount
  }

  #endWait({ account, accountNode, node }: PoolPermit): void {
    this.#waiters.remove(node!)
    account.waiters.remove(accountNode)
  }

  #makePermit(tenant: object, workClass: SharedClass, weight: number, onGrant: () => void): PoolPermit {
    const sinceMillis = this.#now()
    const account = this.#accountOf(tenant)
    if (account.count === 0) this.#tenantCount++
    account.count++
    return {
      account,
      workClass,
      weight,
      onGrant,
      isProbe: false,
      status: "waiting",
      sinceMillis,
      usedAtStart: 0,
      node: undefined,
      accountNode: undefined
    }
  }

  #hold(permit: PoolPermit): void {
    this.#limit.add(permit.weight, permit.sinceMillis)
    permit.account.used += permit.weight
    permit.status = "held"
    permit.usedAtStart = this.#limit.used
  }

  #nextWaiter(): PoolPermit | undefined {
    for (const account of this.#freedAccounts) {
      const { first, last } = account.waiters
      if (first !== undefined && this.#isBelowShare(account)) return this.#picksNewest(first) ? last : first
      this.#freedAccounts.delete(account)
    }
    const oldest = this.#limit.hasRoom ? this.#waiters.peek() : undefined
    if (oldest === undefined) return undefined
    const permit = this.#picksNewest(oldest) ? this.#waiters.lastOf(oldest.workClass)! : oldest
    this.#waiters.charge(permit.workClass, permit.weight)
    return permit
  }

  /** Decides whether the newest waiter is served instead of the oldest. */
  #picksNewest({ account, sinceMillis }: PoolPermit): boolean {
    return this.#mayReorder() && account.order.picksNewest(this.#now() - sinceMillis)
  }

  #grantWaiters(): void {
    this.#isGranting = true
    try {
      for (let permit = this.#nextWaiter(); permit !== undefined; permit = this.#nextWaiter()) {
        this.#endWait(permit)
        permit.sinceMillis = this.#now()
        this.#hold(permit)
        permit.onGrant()
      }
    } finally {
      this.#isGranting = false
    }
  }
}
