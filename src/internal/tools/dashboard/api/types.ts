/**
 * The operations of the dashboard's HTTP API, and the JSON types that several pages share. Each module in `queries`
 * declares its own responses. Every response has a bounded size. The browser code imports only types from the library.
 *
 * Times are milliseconds since the Unix epoch, and ages are computed from the response's `now`.
 */

import type * as DateTime from "effect/DateTime"
import type * as Effect from "effect/Effect"
import type { DeclaredOperation } from "../../admin/allOperations.ts"

/** The read operations. `page` loads the HTML page and its assets. */
export type QueryOperation =
  | "page"
  | Exclude<DeclaredOperation, { readonly kind: "mutation" }>["name"]
  | "overview"

/** The operations that change the store. */
export type MutationOperation = Extract<DeclaredOperation, { readonly kind: "mutation" }>["name"]

// The names are written out, so that the declarations of the operations are not public. A type test compares the two.
/**
 * The operation of a request: a query or a mutation, named like its function in `Admin`. `page` loads the HTML page
 * itself.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type Operation =
  | "page"
  | "overview"
  | `audit.${"erase" | "list" | "setRetention"}`
  | `deadLetters.${"list" | "remove" | "removeAll" | "requeue" | "requeueAll"}`
  | `durableActions.${"counts" | "list" | "remove" | "removeAll" | "requeue" | "requeueAll"}`
  | `indexes.${"drop" | "find" | "list" | "problems"}`
  | `jobs.${"get" | "getLimits" | "keys" | "list" | "pause" | "remove" | "removeAll"}`
  | `jobs.${"requeue" | "requeueAll" | "resume" | "setLimits" | "types"}`
  | `messages.${"deadLetter" | "remove" | "retry"}`
  | "processes.list"
  | `projections.${"get" | "list" | "remove" | "reset" | "retry" | "skip"}`
  | `schedules.${"list" | "pause" | "remove" | "reset" | "resume" | "run"}`
  | `servers.${"cancelTimer" | "cast" | "durableActions" | "events" | "get" | "history" | "idempotencyKeys"}`
  | `servers.${"kill" | "list" | "purge" | "queue" | "state" | "timers" | "unlock"}`
  | `tenants.${"pause" | "problems" | "resume" | "search"}`
  | `workflows.${"get" | "getLimits" | "interrupt" | "keys" | "list" | "remove" | "resume"}`
  | `workflows.${"retry" | "retryAll" | "setLimits" | "startedBy" | "steps" | "stopAll" | "types"}`

/** A result of `Admin` as the page receives it: times have become numbers. */
export type Json<A> = A extends DateTime.Utc ? number : A extends object ? { readonly [K in keyof A]: Json<A[K]> } : A

/** The response of each list and query. */
export type Responses = {
  readonly [O in Exclude<DeclaredOperation, { readonly kind: "mutation" }> as O["name"]]:
    & Json<Omit<Effect.Success<ReturnType<O["call"]>>, "scanned">>
    & { readonly now: number }
}

/** The tenant and store that the dashboard shows, and whether it allows changes. */
export interface About {
  readonly tenant: ReadonlyArray<string>
  /** The store's display name, without credentials. Empty if the application mounts the dashboard. */
  readonly store: string
  readonly readOnly: boolean
}
