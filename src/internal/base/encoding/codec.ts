/**
 * Converts schema values to and from bytes. The format is the schema's JSON form, encoded as standard MessagePack.
 *
 * Other processes and later application versions read these bytes, so they contain nothing specific to this process.
 * Malformed input is returned as a failure and never thrown.
 */
import * as Cause from "effect/Cause"
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as SchemaAST from "effect/SchemaAST"
import type * as SchemaIssue from "effect/SchemaIssue"
import { formatThrownMessage } from "../diagnostics/formatError.ts"
import { isInstanceOf, tryOr } from "../diagnostics/safeInspection.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"
import { sharedValue } from "../platform/acrossCopies.ts"
import { getMask, hasSecret } from "../redaction/deriveMask.ts"
import { child, type Mask } from "../redaction/mask.ts"
import { marksSecret } from "../redaction/storedMask.ts"
import { findUnreadableSecret, isUnreadableSecretError, UNREADABLE_SECRET } from "../redaction/unreadableSecret.ts"
import { CodecError, TOO_DEEP, TooDeep } from "./codecError.ts"
import { type ByteArrays, decodeMsgpack, encodeMsgpack, NO_PATH } from "./msgpack.ts"
import { EXPECTED_JSON, findNonJson } from "./nonJson.ts"

/** Encodes a JSON value as MessagePack. Fails if the value cannot be encoded without loss. */
export const tryPackValue = (value: unknown): Result.Result<Uint8Array, CodecProblem> =>
  Result.try({ try: () => packValue(value), catch: thrownToProblem })

/** Encodes a value that the library built itself, and that is therefore known to be encodable. */
export const packValue = (value: unknown): Uint8Array => encodeMsgpack(value, NO_PATH)

/** Decodes MessagePack to a JSON value. Fails with a description of the problem if the bytes are malformed. */
export const unpackValue = (bytes: Uint8Array): Result.Result<unknown, string> => unpack(bytes, "copies")

/**
 * Decodes like `unpackValue`, but byte arrays in the result may be views of `bytes`. Use it only for internal records
 * that are never modified.
 */
export const unpackZeroCopy = (bytes: Uint8Array): Result.Result<unknown, string> => unpack(bytes, "views")

const unpack = (bytes: Uint8Array, byteArrays: ByteArrays): Result.Result<unknown, string> =>
  Result.try({ try: () => decodeMsgpack(bytes, NO_PATH, byteArrays), catch: (cause) => thrownToProblem(cause).problem })

const thrownToProblem = (cause: unknown): CodecProblem =>
  isInstanceOf(cause, CodecError)
    ? { field: cause.field, problem: cause.problem, ...cause instanceof TooDeep && { isTooDeep: true } }
    : { field: "", problem: `reading the value threw an exception: ${formatThrownMessage(cause)}` }

/** An encoding or decoding failure: the path of the invalid field and a description. */
export interface CodecProblem {
  readonly field: string
  readonly problem: string
  /** Whether application code in the schema threw an exception. */
  readonly threw?: boolean
  /** Whether the value is nested too deeply, so that no version of the application could store it. */
  readonly isTooDeep?: boolean
}

/** The compiled encoder and decoder of a schema. */
export interface Codec {
  /** Encodes a value to its JSON form. Never throws. */
  readonly encode: (value: unknown) => Result.Result<unknown, CodecProblem>
  /** Decodes a value from its JSON form. Never throws. */
  readonly decode: (data: unknown) => Result.Result<unknown, CodecProblem>
}

/**
 * Encodes a value to bytes and decodes them again. The returned `value` is the one that a read from the store would
 * return.
 */
export const roundTrip = (
  codec: Codec,
  input: unknown
): Result.Result<{ readonly bytes: Uint8Array; readonly value: unknown }, CodecProblem> =>
  Result.flatMap(
    Result.flatMap(codec.encode(input), tryPackValue),
    (bytes) => Result.map(codec.decode(decodeMsgpack(bytes, [])), (value) => ({ bytes, value }))
  )

type AnySchema = Schema.Codec<any, any, never, never>

/** Returns the cached codec for a state schema. Encoding rejects excess properties, because they would be lost. */
export const getStrictCodec = memoize((schema: AnySchema): Codec => {
  const json = Schema.toCodecJson(schema)
  return {
    encode: catchProblems(schema, Schema.encodeUnknownResult(json, { onExcessProperty: "error" })),
    decode: catchProblems(schema, Schema.decodeUnknownResult(json))
  }
})

/**
 * Returns the cached codec for a message schema. Encoding drops excess properties, which is Effect's default. For a
 * union, it first tries the strict codec, so that a member that declares all of the value's properties is preferred.
 */
export const getCodec = memoize((schema: AnySchema): Codec => {
  const { decode, encode } = getStrictCodec(schema)
  const encodeIgnoringExcess = catchProblems(schema, Schema.encodeUnknownResult(Schema.toCodecJson(schema)))
  return {
    encode: hasNoObjectUnions(schema.ast)
      ? encodeIgnoringExcess
      : (value) => Result.orElse(encode(value), () => encodeIgnoringExcess(value)),
    decode
  }
})

const PRIMITIVE_TAGS = new Set(["String", "Number", "BigInt", "Boolean", "Literal", "Null", "Undefined", "Void"])

const isPrimitive = (ast: SchemaAST.AST): boolean =>
  ast.encoding === undefined &&
  (ast._tag === "Union" ? ast.types.every(isPrimitive) : PRIMITIVE_TAGS.has(ast._tag))

/**
 * Returns `true` if a schema clearly has no union whose members differ by their properties. Encoding can then skip the
 * expensive check for excess properties.
 */
const hasNoObjectUnions = (ast: SchemaAST.AST): boolean => {
  if (ast.encoding !== undefined) return false
  if (ast._tag === "Arrays") return [...ast.elements, ...ast.rest].every(hasNoObjectUnions)
  if (ast._tag !== "Objects") return isPrimitive(ast)
  return ast.indexSignatures.length === 0 && ast.propertySignatures.every(({ type }) => hasNoObjectUnions(type))
}

/** Formats an exception thrown by a schema, unwrapping it if Effect's schema adapter wrapped it. */
export const formatSchemaDefect = (thrown: unknown): string => {
  const isWrapped = tryOr(() => thrown instanceof Error && Cause.isCause(thrown.cause), false)
  return formatThrownMessage(isWrapped ? Cause.squash((thrown as Error).cause as Cause.Cause<unknown>) : thrown)
}

/** Schemas are recursive, so they overflow the stack before the encoder can measure the depth of a value. */
export const isStackOverflow = (thrown: unknown): boolean =>
  formatSchemaDefect(thrown).includes("Maximum call stack size exceeded")

const tooDeepErrors = sharedValue("tooDeepErrors", () => new WeakSet<object>())

/**
 * Returns `error`, the public error for `problem`. It has no field that says that the value was too deep, so this
 * function remembers that for `isTooDeep`.
 */
export const reportingProblem = <E extends object>(problem: CodecProblem, error: E): E => {
  if (problem.isTooDeep === true) tooDeepErrors.add(error)
  return error
}

/** Returns whether an error reports a value that is too deep, or is a stack overflow that Effect's schema adapter has wrapped. */
export const isTooDeep = (error: unknown): boolean =>
  tooDeepErrors.has(error as object) || (error instanceof Error && Cause.isCause(error.cause) && isStackOverflow(error))

/** Returns a cached function that validates a value against a schema without encoding it. */
export const getValidator = memoize((schema: AnySchema): (value: unknown) => Result.Result<unknown, CodecProblem> =>
  catchProblems(schema, Schema.decodeUnknownResult(Schema.toType(schema)))
)

/**
 * Wraps `run` so that schema failures and exceptions become `CodecProblem`s. A schema runs application code, which can
 * throw an exception or put a secret in its error message. Such messages are hidden if the schema has redacted fields.
 */
export const catchProblems =
  (schema: AnySchema, run: (value: unknown) => Result.Result<unknown, Schema.SchemaError>) =>
  (value: unknown): Result.Result<unknown, CodecProblem> => {
    try {
      const result = run(value)
      if (Result.isSuccess(result)) return result as Result.Result<unknown, never>
      return Result.fail(describeRejection(schema, value, result.failure))
    } catch (cause) {
      if (isStackOverflow(cause)) return Result.fail({ field: "", problem: TOO_DEEP, threw: true, isTooDeep: true })
      if (isUnreadableSecretError(cause)) {
        return Result.fail({ field: findUnreadableSecret(value), problem: UNREADABLE_SECRET, threw: true })
      }
      const reason = hasSecret(schema)
        ? "details are hidden because the schema has redacted fields"
        : formatSchemaDefect(cause)
      return Result.fail({ field: "", problem: `the schema threw an exception: ${reason}`, threw: true })
    }
  }

/** Returns the path and the description of the innermost part of `value` that is not JSON, if that is the error's issue. */
const nonJsonIssue = (value: unknown, error: Schema.SchemaError) => {
  const { issue, path } = firstIssue(error.issue, [])
  const isExpectingJson = issue._tag === "InvalidType" && new Schema.SchemaError(issue).message === EXPECTED_JSON
  const found = isExpectingJson ? findNonJson(value, path) : undefined
  if (found === undefined) return undefined
  const problem = `${EXPECTED_JSON}, got ${found.kind} (convert it, or declare its type in the schema)`
  return { path: found.path, problem: sanitizeText(problem, MAX_PROBLEM_CHARS) }
}

/** Describes the error with which a schema has rejected `value`, and reveals none of its secrets. */
export const describeRejection = (schema: Schema.Top, value: unknown, error: Schema.SchemaError): CodecProblem => {
  if (hasSecret(schema)) return redactedProblem(getMask(schema), error, value)
  const found = nonJsonIssue(value, error)
  return found === undefined
    ? schemaErrorToProblem(error)
    : { field: sanitizeText(found.path.map(String).join("."), MAX_PROBLEM_CHARS), problem: found.problem }
}

/**
 * Returns the first issue of an error, omitting keys inside a secret and any message that may quote a secret. `root` is
 * the schema's mask, which says which parts of a value may be shown. An empty mask allows none.
 */
const redactedProblem = (root: Mask, error: Schema.SchemaError, value: unknown): CodecProblem => {
  const { issue, path } = firstIssue(error.issue, [])
  const nonJson = nonJsonIssue(value, error)
  const visible: Array<string> = []
  let mask = root
  for (const name of (nonJson?.path ?? path).map(String)) {
    if (mask.length === 0 || mask.includes("secret")) break
    visible.push(name)
    mask = child(mask, name)
  }
  const isSafe = STRUCTURAL_ISSUES.has(issue._tag) || (mask.length > 0 && !marksSecret(mask))
  return {
    field: sanitizeText(visible.join("."), MAX_PROBLEM_CHARS),
    problem: isSafe
      ? nonJson?.problem ?? schemaErrorToProblem(new Schema.SchemaError(issue)).problem
      : "the redacted value does not match its schema"
  }
}

/**
 * The kinds of issue whose message depends only on the schema and so cannot reveal a secret. Other issues come from
 * checks and transformations, which can include the value in their messages.
 */
const STRUCTURAL_ISSUES = new Set(["AnyOf", "InvalidType", "MissingKey", "OneOf", "UnexpectedKey"])

const firstIssue = (
  issue: SchemaIssue.Issue,
  path: ReadonlyArray<PropertyKey>
): { readonly issue: SchemaIssue.Issue; readonly path: ReadonlyArray<PropertyKey> } => {
  if (issue._tag === "Pointer") return firstIssue(issue.issue, [...path, ...issue.path])
  if (issue._tag === "Encoding") return firstIssue(issue.issue, path)
  const first = issue._tag === "Composite" || issue._tag === "AnyOf" ? issue.issues[0] : undefined
  return first === undefined ? { issue, path } : firstIssue(first, path)
}

/** Maximum length of a reported path or message. Applications can supply their own messages for checks. */
const MAX_PROBLEM_CHARS = 1_000

/** Extracts the field path and the first line of the message from a schema error. */
export const schemaErrorToProblem = (error: { readonly message: string }): CodecProblem => {
  // The message ends with a path such as `at ["items"][0]`, which becomes `items.0`.
  const pathMatch = /\n\s+at (.*)$/.exec(error.message)
  const path = pathMatch?.[1]?.replace(/^\[|\]$/g, "").replaceAll("][", ".").replaceAll("\"", "")
  return {
    field: sanitizeText(path ?? "", MAX_PROBLEM_CHARS),
    problem: sanitizeText(error.message.split("\n")[0]!, MAX_PROBLEM_CHARS)
  }
}
