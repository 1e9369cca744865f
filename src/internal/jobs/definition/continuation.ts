/**
 * The types and schemas of continuations: the message that reports the end of a job or a durable action to a server
 * (decision 24). `storage/continuations.ts` sends them.
 */
import type * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import { ElementSchema } from "../../base/encoding/tuple/schema.ts"
import { sharedWeakMap } from "../../base/platform/acrossCopies.ts"
import { isBytes } from "../../base/platform/realms.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"

/** The recipient of a continuation. It contains no tenant prefix, so it stays valid when the tenant is copied. */
export interface ContinuationTarget {
  /** The name of the server's definition. */
  readonly name: string
  /** Whether the definition's servers are run on demand by hosts, which the sender must then notify. */
  readonly hosted: boolean
  readonly tuid: Tuple.Tuple
  readonly tag: string
}

/** Maximum size of a continuation's tag, in bytes. The tag is stored in the job's row. */
export const MAX_TAG_BYTES = 256

export const encodeTarget = ({ hosted, name, tag, tuid }: ContinuationTarget): ReadonlyArray<unknown> => [
  name,
  hosted,
  Tuple.pack(tuid),
  tag
]

/** Returns `undefined` if the value is missing or damaged. */
export const decodeTarget = (value: unknown): ContinuationTarget | undefined => {
  if (!Array.isArray(value)) return undefined
  const [name, hosted, packed, tag] = value as ReadonlyArray<unknown>
  if (typeof name !== "string" || typeof hosted !== "boolean" || typeof tag !== "string") return undefined
  const tuid = isBytes(packed) ? Result.getOrUndefined(Tuple.unpackResult(packed)) : undefined
  const isValid = tuid !== undefined && tuid.length > 0 && Result.isSuccess(Tuple.packResult([name, tuid]))
  return isValid ? { name, hosted, tuid, tag } : undefined
}

export const ContinuationTypeId = "~effect-dgen/Jobs/Continuation"

/** The part of a continuation that depends on the server's definition. */
export interface ContinuationSource {
  /** Validates the tag and the address, and prepares the definition for the message. An invalid argument is a defect. */
  readonly resolve: (tx: Attempt) => Effect.Effect<ContinuationTarget>
  /** Returns the reason why the message's schema rejects an encoded payload, if it does. */
  readonly validate: (payload: unknown) => string | undefined
}

/**
 * A cast to one server that accepts `Payload`, for the `onEnd` option of a job or a workflow. Create it with the
 * `continuation` method of the server's definition.
 *
 * @since 0.1.0
 * @category models
 */
export interface Continuation<in Payload> {
  readonly [ContinuationTypeId]: { readonly accepts?: (payload: Payload) => void }
}

/** Wraps a source in the opaque public type. */
export const fromSource = (source: ContinuationSource): Continuation<unknown> => ({
  [ContinuationTypeId]: source as object
})

/** Returns `undefined` if the value is not a continuation. */
export const getContinuationSource = (value: unknown): ContinuationSource | undefined =>
  Predicate.hasProperty(value, ContinuationTypeId) ? value[ContinuationTypeId] as ContinuationSource : undefined

/**
 * The end of a job with data of type `A`. `data` is the data with which the job has ended, and `error` describes its last failure.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobEnd<out A> {
  readonly id: Tuple.Element
  readonly outcome:
    | { readonly _tag: "Finished"; readonly data: A }
    | { readonly _tag: "Dead"; readonly error: string }
    | { readonly _tag: "Cancelled"; readonly data: A }
    | { readonly _tag: "Removed" }
}

/**
 * The end of a durable action whose handler returns `A`. `id` is the id in the handler's context.
 *
 * @since 0.1.0
 * @category models
 */
export interface ActionEnd<out A> {
  readonly id: string
  readonly outcome:
    | { readonly _tag: "Succeeded"; readonly value: A }
    | { readonly _tag: "Dead"; readonly error: string }
}

type PureSchema = Schema.Codec<any, any, never, never>

const Dead = Schema.TaggedStruct("Dead", { error: Schema.String })

const requireSchema = (operation: string, schema: PureSchema): PureSchema => {
  if (Schema.isSchema(schema)) return schema
  throw new TypeError(`${operation}: the argument must be a schema`)
}

/** For the payload schema of each continuation, the schema of the data or the value that it reports. */
const reportedSchemas = sharedWeakMap<object, PureSchema>("reportedSchemas")

const jobDataSchemas = sharedWeakMap<object, true>("jobDataSchemas")

/** Remembers that a job type has this schema for its data. */
export const registerDataSchema = (data: PureSchema): void => {
  jobDataSchemas.set(data, true)
}

/**
 * Returns whether a payload schema is that of a continuation, and may omit fields on purpose. A continuation has all of
 * the job's data, of which a server may declare only what it reads. A job type's own schema omits nothing.
 */
export const mayOmitFields = (payload: object): boolean => {
  const reported = reportedSchemas.get(payload)
  return reported !== undefined && !jobDataSchemas.has(reported)
}

const reporting = <S extends object>(reported: PureSchema, payload: S): S => {
  reportedSchemas.set(payload, reported)
  return payload
}

export const jobEndSchema = (data: PureSchema): Schema.Codec<JobEnd<any>, unknown> =>
  reporting(
    data,
    Schema.Struct({
      id: ElementSchema,
      outcome: Schema.Union([
        Schema.TaggedStruct("Finished", { data: requireSchema("Jobs.Ended", data) }),
        Dead,
        // An older release knows no cancel, and would reject another tag. It ignores the data, and reads a removal.
        Schema.Struct({ _tag: Schema.Literal("Removed").transform("Cancelled"), data }),
        Schema.TaggedStruct("Removed", {})
      ])
    })
  )

export const actionEndSchema = (success: PureSchema): Schema.Codec<ActionEnd<any>, unknown> =>
  reporting(
    success,
    Schema.Struct({
      id: Schema.String,
      outcome: Schema.Union([
        Schema.TaggedStruct("Succeeded", { value: requireSchema("DgenServer.ActionEnded", success) }),
        Dead
      ])
    })
  )
