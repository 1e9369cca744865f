/**
 * Converts the payloads and exits of workflows, activities and deferreds to the JSON that is stored, and back. A value
 * that is invalid or too large is rejected here, with an error that names it, before it can fail a commit. Each value
 * is stored with a _mask_ that says which parts are redacted, because tools show it without having its schema.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { identity, memoize } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as Workflow from "effect/workflow/Workflow"
import { hash } from "node:crypto"
import { formatThrownMessage, sanitizeThrown, withMessage } from "../../base/diagnostics/formatError.ts"
import { tryOr } from "../../base/diagnostics/formatValue.ts"
import { prefixOf } from "../../base/diagnostics/sanitize.ts"
import { catchIfPromise, requirePlain } from "../../base/diagnostics/unresolved.ts"
import {
  describeRejection,
  formatSchemaDefect,
  isStackOverflow,
  tryPackValue,
  unpackValue
} from "../../base/encoding/codec.ts"
import { TOO_DEEP, UnstorableValue } from "../../base/encoding/codecError.ts"
import { getMask, hasSecret } from "../../base/redaction/deriveMask.ts"
import { type Mask, tuple } from "../../base/redaction/mask.ts"
import { encodeMask } from "../../base/redaction/storedMask.ts"
import { isUnreadableSecretError, UNREADABLE_SECRET } from "../../base/redaction/unreadableSecret.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import { DATA_LIMIT_BYTES } from "../../jobs/definition/model.ts"
import { repeatable } from "../replay/fiberStates.ts"
import { currentStarter } from "../start/startingServer.ts"
import { type Address, ExecutionError, type Masked, type Origin } from "./layout.ts"

export type AnyExit = Exit.Exit<unknown, unknown>

type StoredReason =
  | { readonly _tag: "Fail"; readonly error: unknown }
  | { readonly _tag: "Die"; readonly defect: unknown }
  | { readonly _tag: "Interrupt" }

/** The mask describes the value of a success, or the errors of a failure. */
export type StoredExit =
  | Masked & { readonly _tag: "Success"; readonly value: unknown }
  | Masked & { readonly _tag: "Failure"; readonly cause: ReadonlyArray<StoredReason> }

export interface StoredPayload extends Masked, Origin {
  readonly value: unknown
  readonly salt: string
}

/** Returns the id that `workflow.executionId` computes from an idempotency key, without waiting for a promise. */
export const computeExecutionId = (workflow: string, key: string): string =>
  hash("sha256", `${workflow.length}:${workflow}:${key}`, "hex").slice(0, 32)

/** Returns the idempotency key of a payload. All promises would have the same text, and so share one execution. */
export const keyOf = (workflow: Workflow.Any, payload: unknown): string =>
  `${requirePlain(`the idempotencyKey of the workflow "${workflow._tag}"`, workflow.idempotencyKey(payload))}`

/** Maximum length of an idempotency key that is stored whole, in UTF-16 code units. */
const MAX_KEY_LENGTH = 1_000

/** Returns the part of an idempotency key that is stored. */
export const startOfKey = (key: string): string => prefixOf(key, MAX_KEY_LENGTH).toWellFormed()

/** A long or ill-formed key is stored as its start and the execution's id, so a search for it has one exact match. */
export const toStoredKey = (workflow: string, key: string): string =>
  startOfKey(key) === key ? key : `${startOfKey(key)}…${computeExecutionId(workflow, key)}`

/** The value that is being converted, for error messages. */
export interface Subject {
  readonly address: Address
  readonly name: string
}

const invalid = ({ address, name }: Subject, problem: string) => new ExecutionError(address, `${name} ${problem}`)

const unstorable = (subject: Subject, problem: string) => new UnstorableValue(invalid(subject, problem).message)

const inField = ({ field, problem }: { readonly field: string; readonly problem: string }): string =>
  field === "" ? problem : `${problem} at ${field}`

/** Returns a copy of `json` as a later read returns it. Fails if the store cannot hold it. */
const checkStorable = <A>(subject: Subject, json: A): Effect.Effect<A, Error> => {
  const packed = tryPackValue(json)
  if (Result.isFailure(packed)) {
    const toError = packed.failure.isTooDeep === true ? unstorable : invalid
    return Effect.fail(toError(subject, `cannot be encoded: ${inField(packed.failure)}`))
  }
  const { length } = packed.success
  if (length <= DATA_LIMIT_BYTES) return Effect.succeed(Result.getOrThrow(unpackValue(packed.success)) as A)
  const advice = "Store the data elsewhere and pass a reference"
  return Effect.fail(
    unstorable(subject, `is too large: ${length} bytes, and the limit is ${DATA_LIMIT_BYTES}. ${advice}`)
  )
}

const codecOf = memoize((schema: Schema.Constraint) => {
  const json = Schema.toCodecJson(schema as Schema.Codec<unknown, unknown>)
  return { encoded: Schema.encodeUnknownEffect(json), decoded: Schema.decodeUnknownEffect(json) }
})

const describeCodecFailure = (schema: Schema.Constraint, value: unknown, error: unknown): string => {
  if (isStackOverflow(error)) return TOO_DEEP
  if (isUnreadableSecretError(error)) return UNREADABLE_SECRET
  if (Schema.isSchemaError(error)) return inField(describeRejection(schema as Schema.Top, value, error))
  if (hasSecret(schema as Schema.Top)) return "details are hidden because the schema has redacted fields"
  return formatSchemaDefect(error)
}

/** Receives each stored value that a replay decodes, in a deployment check. */
export type DecodeObserver = (name: string, schema: Schema.Constraint, json: unknown) => void

export const CurrentDecodeObserver = optionalReference<DecodeObserver>("DecodeObserver")

/** The services of the schema are taken from the fiber. The types of Effect's workflow API ensure that it has them. */
const convert =
  (direction: "encoded" | "decoded") =>
  (subject: Subject, schema: Schema.Constraint, value: unknown): Effect.Effect<unknown, Error> =>
    Effect.catchCauseIf(
      Effect.withFiber((fiber) => {
        if (direction === "decoded") fiber.getRef(CurrentDecodeObserver)?.(subject.name, schema, value)
        const converted = codecOf(schema)[direction](value)
        // A schema can await a promise, and every replay must decode the stored values.
        return Exit.isExit(converted) ? converted : repeatable(converted)
      }),
      (cause) => !Cause.hasInterruptsOnly(cause),
      (cause) => {
        const error = Cause.squash(cause)
        const toError = direction === "encoded" && isStackOverflow(error) ? unstorable : invalid
        return Effect.fail(toError(subject, `cannot be ${direction}: ${describeCodecFailure(schema, value, error)}`))
      }
    )

/** Refuses a promise, which a schema such as `Schema.Void` would accept although its work has not ended. */
export const encodeValue: typeof decodeValue = (subject, schema, value) =>
  catchIfPromise(value)
    ? Effect.fail(invalid(subject, "is a promise. Wait for it with Effect.promise, in an activity"))
    : convert("encoded")(subject, schema, value)

export const decodeValue = convert("decoded")

const defectEncoder = ({ includeStack }: { readonly includeStack: boolean }) => {
  const encodeOrThrow = Schema.encodeUnknownSync(Schema.Defect({ includeStack }))
  return (defect: unknown): unknown =>
    tryOr(() => encodeOrThrow(withMessage(defect)), undefined) ?? formatThrownMessage(defect)
}

const encodeWithStack = defectEncoder({ includeStack: true })

const encodeWithoutStack = defectEncoder({ includeStack: false })

export const decodeDefect: (json: unknown) => unknown = Schema.decodeUnknownSync(Schema.Defect())

/** Size above which an encoded defect is shortened, in bytes. One exit can have several. */
const MAX_DEFECT_BYTES = 100_000

/** Keeps only the start of each message and stack of a large encoded defect. */
const shortenDefect = (json: unknown): unknown => {
  const packed = tryPackValue(json)
  if (Result.isSuccess(packed) && packed.success.length <= MAX_DEFECT_BYTES) return json
  return encodeWithStack(sanitizeThrown(tryOr(() => decodeDefect(json), json)))
}

/** Keeps the stacks of a defect and of its causes. */
export const encodeDefect = (defect: unknown): unknown => shortenDefect(encodeWithStack(defect))

/** Converts an exit whose value and errors are already encoded. */
export const toStoredExit = (exit: AnyExit, mapDefect: (defect: unknown) => unknown = identity): StoredExit => {
  if (Exit.isSuccess(exit)) return { _tag: "Success", value: exit.value ?? null }
  const cause = exit.cause.reasons.map((reason): StoredReason => {
    if (reason._tag === "Fail") return { _tag: "Fail", error: reason.error ?? null }
    if (reason._tag === "Die") return { _tag: "Die", defect: mapDefect(reason.defect) ?? null }
    return { _tag: "Interrupt" }
  })
  return { _tag: "Failure", cause }
}

/** Returns an exit whose value and errors are still encoded. */
export const fromStoredExit = (json: unknown, mapDefect: (defect: unknown) => unknown = identity): AnyExit => {
  const stored = json as StoredExit
  if (stored._tag === "Success") return Exit.succeed(stored.value)
  const reasons = stored.cause.map((reason) => {
    if (reason._tag === "Fail") return Cause.makeFailReason(reason.error)
    if (reason._tag === "Die") return Cause.makeDieReason(mapDefect(reason.defect))
    return Cause.makeInterruptReason()
  })
  return Exit.failCause(Cause.fromReasons(reasons))
}

/** Returns the exit for an error of the engine, whose stack would say nothing about the application. */
export const defectExit = (defect: unknown): StoredExit => toStoredExit(Exit.die(defect), encodeWithoutStack)

/** The schemas of a workflow or an activity. */
export interface ExitSchemas {
  readonly successSchema: Schema.Constraint
  readonly errorSchema: Schema.Constraint
}

export const hasDeclaredError = ({ errorSchema }: ExitSchemas, cause: Cause.Cause<unknown>): boolean =>
  cause.reasons.some((reason) => reason._tag === "Fail" && Schema.is(errorSchema as Schema.Top)(reason.error))

const storedMaskOf = memoize((schema: Schema.Constraint) =>
  hasSecret(schema as Schema.Top) && encodeMask(getMask(schema as Schema.Top))
)

/** Adds the redaction mask to an exit. Each exit has its own, because a step's schemas are known only while it runs. */
export const withMask = ({ errorSchema, successSchema }: ExitSchemas, exit: StoredExit): StoredExit => ({
  ...exit,
  mask: storedMaskOf(exit._tag === "Success" ? successSchema : errorSchema)
})

const convertExit = (
  convertValue: typeof encodeValue,
  subject: Subject,
  { errorSchema, successSchema }: ExitSchemas,
  exit: AnyExit
): Effect.Effect<AnyExit, Error> => {
  if (Exit.isSuccess(exit)) return Effect.map(convertValue(subject, successSchema, exit.value), Exit.succeed)
  const convertReason = (reason: Cause.Reason<unknown>): Effect.Effect<Cause.Reason<unknown>, Error> =>
    reason._tag === "Fail"
      ? Effect.map(convertValue(subject, errorSchema, reason.error), Cause.makeFailReason)
      : Effect.succeed(reason)
  return Effect.map(Effect.forEach(exit.cause.reasons, convertReason), (all) => Exit.failCause(Cause.fromReasons(all)))
}

/** Encodes an exit with its schemas, without checking that the store can hold it. */
export const encodeExitValues = Effect.fnUntraced(function*(subject: Subject, schemas: ExitSchemas, exit: AnyExit) {
  const encoded = yield* convertExit(encodeValue, subject, schemas, exit)
  return withMask(schemas, toStoredExit(encoded, encodeDefect))
})

const shortenReason = (reason: StoredReason): StoredReason => {
  if (reason._tag === "Die") return { ...reason, defect: shortenDefect(reason.defect) }
  if (reason._tag === "Interrupt" || !Predicate.hasProperty(reason.error, "cause")) return reason
  return { ...reason, error: { ...reason.error, cause: shortenDefect(reason.error.cause) } }
}

/**
 * Like `checkStorable`, but does not lose the message of a failure that is too large. It shortens the failure's defects
 * and `cause` fields. If that is not enough, or the schema rejects the result, it fails with an error that quotes the
 * original message.
 */
export const fitExit = (subject: Subject, schemas: ExitSchemas, exit: StoredExit): Effect.Effect<StoredExit, Error> =>
  Effect.catch(checkStorable(subject, exit), (rejection) => {
    // An error with redacted parts is not quoted, because its encoded form has them in plain text.
    if (exit._tag === "Success" || hasSecret(schemas.errorSchema as Schema.Top)) return Effect.fail(rejection)
    const message = formatThrownMessage(Cause.squash((fromStoredExit(exit) as Exit.Failure<never, unknown>).cause))
    return checkStorable(subject, { ...exit, cause: exit.cause.map(shortenReason) }).pipe(
      Effect.tap((shortened) => decodeExit(subject, schemas, shortened)),
      // @effect-diagnostics-next-line globalErrorInEffectFailure:off
      Effect.mapError(() => new Error(`${rejection.message}. The error was: ${message}`))
    )
  })

export const encodeExit = (subject: Subject, schemas: ExitSchemas, exit: AnyExit): Effect.Effect<StoredExit, Error> =>
  Effect.flatMap(encodeExitValues(subject, schemas, exit), (stored) => fitExit(subject, schemas, stored))

export const decodeExit = (subject: Subject, schemas: ExitSchemas, json: unknown): Effect.Effect<AnyExit, Error> =>
  convertExit(decodeValue, subject, schemas, fromStoredExit(json, decodeDefect))

/**
 * Returns the masks of a workflow's payload, success and error. They are stored with its job type, so that tools also
 * hide these parts in values that other versions of the code have written.
 */
export const maskOfWorkflow = memoize(({ errorSchema, payloadSchema, successSchema }: Workflow.Any) => (): Mask =>
  tuple(getMask(payloadSchema), getMask(successSchema), getMask(errorSchema))
)

/**
 * Encodes the payload of a start, and adds its idempotency key and the server that starts it, by which tools find the
 * execution. A payload that cannot be stored is a defect.
 */
export const encodePayload = Effect.fnUntraced(function*(
  tenant: { readonly prefix: Uint8Array },
  workflow: Workflow.Any,
  address: Address,
  payload: unknown,
  key = keyOf(workflow, payload)
): Effect.fn.Return<Omit<StoredPayload, "salt">, Error> {
  const mask = storedMaskOf(workflow.payloadSchema)
  const subject = { address, name: "the payload" }
  const value = yield* encodeValue(subject, workflow.payloadSchema, payload)
  const starter = currentStarter(tenant, yield* Effect.context<never>())
  // The key is stored only if it cannot contain a secret, and leads to this id. A random key, for example, does not.
  const hasKey = mask === false && computeExecutionId(address.workflow, key) === address.id
  return {
    ...yield* checkStorable(subject, { value, mask }),
    ...hasKey && { key: toStoredKey(address.workflow, key) },
    ...starter && { starter }
  }
}, Effect.orDie)

/** Replaces an exit that cannot be stored with a defect that says why. */
export const orDefectExit = (exit: Effect.Effect<StoredExit, Error>): Effect.Effect<StoredExit> =>
  Effect.catch(exit, (error) => Effect.succeed(defectExit(error)))

/** Converts the encoded exit of a deferred. */
export const toDeferredExit = (address: Address, name: string, schemas: ExitSchemas, exit: AnyExit) =>
  fitExit({ address, name: `the exit of the deferred "${name}"` }, schemas, withMask(schemas, toStoredExit(exit)))
