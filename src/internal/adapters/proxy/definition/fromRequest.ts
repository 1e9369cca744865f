/**
 * Implements the proxy's option `fromRequest`: payload fields, such as the user's id, that come from the authenticated
 * request so that a remote client cannot forge them. They are removed from the public schema, and are written after the
 * client's fields. The result is an ordinary payload, which is validated and deduplicated like any other.
 */
import * as Effect from "effect/Effect"
import type * as Headers from "effect/http/Headers"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import * as Struct from "effect/Struct"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { catchIfPromise } from "../../../base/diagnostics/unresolved.ts"
import type { PayloadOf } from "../../../server/definition/declarations/protocol.ts"

/**
 * The request that is passed to the options `idempotencyKey` and `fromRequest`.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Request<out Address = unknown> {
  /** The message's tag. */
  readonly tag: string
  /** The address, decoded by its schema. */
  readonly address: Address
  /** `fromRequest` receives the client's fields, and `idempotencyKey` the whole payload. */
  readonly payload: unknown
  readonly headers: Headers.Headers
}

/** The type that every message in `Message` accepts as its field `Field`. */
type FieldType<Message, Field extends string> =
  (Message extends unknown ? Field extends keyof PayloadOf<Message> ? (value: PayloadOf<Message>[Field]) => void : never
    : never) extends infer Consumers ? [Consumers] extends [never] ? never
    : [Consumers] extends [(value: infer Value) => void] ? Value
    : never
    : never

type Source<Value, Address, R> = [Value] extends [never] ? "no exposed message has this field"
  : Effect.Effect<Value, never, R> | ((request: Request<Address>) => Value | Effect.Effect<Value, never, R>)

/**
 * The option `fromRequest`: for each field, an effect or a function of the request.
 *
 * @stability unstable
 */
export type FromRequest<Message, Field extends string, Address, R> = {
  readonly [F in Field]: NoInfer<Source<FieldType<Message, F>, Address, R>>
}

/** The schema of the payload that a client sends, or `never` if it sends none. */
export type PublicPayload<Message, Field extends string> = Message extends
  { readonly payload: infer P extends Schema.Top }
  ? P extends { readonly fields: infer Fields extends Schema.Struct.Fields }
    ? [keyof Fields & Field] extends [never] ? P
    : [keyof Fields] extends [Field] ? never
    : Schema.Struct<Omit<Fields, Field>>
  : P
  : never

/** Returns whether a payload can have a field at its top level. */
const hasField = (payload: Schema.Top | undefined, name: string): boolean => {
  const seen = new Set<SchemaAST.AST>()
  const visit = (ast: SchemaAST.AST): boolean => {
    if (seen.has(ast)) return false
    seen.add(ast)
    if (SchemaAST.isObjects(ast)) return ast.propertySignatures.some((property) => property.name === name)
    if (SchemaAST.isSuspend(ast)) return visit(ast.thunk())
    if (SchemaAST.isUnion(ast)) return ast.types.some(visit)
    // The type parameter of a class is the struct of its fields.
    if (SchemaAST.isDeclaration(ast)) return ast.typeParameters.some(visit)
    return false
  }
  return payload !== undefined && visit(payload.ast)
}

/** Returns a message's public schema, and the function that computes its whole payload from a request. */
export const splitPayload = (
  tag: string,
  schema: Schema.Top | undefined,
  sources: Readonly<Record<string, unknown>>,
  invalid: (problem: string) => TypeError
) => {
  const names = Object.keys(sources).filter((name) => hasField(schema, name))
  if (names.length === 0) return { payload: schema }
  const { fields } = schema as { readonly fields?: Schema.Struct.Fields }
  if (fields === undefined) {
    throw invalid(`fromRequest cannot remove "${names[0]}" from "${tag}". Make its payload a plain struct or a class`)
  }
  const compute = Effect.fnUntraced(function*(name: string, request: Request) {
    const source = sources[name]
    // A service class is both an effect and a function.
    const result = Effect.isEffect(source) ? source : (source as (request: Request) => unknown)(request)
    const value: unknown = Effect.isEffect(result) ? yield* Effect.orDie(result) : result
    if (catchIfPromise(value)) throw invalid(`fromRequest.${name} must return a value or an Effect, not a promise`)
    if (value === undefined && SchemaAST.isOptional(fields[name]!.ast)) return []
    // The client cannot correct this value, so it must not get an `InvalidPayload`. An exception could quote a secret.
    if (!tryOr(() => Schema.is(fields[name] as Schema.Top)(value), false)) {
      throw invalid(`the value of fromRequest.${name} does not match the schema of "${tag}"`)
    }
    return [[name, value] as const]
  })
  const publicFields = Struct.omit(fields, names)
  return {
    payload: Object.keys(publicFields).length === 0 ? undefined : Schema.Struct(publicFields),
    completePayload: (request: Request): Effect.Effect<unknown, never, any> =>
      Effect.map(Effect.forEach(names, (name) => compute(name, request)), (entries) => {
        const clientFields = Struct.omit(request.payload ?? {}, names as Array<never>)
        const computedFields = Object.fromEntries(entries.flat())
        return schema!.make({ ...clientFields, ...computedFields }, { disableChecks: true })
      })
  }
}

/** Throws unless each source is an effect or a function, and belongs to a field of one of the payloads. */
export const validateSources = (
  sources: unknown,
  payloads: ReadonlyArray<Schema.Top | undefined>,
  invalid: (problem: string) => TypeError
): void => {
  if (!Predicate.isObject(sources) || Effect.isEffect(sources)) {
    throw invalid(`fromRequest must be an object such as { user: CurrentUser }, not ${formatArgument(sources)}`)
  }
  for (const [name, source] of Object.entries(sources)) {
    // A misspelled name would leave the real field to the client.
    if (!payloads.some((payload) => hasField(payload, name))) {
      throw invalid(`fromRequest has the key "${name}", but no exposed message has a payload field with that name`)
    }
    if (!Effect.isEffect(source) && !Predicate.isFunction(source)) {
      throw invalid(`fromRequest.${name} must be an effect or a function, not ${formatArgument(source)}`)
    }
  }
}
