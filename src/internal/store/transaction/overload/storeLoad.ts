/**
 * Bounds the transactions that a process has open on a store, because more than the store can serve only add latency. A
 * transaction runs while it holds a _slot_ of its _work class_, which says what it is for, such as `call` or
 * `background` (`base/scheduling/workClass.ts`). Without the classes, thousands of due jobs could take all slots, and a
 * call behind them would time out.
 *
 * Owner: each backend layer has one `StoreLoad`, which its tenants share. A transaction owns its slot.
 *
 * 1. Each work class has its own limit, so no class waits behind another. The limits of background work and retries are
 *    lower, and stop growing at a shorter delay. These classes therefore yield a busy store, and use an idle one. The
 *    limit of cleanup is fixed, because each of its transactions is a whole batch.
 * 2. A transaction keeps its slot across its attempts. It can wait for other transactions that write the same server
 *    (`reservation.ts`), and those have their slots already.
 * 3. A transaction loses its slot if others wait while its body waits for something other than the store.
 * 4. The limits adapt to the duration of attempts. A transaction during which the store has failed is left out.
 * 5. Only new requests of the application (the class `request`) are served newest first, and not during an outage, in
 *    which the oldest must get their error.
 * 6. The exception to 2 is a _contender_: a request that keeps conflicting on the application's keys while other
 *    requests wait. It exchanges its slot for one of the class `retry`. No other transaction is queued behind it for a
 *    server, so that cannot deadlock.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type { Backend } from "../../../../Backend.ts"
import { type BackendError, isBackendError } from "../../../../BackendError.ts"
import { LinkedList, type ListNode } from "../../../base/collections/linkedList.ts"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { type LimitPolicy, SLOW_MILLIS } from "../../../base/scheduling/adaptiveLimit.ts"
import { PermitPool, type PoolPermit } from "../../../base/scheduling/permitPool.ts"
import type { WorkScheduler } from "../../../base/scheduling/scheduler.ts"
import { byClass, type SharedClass } from "../../../base/scheduling/workClass.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../../base/time/sharedTimers.ts"
import type { Attempt } from "../attempt/attempt.ts"
import { isGateClosed, toWaiterError } from "../failures/failures.ts"

/**
 * The number of slots of each class. A limit grows beyond `initial` while attempts take at most `fastFraction` of
 * `SLOW_MILLIS`. Transactions that start together share round trips, so a call can be delayed by about as many
 * transactions of each other class as that class has slots.
 */
const POLICIES: Record<SharedClass, LimitPolicy> = {
  delivery: { min: 16, initial: 128, max: 1_024, fastFraction: 0.2 },
  request: { min: 16, initial: 128, max: 1_024, fastFraction: 0.2 },
  interactive: { min: 16, initial: 128, max: 1_024, fastFraction: 0.2 },
  call: { min: 8, initial: 128, max: 1_024, fastFraction: 0.2 },
  background: { min: 4, initial: 32, max: 128, fastFraction: 0.1 },
  retry: { min: 2, initial: 8, max: 64, fastFraction: 0.1 },
  cleanup: { min: 4, initial: 4, max: 4, fastFraction: 0.1 }
}

/** Interval at which the running bodies are examined while transactions wait for a slot. */
const BODY_CHECK_MILLIS = 20

/**
 * Returns the stand-in tenant under which a tenant's contenders request slots. They then have their own share of the
 * class `retry`, so the retries of the tenant's failed work do not wait behind them.
 */
const contendersOf = memoize((_tenant: object): object => ({}))

export class StoreLoad {
  readonly scheduler: WorkScheduler
  readonly pools: Record<SharedClass, PermitPool>
  /**
   * The slots of transactions whose body is the application's code, which can wait for something other than the store.
   */
  readonly applicationSlots = new LinkedList<StoreSlot>()
  /** The monotonic time of the latest failure of the store. */
  failureMillis = -Infinity
  /** The failures since the latest transaction that succeeded. */
  outage: { readonly sinceMillis: number; readonly error: BackendError } | undefined
  #isCheckScheduled = false

  constructor(scheduler: WorkScheduler) {
    this.scheduler = scheduler
    this.pools = byClass((workClass) =>
      new PermitPool(POLICIES[workClass], scheduler.now, () => workClass === "request" && this.outage === undefined)
    )
  }

  /** Records an error of a transaction, if it shows that the store cannot be reached. */
  recordError(error: unknown): void {
    if (isGateClosed(error)) return
    if (!isBackendError(error) || !(error.reason._tag === "Unavailable" || error.isMaybeCommitted)) return
    this.failureMillis = this.scheduler.now()
    this.outage = { sinceMillis: this.outage?.sinceMillis ?? this.failureMillis, error: toWaiterError(error) }
  }

  /**
   * While transactions wait for a slot, periodically releases the slots of bodies that wait for something other than
   * the store: those with no read in flight and no task scheduled.
   */
  checkBodies(context: Context.Context<never>): void {
    if (this.#isCheckScheduled || this.applicationSlots.first === undefined) return
    if (!Object.values(this.pools).some((pool) => pool.hasWaiters)) return
    this.#isCheckScheduled = true
    setSharedTimeout(this.scheduler.clock, context, BODY_CHECK_MILLIS, EXACT_RESOLUTION, () => {
      this.#isCheckScheduled = false
      for (const slot of this.applicationSlots.values) {
        const tx = slot.runningBody
        if (tx?.pendingReads === 0 && tx.scheduler?.pending === 0) slot.release()
      }
      this.checkBodies(context)
    })
  }
}

const loadsOf = memoizeAcrossCopies(
  "storeLoads",
  (scheduler: WorkScheduler) => memoize((_processId: Uint8Array) => new StoreLoad(scheduler))
)

/** Returns the load that the scheduler's process puts on a store. */
export const getStoreLoad = (scheduler: WorkScheduler, { processId }: Backend["Service"]): StoreLoad =>
  loadsOf(scheduler)(processId)

/** The right of one transaction to use the store. It is requested when it is created. */
export class StoreSlot {
  readonly load: StoreLoad
  /** The attempt whose body is running. */
  runningBody: Attempt | undefined
  /** The monotonic time at which a new request has asked for the slot. It is `undefined` for other work. */
  readonly requestMillis: number | undefined
  readonly #tenant: object
  readonly #weight: number
  #permit: PoolPermit
  #attemptStartMillis = 0
  #hasCaller = false
  #isContender = false
  #node: ListNode<StoreSlot> | undefined
  #resume: (() => void) | undefined

  /** The slot counts as `weight` transactions. */
  constructor(load: StoreLoad, tenant: object, workClass: SharedClass, weight = 1) {
    this.#tenant = tenant
    this.#weight = weight
    this.load = load
    this.#permit = this.#request(workClass)
    this.requestMillis = workClass === "request" ? this.#permit.sinceMillis : undefined
  }

  get workClass(): SharedClass {
    return this.#permit.workClass
  }

  get isWaiting(): boolean {
    return this.#permit.status === "waiting"
  }

  /** Waits for the slot. Fails with the store's error if the store has only failed for `maxOutageMillis` of that wait. */
  await(context: Context.Context<never>, maxOutageMillis: number): Effect.Effect<void, BackendError> {
    const { load } = this
    const startMillis = this.#permit.sinceMillis
    load.checkBodies(context)
    return Effect.callback((resume) => {
      if (!this.isWaiting) return resume(Effect.void)
      const onGranted = () => {
        const { outage } = load
        const outageMillis = outage === undefined ? 0 : load.failureMillis - Math.max(startMillis, outage.sinceMillis)
        resume(outageMillis >= maxOutageMillis ? Effect.fail(outage!.error) : Effect.void)
      }
      this.#resume = onGranted
    })
  }

  /** Declares that the transaction's body is the application's, which may wait for anything. */
  watchBody(context: Context.Context<never>): void {
    this.#node = this.load.applicationSlots.append(this)
    this.load.checkBodies(context)
  }

  /** Moves a background transaction that still waits to the class of calls, because a caller now waits behind it. */
  raise(): void {
    this.#hasCaller = true
    if (this.workClass === "background") this.#moveTo("call")
  }

  /** Moves a transaction that still waits as a call to the background, unless `raise` was called. */
  lower(): void {
    if (this.workClass === "call" && !this.#hasCaller) this.#moveTo("background")
  }

  /** Whether a new request with the application's body holds the slot, while other requests wait for one. */
  get blocksRequests(): boolean {
    const isHeldByBody = this.#node !== undefined && this.#permit.status === "held"
    return isHeldByBody && this.workClass === "request" && this.load.pools.request.hasWaiters
  }

  /**
   * Gives up the slot, and requests one of the class `retry`. Only a few contenders then run at a time, so more of
   * their attempts commit.
   */
  giveWay(context: Context.Context<never>): void {
    this.release()
    this.#isContender = true
    this.#permit = this.#request("retry")
    this.watchBody(context)
  }

  /** Records that the caller of a request that had to wait for its slot has stopped waiting, as at a timeout. */
  recordLeaving(): void {
    this.#permit.account.order.recordLeaving()
  }

  beginAttempt(): void {
    this.#attemptStartMillis = this.load.scheduler.now()
  }

  /** Adapts the limit of the slot's class to the time of the attempt, which includes its waits for the CPU. */
  endAttempt(error: BackendError | undefined): void {
    // A contender is timed over all its attempts, because more concurrency would only cause more attempts.
    const millis = this.load.scheduler.now() - (this.#isContender ? this.#permit.sinceMillis : this.#attemptStartMillis)
    this.runningBody = undefined
    if (error === undefined) this.load.outage = undefined
    else this.load.recordError(error)
    const { failureMillis, pools } = this.load
    // The application's body may be slow for its own reasons. While others wait, `checkBodies` takes such a body's slot.
    const reflectsLoad = this.#node === undefined || millis < SLOW_MILLIS || pools[this.workClass].hasWaiters
    const hasStoreFailed = failureMillis >= this.#permit.sinceMillis
    if (reflectsLoad && !hasStoreFailed) {
      pools[this.workClass].adapt(this.#permit, millis / SLOW_MILLIS)
    }
  }

  release(): void {
    if (this.#permit.status === "released") return
    this.load.applicationSlots.remove(this.#node)
    this.load.scheduler.countTransactions(this.workClass, -1)
    this.load.pools[this.workClass].release(this.#permit)
  }

  #moveTo(workClass: SharedClass): void {
    if (!this.isWaiting) return
    this.release()
    this.#permit = this.#request(workClass)
    if (!this.isWaiting) this.#resume?.()
  }

  #request(workClass: SharedClass): PoolPermit {
    this.load.scheduler.countTransactions(workClass, 1)
    const owner = this.#isContender ? contendersOf(this.#tenant) : this.#tenant
    return this.load.pools[workClass].request(owner, workClass, this.#weight, () => this.#resume?.())
  }
}
