/**
 * The operations of the dashboard's HTTP API, and the JSON types that several pages share. Each module in `queries`
 * declares its own responses. Every response has a bounded size. The browser code imports only types from the library.
 *
 * Times are milliseconds since the Unix epoch, and ages are computed from the response's `now`.
 */

import type * as DateTime from "effect/DateTime"
import type * as Effect from "effect/Effect"
import type { DeclaredOperation } from "../../admin/allOperations.ts"
import type { Accepted } from "../../admin/operation/input.ts"

/** The read operations. `page` loads the HTML page and its assets. */
export type QueryOperation =
  | "page"
  | Exclude<DeclaredOperation, { readonly kind: "mutation" }>["name"]
  | "overview"

/** The operations that change the store. */
export type MutationOperation = Extract<DeclaredOperation, { readonly kind: "mutation" }>["name"]

/** A field is sent as text in its syntax, or as a JSON value. `null` clears a limit. */
type Sent<In> =
  | string
  | undefined
  | (unknown extends In ? In : Extract<In, boolean | number | null | ReadonlyArray<string>>)

type SentFields<Fields> = { readonly [Name in keyof Fields]?: Sent<Accepted<Fields[Name]>> }

type FieldsByMutation = {
  readonly [O in Extract<DeclaredOperation, { readonly kind: "mutation" }> as O["name"]]: SentFields<
    NonNullable<O["fields"]>
  >
}

/** The fields of a mutation. Each is optional, because a button and its form each supply some. */
export type MutationFields<Name extends MutationOperation> = FieldsByMutation[Name]

export type MutationBody<Name extends MutationOperation = MutationOperation> = {
  readonly [Each in Name]: { readonly operation: Each } & MutationFields<Each>
}[Name]

type FieldName<Name extends MutationOperation> = Name extends unknown ? keyof MutationFields<Name> : never

/** Refuses a field that the operation does not have. TypeScript does that only in an object literal, and not in a spread. */
export type OnlyFieldsOf<Name extends MutationOperation, Given> =
  & Given
  & {
    readonly [Unknown in Exclude<keyof Given, "operation" | FieldName<Name>>]: never
  }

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
