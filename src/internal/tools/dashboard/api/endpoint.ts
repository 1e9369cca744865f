/**
 * The queries and mutations that a page of the dashboard declares.
 *
 * An endpoint parses a request exactly once, into a `Plan`: the function that runs the request, and the name of its
 * operation if it is a mutation. Parsing has no access to the store, and the routes run a plan only after they have
 * authorized it.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Tenant } from "../../../../Tenant.ts"
import * as Tuple from "../../../../Tuple.ts"
import { validateTuid } from "../../../server/storage/layout/tuid.ts"
import { parseElement } from "../../admin/display/tupleSyntax.ts"
import type { Failure } from "../../admin/operation/operation.ts"
import { RequestError } from "./authorization.ts"
import type { CursorCipher } from "./cursors.ts"
import type { Samples } from "./samples.ts"
import type { Operation } from "./types.ts"

/** What an operation receives once it is authorized. */
export interface RunContext {
  /** Whether to show values that have no redaction mask. */
  readonly values: boolean
  readonly cursors: CursorCipher
  readonly samples: Samples
  /** Runs an effect until it ends or the dashboard stops, even if the request is closed before. */
  readonly outlastRequest: <A, E, R>(effect: Effect.Effect<A, E, R>) => Effect.Effect<A, E, R>
}

type Run<A> = (context: RunContext) => Effect.Effect<A, Failure, Tenant>

/** A parsed request. */
export interface Plan<A> {
  /** The name of a write, which `authorize` receives. It is `undefined` for a read. */
  readonly mutation: Operation | undefined
  readonly run: Run<A>
  /** Runs in place of `run` if `authorize` denies the operation. */
  readonly onDenied?: Effect.Effect<void, Failure, Tenant> | undefined
}

/** The query parameters of a request. Empty parameters are absent, and only the first of repeated ones counts. */
export type Params = Readonly<Record<string, string | undefined>>

/** `GET api/<path>`. */
export interface Endpoint {
  readonly path: string
  /** Whether a parameter can be secret. Proxies and traces record URLs, so the query is then a POST with a JSON body. */
  readonly isPrivate?: boolean
  readonly parse: (params: Params) => Effect.Effect<Plan<object>, RequestError>
}

/** Declares `GET api/<path>`. */
export const query = (path: string, parse: (params: Params) => Effect.Effect<Run<object>, RequestError>): Endpoint => ({
  path,
  parse: (params) => Effect.map(parse(params), (run) => ({ mutation: undefined, run }))
})

export const badRequest = (message: string): RequestError => new RequestError({ status: 400, message })

/** Fails if a parameter is absent. */
const required = (name: string, text: string | undefined): Effect.Effect<string, RequestError> =>
  text === undefined ? Effect.fail(badRequest(`The parameter "${name}" is required.`)) : Effect.succeed(text)

/**
 * Parses a tuple element. Packing and unpacking it normalizes equivalent spellings, such as `0.5` and `double(0.5)`.
 */
const parseElementField = Effect.fnUntraced(function*(name: string, text: string) {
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
