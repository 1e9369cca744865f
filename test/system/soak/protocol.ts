/** Types and constants that the parent and child processes of the soak test share. */

/**
 * The role of a child process. It serves the journal (unbatched or batched), sends to it, or does both; runs the
 * accounts; administers them; or uses the store for a separate tenant.
 */
export type Role = "server" | "batches" | "both" | "sender" | "bank" | "operator" | "external"

/** The `consumeK` of each role's journal server, or `undefined` if the role runs none. */
export const consumeKByRole: Readonly<Record<Role, number | undefined>> = {
  server: 1,
  batches: 7,
  both: 1,
  sender: undefined,
  bank: undefined,
  operator: undefined,
  external: undefined
}

/**
 * Locked handlers take about 100 ms. The timeout is short, so that a dead lock owner does not stall a run of a few
 * seconds.
 */
export const LOCK_TIMEOUT = "1 second"

/** The single message that the parent sends to a child. */
export interface Assignment {
  /** The argument for `backendLayer`. */
  readonly store: string
  readonly role: Role
  /** The sender name, which is unique across all processes of a run. */
  readonly name: string
}

/** An event that a child reports to the parent. */
export type ChildEvent =
  | { readonly _tag: "Ready" }
  | { readonly _tag: "Acknowledged"; readonly id: string; readonly reply: number | undefined }
  | { readonly _tag: "Rejected"; readonly id: string }
  | { readonly _tag: "Acted"; readonly id: string }
  /** A fragile message was stored, or a caller received a ticket. */
  | { readonly _tag: "Accepted"; readonly id: string }
  | { readonly _tag: "Ticket"; readonly ticket: string }
  | { readonly _tag: "Counted"; readonly count: number }
