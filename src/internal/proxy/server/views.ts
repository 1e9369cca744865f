/**
 * Serves views. A client receives only what a view's schema encodes: a view function that throws or returns an invalid
 * value is an internal error.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Stream from "effect/Stream"
import { BackendError, Unavailable } from "../../../BackendError.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { schemaErrorToProblem } from "../../encoding/codec.ts"
import { ServerNotFound } from "../definition/errors.ts"
import type { Exposure } from "../definition/options.ts"
import { type IncomingRequest, openClient, type ProxiedClient, sanitizeFailure, type Serving } from "./forward.ts"
import { subscribe } from "./subscriptions.ts"

/** Default time limit of a read. It is the same as that of a call. */
const READ_TIMEOUT = "5 seconds"

/** The value of a view, and its JSON text, by which values are compared. */
interface ViewValue {
  readonly value: unknown
  readonly json: string | undefined
}

const MISSING: ViewValue = { value: null, json: "null" }

/** Computes a view's value for a group's schema. Throws if the view function fails. */
export type View = (schema: Schema.Top, state: unknown) => ViewValue

/** Validates the option `views` of a handler layer. Throws a `TypeError` that begins with `subject`. */
export const compileViews = (subject: string, views: unknown = {}): ReadonlyMap<string, View> => {
  if (!Predicate.isObject(views)) {
    throw new TypeError(`${subject}: views must be an object of functions, not ${formatValue(views)}`)
  }
  return new Map(
    Object.entries(views).map(([name, project]) => {
      if (Predicate.isFunction(project)) return [name, compileView(name, project as (state: unknown) => unknown)]
      throw new TypeError(`${subject}: the view "${name}" must be a function, not ${formatValue(project)}`)
    })
  )
}

/** Throws a `TypeError` unless exactly the views that a group declares have functions. */
export const requireSameViews = (
  subject: string,
  declared: ReadonlySet<string>,
  views: ReadonlyMap<string, View>
): void => {
  const missing = [...declared].find((name) => !views.has(name))
  if (missing !== undefined) throw new TypeError(`${subject}: the view "${missing}" has no function. Pass it in views`)
  const unknown = [...views.keys()].find((name) => !declared.has(name))
  if (unknown !== undefined) {
    throw new TypeError(`${subject}: the group has no view "${unknown}". Declare its schema in the group's views`)
  }
}

const compileView = (name: string, project: (state: unknown) => unknown): View => {
  const bySchema = new Map<Schema.Top, (state: unknown) => ViewValue>()
  const compile = (schema: Schema.Top) => {
    const encode = Schema.encodeUnknownResult(Schema.toCodecJson(schema as Schema.Codec<unknown, unknown>))
    const compute = (state: unknown): ViewValue => {
      const value = project(state)
      const encoded = encode(value)
      if (Result.isSuccess(encoded)) return { value, json: JSON.stringify(encoded.success) }
      const { field, problem } = schemaErrorToProblem(encoded.failure)
      throw new TypeError(`the view "${name}" does not match its schema${field && ` at "${field}"`}: ${problem}`)
    }
    // The subscribers of a server receive the same state object, so they share one computation.
    const values = new WeakMap<object, ViewValue>()
    return (state: unknown) => {
      if (!Predicate.isObjectOrArray(state)) return compute(state)
      if (!values.has(state)) values.set(state, compute(state))
      return values.get(state)!
    }
  }
  return (schema, state) => {
    if (!bySchema.has(schema)) bySchema.set(schema, compile(schema))
    return bySchema.get(schema)!(state)
  }
}

/** Returns the current value of a view. */
export const readView = (
  serving: Serving,
  exposure: Exposure,
  incoming: IncomingRequest,
  view: View
): Effect.Effect<unknown, unknown> => {
  const { server, tag, timeout = READ_TIMEOUT } = exposure
  const timedOut = () => new BackendError({ reason: new Unavailable({ message: "reading the state timed out" }) })
  const readState = ({ state }: ProxiedClient) =>
    Effect.timeoutOrElse(Effect.catchTag(state, "StateError", Effect.die), {
      duration: timeout,
      orElse: () => Effect.fail(timedOut())
    })
  return openClient(serving, exposure, incoming).pipe(
    Effect.flatMap(readState),
    Effect.flatMap((state) =>
      state === undefined
        ? Effect.fail(new ServerNotFound({ server, tag, tuid: formatValue(incoming.address) }))
        : Effect.succeed(view(exposure.view!, state).value)
    ),
    Effect.catchCause(sanitizeFailure(exposure, incoming))
  )
}

/** Subscribes to a view. The stream has the value `null` while the server does not exist. */
export const subscribeToView = (serving: Serving, exposure: Exposure, incoming: IncomingRequest, view: View) =>
  subscribe(serving, exposure, incoming, ({ changes }) =>
    Effect.succeed(changes.pipe(
      Stream.catchTag("StateError", Stream.die),
      Stream.map((state) => state === undefined ? MISSING : view(exposure.view!, state)),
      Stream.changesWith((a, b) => a.json === b.json),
      Stream.map(({ value }) => value)
    )))
