/**
 * The queries and mutations that a page of the dashboard declares.
 *
 * An endpoint parses a request exactly once, into a `Plan`: the subject that `authorize` receives and the operation
 * on that subject. The authorized operation and the executed operation therefore cannot differ. Parsing has no access
 * to the store, and the routes run a plan only after they have authorized it. Every mutation counts as a write.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Tenant } from "../../../../Tenant.ts"
import * as Tuple from "../../../../Tuple.ts"
import { validateTuid } from "../../../server/storage/tuid.ts"
import { parseElement } from "../../admin/display/tupleSyntax.ts"
import type { Failure } from "../../admin/operation/operation.ts"
import type { Subject as ProblemSubject } from "../../admin/problems/problem.ts"
import { RequestError, type Subject } from "./authorization.ts"
import type { CursorCipher } from "./cursors.ts"
import type { Samples } from "./samples.ts"
import type { QueryOperation } from "./types.ts"

/** The objects that an operation reads or changes. An omitted field does not narrow the operation. */
export type Target = Partial<Omit<Subject, "operation" | "isWrite">>

/** What an operation receives once it is authorized. */
export interface RunContext {
  /** Whether to show values that have no redaction mask. */
  readonly values: boolean
  readonly cursors: CursorCipher
  readonly samples: Samples
  /** Runs an effect until it ends or the dashboard stops, even if the request is closed before. */
  readonly outlastRequest: <A, E, R>(effect: Effect.Effect<A, E, R>) => Effect.Effect<A, E, R>
  /** Looks up the servers to which a job belongs. */
  readonly jobServers: (
    type: Tuple.Element,
    id: Tuple.Element
  ) => Effect.Effect<ReadonlyArray<ProblemSubject>, Failure>
  /** Returns whether the requester may also run another query. Use it before returning data outside the target. */
  readonly mayRead: (operation: QueryOperation, target: Target) => Effect.Effect<boolean>
}

type Run<A> = (context: RunContext) => Effect.Effect<A, Failure, Tenant>

/** A parsed request. */
export interface Plan<A> {
  readonly subject: Subject
  readonly run: Run<A>
  /** Returns the plan to run instead, if the request has named its target by something other than its id. */
  readonly resolve?: Effect.Effect<Plan<A> | undefined, Failure, Tenant> | undefined
  /** Runs in place of `run` if `authorize` denies the subject. */
  readonly onDenied?: Effect.Effect<void, Failure, Tenant> | undefined
}

/** The query parameters of a request. Empty parameters are absent, and only the first of repeated ones counts. */
export type Params = Readonly<Record<string, string | undefined>>

/** `GET api/<path>`. */
export interface Endpoint {
  readonly path: string
  readonly parse: (params: Params) => Effect.Effect<Plan<object>, RequestError>
}

export const NO_TARGET = {
  definition: undefined,
  tuid: undefined,
  tag: undefined,
  deadLetter: undefined,
  message: undefined,
  projection: undefined,
  index: undefined,
  job: undefined,
  schedule: undefined,
  workflow: undefined
}

/** Returns the subject of a query. */
export const readSubject = (operation: QueryOperation, target: Target = {}): Subject => ({
  ...NO_TARGET,
  ...target,
  operation,
  isWrite: false
})

/** Declares `GET api/<path>`. Several paths can share the `operation` that `authorize` receives. */
export const query = (
  path: string,
  operation: QueryOperation,
  parse: (params: Params) => Effect.Effect<{ readonly target: Target; readonly run: Run<object> }, RequestError>
): Endpoint => ({
  path,
  parse: (params) => Effect.map(parse(params), ({ run, target }) => ({ subject: readSubject(operation, target), run }))
})

export const badRequest = (message: string): RequestError => new RequestError({ status: 400, message })

/** Fails if a parameter is absent. */
const required = (name: string, text: string | undefined): Effect.Effect<string, RequestError> =>
  text === undefined ? Effect.fail(badRequest(`The parameter "${name}" is required.`)) : Effect.succeed(text)

/**
 * Parses a tuple element. Packing and unpacking it normalizes equivalent spellings, such as `0.5` and `double(0.5)`.
 */
export const parseElementField = Effect.fnUntraced(function*(name: string, text: string) {
  const invalid = (problem: string) => badRequest(`"${name}" is invalid: ${problem}`)
  const element = yield* Effect.mapError(Effect.fromResult(parseElement(text)), invalid)
  const packed = Tuple.packResult([element])
  return Result.isSuccess(packed) ? Tuple.unpack(packed.success)[0]! : yield* invalid(packed.failure.message)
})

/** Parses the `definition` and `tuid` of a request. */
export const parseAddress = Effect.fnUntraced(function*(fields: Params) {
  const definition = yield* required("definition", fields.definition)
  const tuid = yield* parseElementField("tuid", yield* required("tuid", fields.tuid))
  const problem = validateTuid(tuid)
  if (problem !== undefined) return yield* badRequest(`"tuid" is invalid: ${problem}`)
  return { definition, tuid: tuid as Tuple.Tuple }
})
