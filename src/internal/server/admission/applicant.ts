/**
 * A call that asks for admission, and what its timeout means for it. A long timeout lets a burst of calls wait, and stay in the
 * store, for longer than the calls behind it can. Three rules protect those:
 *
 * 1. Calls wait in line only with calls of about the same timeout. Each doubling of the default is a _timeout tier_, which has its
 *    own share of a limit, as a tenant does (`base/scheduling/permitPool.ts`).
 * 2. The longer the timeout, the fewer concurrent calls to one server are ordinary. The others are _bulk calls_, which count in
 *    full against a limit of their own.
 * 3. The calls of an import wait as background work, because a limit has no shares while it has more tenants than permits.
 */
import { memoize } from "effect/Function"
import { type SharedClass, SHARES } from "../../base/scheduling/workClass.ts"
import type { Ticket } from "./ticket.ts"

/** The limits are made for calls with the default timeout. */
const ORDINARY_TIMEOUT_MILLIS = 5_000

/** A call with a longer timeout is likely to be part of an import. */
export const IMPORT_TIMEOUT_MILLIS = 30_000

/** The long timeouts of a server's ordinary calls add up to at most this time. */
const BULK_MILLIS = 120_000

/** Exceeds the ratio of any two shares, so that the class ranks only the calls of one tier. */
const URGENCY_RATIO_OF_TIERS = 16

const tiersOf = memoize((_source: object): Record<number, object> => ({}))

export class Applicant {
  readonly workClass: SharedClass
  /** Identifies the share of the permits that the call uses. */
  readonly share: object
  /** Ranks the calls of a line. The highest is the most urgent. */
  readonly urgency: number
  readonly timeoutMillis: number
  /** The timeout as a multiple of the default, and at least 1. */
  readonly scale: number
  readonly locks: boolean
  ticket: Ticket | undefined
  wake: (() => void) | undefined

  /** `source` is the tenant layer or the worker that makes the call. */
  constructor(source: object, workClass: SharedClass, timeoutMillis: number, locks: boolean) {
    this.workClass = workClass === "interactive" && timeoutMillis > IMPORT_TIMEOUT_MILLIS ? "background" : workClass
    this.timeoutMillis = timeoutMillis
    this.locks = locks
    this.scale = Math.max(1, timeoutMillis / ORDINARY_TIMEOUT_MILLIS)
    const tier = Math.ceil(Math.log2(this.scale))
    this.share = tier === 0 ? source : (tiersOf(source)[tier] ??= {})
    this.urgency = SHARES[this.workClass] / URGENCY_RATIO_OF_TIERS ** tier
  }

  /** Returns whether this is a bulk call as its server's n-th concurrent call. Calls that lock have their own limit already. */
  isBulkAt(position: number): boolean {
    return this.scale > 1 && !this.locks && position * this.timeoutMillis > BULK_MILLIS
  }

  admit(ticket: Ticket): void {
    this.ticket = ticket
    this.wake?.()
  }
}
