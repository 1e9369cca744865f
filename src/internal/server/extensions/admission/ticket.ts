/**
 * A ticket is a call's permission to be sent. Without a limit on unanswered calls, a burst would fill the queues, and
 * every call would time out before its turn (`admission.ts`). A ticket counts against three limits:
 *
 * - that of its process (`processPermit`), until the call is enqueued or handled;
 * - that of its definition's hosts (`hostPermit`), while the call may be waiting for a busy host;
 * - that of its server (`ServerCalls`), until the call is handled.
 *
 * The ticket also reports how slow the call was, to which those limits adapt.
 *
 * Owner: the call. If its caller leaves, the ticket stays with the transaction or the queued message that remains, because
 * that work is still load.
 */
import type { ListNode } from "../../../base/collections/linkedList.ts"
import { SLOW_MILLIS } from "../../../base/scheduling/adaptiveLimit.ts"
import type { PermitPool, PoolPermit } from "../../../base/scheduling/permitPool.ts"
import type * as Calls from "../../core/client/pendingCall.ts"
import type { HostLoad } from "./hostLoad.ts"

/** A caller with a tiny timeout must not make a healthy store look slow. */
const MIN_SLOW_MILLIS = 250

/**
 * A call with a higher `position` may be slow merely because it waits behind other calls to its server. Its slowness
 * therefore lowers only its server's limit.
 */
const MAX_POSITION_FOR_SHARED_LIMITS = 4

/** `slowness` is the time of a call, divided by the time from which it counts as slow. */
const isSlow = (slowness: number | undefined): boolean => slowness !== undefined && slowness > 1

/** What the calls of a process to one store share. */
export interface ProcessLoad {
  readonly pool: PermitPool
  /** Returns monotonic time in milliseconds. */
  readonly now: () => number
  /** Has the time of the store's latest failure. Absent under a manual (test) clock, where the limits are fixed. */
  readonly store: { readonly failureMillis: number } | undefined
}

/** The calls of one tenant layer to one server, with that server's limits. `ServerLine` implements it. */
export interface ServerCalls {
  readonly process: ProcessLoad
  /** The server's shard. All servers of a shard have the same host. */
  readonly shard: number
  /** Whether `queuedCalls.ts` is reading the queues, and so will notice when an abandoned call has left its queue. */
  readonly areQueuesChecked: boolean
  addQueued(ticket: Ticket): ListNode<Ticket>
  remove(ticket: Ticket, slowness: number | undefined): void
  /** Adapts the server's limit against which the ticket counts. */
  adaptLimit(ticket: Ticket, slowness: number): void
}

export interface Permits {
  readonly host: HostLoad
  readonly hostPermit: PoolPermit
  readonly processPermit: PoolPermit
}

export class Ticket implements Calls.Ticket {
  readonly sentMillis: number
  /** Number of calls of this process that the server had when this one was sent, including itself. */
  readonly position: number
  /** The same among the calls that share its limit. A server has one for calls that may lock, and one for others. */
  readonly positionInLimit: number
  /** Whether the call may lock its server. */
  readonly locks: boolean
  /** The ticket's place among the queued calls of its server, once the call is enqueued. */
  queued: { readonly node: ListNode<Ticket>; readonly millis: number } | undefined
  /** Whether this process tries to handle the call itself, without being a host (`layerInline`). */
  isGuest = false
  /** Whether the caller has left. */
  isAbandoned = false
  isReleased = false
  readonly #serverCalls: ServerCalls
  readonly #permits: Permits
  readonly #slowMillis: number
  #isInTransaction = false
  /** The slowness that `onStillQueued` last saw, if the call was slow by then. `onDequeued` reports it. */
  #queuedSlowness: number | undefined

  constructor(
    serverCalls: ServerCalls,
    permits: Permits,
    position: number,
    positionInLimit: number,
    { locks, timeoutMillis }: { readonly locks: boolean; readonly timeoutMillis: number }
  ) {
    this.#serverCalls = serverCalls
    this.#permits = permits
    this.position = position
    this.positionInLimit = positionInLimit
    this.locks = locks
    this.sentMillis = serverCalls.process.now()
    this.#slowMillis = Math.max(MIN_SLOW_MILLIS, Math.min(SLOW_MILLIS, timeoutMillis / 2))
  }

  get countsForHost(): boolean {
    return this.#permits.hostPermit.status === "held"
  }

  /**
   * Whether this queued call waits for something other than a busy host, such as a lock. A busy host keeps answering,
   * and does so in order.
   */
  get isPassedOver(): boolean {
    return this.#permits.host.hasPassedOver(this.#serverCalls.shard, this.queued!.millis)
  }

  enterTransaction(): void {
    this.#isInTransaction = true
  }

  leaveTransaction(): void {
    this.#isInTransaction = false
    if (this.isAbandoned && this.queued === undefined) this.#release(this.#slowness())
  }

  /** Records that the call is in its server's queue, where it is no longer the work of this process. */
  onEnqueued(): void {
    const { process } = this.#serverCalls
    // Finding the queued calls that are stuck depends on elapsed time. A manual clock may never advance, so the ticket
    // is released at once.
    if (process.store === undefined) return this.release()
    if (this.isReleased || this.queued !== undefined) return
    this.queued = { node: this.#serverCalls.addQueued(this), millis: process.now() }
    this.#releasePermit(process.pool, this.#permits.processPermit, this.#slowness())
  }

  onHandled(): void {
    if (this.isReleased) return
    const wasOvertaken = this.queued !== undefined &&
      this.#permits.host.hasAnsweredLater(this.#serverCalls.shard, this.queued.millis)
    // The host has answered a later call first. This call has thus waited for something other than its host, so it must
    // not lower the limit of the hosts.
    if (wasOvertaken && isSlow(this.#slowness())) this.releaseHost()
    const isFromHost = !this.isGuest || this.queued !== undefined
    if (isFromHost) this.#permits.host.recordAnswer(this.#serverCalls.shard, this.sentMillis)
    const slowness = this.#slowness()
    this.#release(slowness)
    this.#permits.host.onHandled(this.#permits.hostPermit, slowness)
  }

  /** Records that the call was found in its queue. If all calls time out, nothing else shows that they are slow. */
  onStillQueued(): void {
    const slowness = this.#slowness()
    if (isSlow(slowness)) this.#queuedSlowness = slowness
  }

  /** Records that the call was found to have left the queue. It may have done so long ago. */
  onDequeued(): void {
    const slowness = this.#slowness()
    this.#permits.host.recordAnswer(this.#serverCalls.shard, this.sentMillis)
    this.#release(isSlow(slowness) ? this.#queuedSlowness : slowness)
  }

  /** Records that the caller has left. Unless the call was handled, it has failed, timed out or been interrupted. */
  abandon(): void {
    this.isAbandoned = true
    // Behind a slow locked handler, every call can time out, so that no answer ever lowers the limit.
    const slowness = this.#slowness()
    if (this.locks && isSlow(slowness)) this.#serverCalls.adaptLimit(this, slowness!)
    const isStillLoad = this.queued === undefined ? this.#isInTransaction : this.#serverCalls.areQueuesChecked
    if (!isStillLoad) this.release()
  }

  /** Stops counting the call against the limit of the hosts. It still counts against that of its server. */
  releaseHost(): void {
    this.#permits.host.pool.release(this.#permits.hostPermit)
  }

  /** Stops counting the call, without adapting any limit. */
  release(): void {
    this.#release(undefined)
  }

  /** Returns the call's slowness so far, or `undefined` if that says nothing about the load, as after a store failure. */
  #slowness(): number | undefined {
    const { now, store } = this.#serverCalls.process
    if (this.isReleased || store === undefined || store.failureMillis >= this.sentMillis) return undefined
    return (now() - this.sentMillis) / this.#slowMillis
  }

  #release(slowness: number | undefined): void {
    if (this.isReleased) return
    this.isReleased = true
    const { host, hostPermit, processPermit } = this.#permits
    this.#releasePermit(this.#serverCalls.process.pool, processPermit, slowness)
    this.#releasePermit(host.pool, hostPermit, slowness)
    this.#serverCalls.remove(this, slowness)
  }

  #releasePermit(pool: PermitPool, permit: PoolPermit, slowness: number | undefined): void {
    const mayBeDueToServer = isSlow(slowness) && this.position > MAX_POSITION_FOR_SHARED_LIMITS
    if (slowness !== undefined && !mayBeDueToServer) pool.adapt(permit, slowness)
    pool.release(permit)
  }
}
