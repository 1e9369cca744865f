/**
 * A line is the calls of a tenant layer to one server: those that wait for admission, and those that were sent. It
 * sends a call when the server's own limit allows it, and it has a permit from each of two shared limits, that of the
 * definition's hosts and that of the process. Waiting by server keeps one busy server from starving the others.
 *
 * Owner: the definition's `Admission`, which drops a line that has no calls.
 *
 * 1. Calls are admitted in order. Only the line waits for the shared limits, so busy and quiet servers are served round-robin.
 * 2. The line keeps its place in the wait for the shared limits if its first caller gives up. A busy server would
 *    otherwise never reach the front.
 * 3. When the line gets its permits, all calls that the server's own limit allows are sent, because they can share a
 *    batch.
 * 4. The line requests permits with the priority (`workClass`) of its most urgent call. That call would otherwise wait
 *    behind all the less urgent work of the process.
 * 5. Calls that may lock also count against a second, much lower limit of the server. They share no batch, and a burst is
 *    sent before any answer shows how long the locked handler takes.
 */
import { LinkedList, type ListNode } from "../../../base/collections/linkedList.ts"
import { AdaptiveLimit, type LimitPolicy } from "../../../base/scheduling/adaptiveLimit.ts"
import type { PoolPermit } from "../../../base/scheduling/permitPool.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { ServerKeys } from "../../storage/layout.ts"
import type { Applicant } from "./applicant.ts"
import { CALL_POLICY, type HostLoad } from "./hostLoad.ts"
import { type Permits, type ProcessLoad, Ticket, type TicketIssuer } from "./ticket.ts"

/** The maximum lets one full batch wait while another runs. */
const SERVER_POLICY: LimitPolicy = { ...CALL_POLICY, min: 2, max: 2_048 }

/** Eight locked handlers of 500 ms end within the default timeout. A handler of seconds leaves time for no call ahead. */
const LOCKING_POLICY: LimitPolicy = { ...SERVER_POLICY, min: 1, initial: 8 }

/** The default timeout of a call. A call with twice this timeout may be sent with twice as many calls ahead of it. */
const ORDINARY_TIMEOUT_MILLIS = 5_000

/** From this many concurrent calls to one server, a further call takes no part of a shared limit. */
const FIRST_WEIGHTLESS_POSITION = 64

/**
 * Returns the part of a shared limit that a server's n-th concurrent call takes, which is about 1/√n, and 21 for all its
 * calls together. They share transactions, and one busy server must not use up the limit.
 */
const weightAt = (position: number): number => {
  if (position >= FIRST_WEIGHTLESS_POSITION) return 0
  // The weights are powers of two, so that their sums have no rounding errors.
  if (position >= 16) return 1 / 4
  return position >= 4 ? 1 / 2 : 1
}

/** What the lines of one definition share. */
export interface LineGroup {
  readonly process: ProcessLoad
  readonly tenant: TenantRuntime
  readonly lines: Map<string, ServerLine>
  /** The lines with calls that have been written to their server's stored queue. */
  readonly queuedLines: Set<ServerLine>
  readonly waitingCount: number
  /** Whether `queuedCalls.ts` is reading the stored queues, to find calls that no longer need their permits. */
  readonly isReviewing: boolean
  readonly hosts: ReadonlyArray<HostLoad>
  /**
   * Returns the limit of the hosts that a call counts against. Calls that may lock their server have a separate one.
   */
  hostOf(call: Applicant): HostLoad
}

interface PermitRequest {
  readonly host: HostLoad
  readonly urgency: number
  readonly hostPermit: PoolPermit
  processPermit: PoolPermit | undefined
}

export class ServerLine implements TicketIssuer {
  readonly keys: ServerKeys
  /** The sent calls that are in the server's stored queue. A ticket holds the permits of one sent call. */
  readonly queued = new LinkedList<Ticket>()
  readonly #group: LineGroup
  readonly #limit = new AdaptiveLimit(SERVER_POLICY)
  readonly #lockingLimit = new AdaptiveLimit(LOCKING_POLICY)
  /** The calls that wait in memory and have not been sent. */
  readonly #waiting = new LinkedList<Applicant>()
  /** The permits that the line has requested for its first call. */
  #request: PermitRequest | undefined
  /** The latest of the most urgent calls, until it stops waiting. */
  #mostUrgent: Applicant | undefined
  #isAdvancing = false

  constructor(group: LineGroup, keys: ServerKeys) {
    this.#group = group
    this.keys = keys
  }

  get process(): ProcessLoad {
    return this.#group.process
  }

  get shard(): number {
    return this.keys.ref.shard
  }

  get isReviewed(): boolean {
    return this.#group.isReviewing && this.#group.waitingCount > 0
  }

  get hasWaiters(): boolean {
    return this.#waiting.first !== undefined
  }

  /** Adds a call, which may be admitted before this method returns. */
  join(call: Applicant): ListNode<Applicant> {
    const node = this.#waiting.append(call)
    if (call.urgency >= (this.#mostUrgent?.urgency ?? 0)) this.#mostUrgent = call
    this.#advance()
    return node
  }

  /** Removes a call, unless it has been admitted. */
  leave(node: ListNode<Applicant>): void {
    if (this.#mostUrgent === node.value) this.#mostUrgent = undefined
    const wasWaiting = this.#waiting.remove(node)
    if (wasWaiting) this.#advance()
  }

  addQueued(ticket: Ticket): ListNode<Ticket> {
    this.#group.queuedLines.add(this)
    return this.queued.append(ticket)
  }

  /** Stops counting a sent call, and adapts the server's limit. A `slowness` above 1 means that the call was slow. */
  remove(ticket: Ticket, slowness: number | undefined): void {
    const wasQueued = this.queued.remove(ticket.queued?.node)
    if (wasQueued && this.queued.first === undefined) this.#group.queuedLines.delete(this)
    if (slowness !== undefined) {
      this.#limit.adapt(slowness, ticket.position, this.hasWaiters ? "waiting" : "met")
      this.adaptLockingLimit(ticket, slowness)
    }
    this.#limit.used--
    if (ticket.lockingPosition > 0) this.#lockingLimit.used--
    this.#advance()
  }

  adaptLockingLimit({ lockingPosition }: Ticket, slowness: number): void {
    if (lockingPosition > 0) this.#lockingLimit.adapt(slowness, lockingPosition, this.hasWaiters ? "waiting" : "met")
  }

  /** Admits the calls that are next. An admitted call can end, and its caller can call again, during the loop. */
  readonly #advance = (): void => {
    if (this.#isAdvancing) return
    this.#isAdvancing = true
    try {
      this.#admitAll()
    } finally {
      this.#isAdvancing = false
    }
    if (this.#limit.used === 0 && !this.hasWaiters) this.#group.lines.delete(this.keys.prefixString)
  }

  #admitAll(): void {
    let grantedHost: HostLoad | undefined
    for (;;) {
      const call = this.#nextCall()
      const host = call && this.#group.hostOf(call)
      if (this.#isRequestOutdated(host)) {
        this.#withdrawRequest()
        continue
      }
      if (call === undefined || host === undefined) return
      const permits = host === grantedHost ? this.#takePermits(call, host) : this.#requestPermits(call, host)
      if (permits === undefined) return
      grantedHost = host
      this.#waiting.shift()
      if (this.#mostUrgent === call) this.#mostUrgent = undefined
      const lockingPosition = call.locks ? this.#lockingLimit.used + 1 : 0
      const ticket = new Ticket(this, permits, this.#limit.used + 1, lockingPosition, call.timeoutMillis)
      this.#limit.add(1, ticket.sentMillis)
      if (call.locks) this.#lockingLimit.add(1, ticket.sentMillis)
      call.admit(ticket)
    }
  }

  /** Returns whether the line has requested permits that the next call cannot use, or with too little urgency. */
  #isRequestOutdated(next: HostLoad | undefined): boolean {
    if (this.#request === undefined) return false
    return this.#request.host !== next || this.#request.urgency < (this.#mostUrgent?.urgency ?? 0)
  }

  /** Returns the first waiting call, if the server's limits allow it. A longer timeout allows more calls ahead. */
  #nextCall(): Applicant | undefined {
    const call = this.#waiting.first
    if (call === undefined) return undefined
    const scale = Math.max(1, call.timeoutMillis / ORDINARY_TIMEOUT_MILLIS)
    if (call.locks && this.#lockingLimit.used >= this.#lockingLimit.value * scale) return undefined
    return this.#limit.used < Math.min(SERVER_POLICY.max, this.#limit.value * scale) ? call : undefined
  }

  /**
   * Requests both permits, and returns them once they are held. The process's permit is requested second, so that the
   * line does not hold it while it waits for the hosts' permit.
   */
  #requestPermits(call: Applicant, host: HostLoad): Permits | undefined {
    const { source, urgency, workClass } = this.#mostUrgent ?? call
    const weight = weightAt(this.#limit.used + 1)
    this.#request ??= {
      host,
      urgency,
      hostPermit: host.pool.request(source, workClass, weight, this.#advance),
      processPermit: undefined
    }
    const request = this.#request
    if (request.hostPermit.status !== "held") return undefined
    request.processPermit ??= this.process.pool.request(source, workClass, weight, this.#advance)
    if (request.processPermit.status !== "held") return undefined
    this.#request = undefined
    return request as Permits
  }

  /** Takes permits without waiting, even beyond the shared limits, for the calls that follow the first one (3). */
  #takePermits({ source, workClass }: Applicant, host: HostLoad): Permits {
    const weight = weightAt(this.#limit.used + 1)
    const hostPermit = host.pool.overdraw(source, workClass, weight)
    return { host, hostPermit, processPermit: this.process.pool.overdraw(source, workClass, weight) }
  }

  #withdrawRequest(): void {
    const { host, hostPermit, processPermit } = this.#request!
    this.#request = undefined
    if (processPermit !== undefined) this.process.pool.release(processPermit)
    host.pool.release(hostPermit)
  }
}
