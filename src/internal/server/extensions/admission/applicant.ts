/**
 * A call that waits in memory until its process has the capacity to send it (`admission.ts`). It has what is needed to
 * rank it among the waiting calls. `admit` gives it a ticket, the permission to be sent, and wakes its caller.
 */
import { type SharedClass, SHARES } from "../../../base/scheduling/workClass.ts"
import type { Ticket } from "./ticket.ts"

export class Applicant {
  /** The tenant layer or the worker that makes the call. Each has its own share of the permits. */
  readonly source: object
  readonly workClass: SharedClass
  /** Ranks the calls to one server. The highest is the most urgent. */
  readonly urgency: number
  readonly timeoutMillis: number
  readonly locks: boolean
  /** The number of calls that joined its server's line before it. */
  sequence = 0
  ticket: Ticket | undefined
  wake: (() => void) | undefined

  constructor(source: object, workClass: SharedClass, timeoutMillis: number, locks: boolean) {
    this.source = source
    this.workClass = workClass
    this.urgency = SHARES[workClass]
    this.timeoutMillis = timeoutMillis
    this.locks = locks
  }

  admit(ticket: Ticket): void {
    this.ticket = ticket
    this.wake?.()
  }
}
