/**
 * Values of a schema as bytes: the schema's JSON form as plain MessagePack. The bytes are read back by other processes
 * and later versions of the application, so nothing of this process gets into them; hostile bytes are refused with a problem, never
 * thrown.
 */
import * as Cause from "effect/Cause"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as SchemaAST from "effect/SchemaAST"
import type * as SchemaIssue from "effect/SchemaIssue"
import { formatThrownMessage } from "../diagnostics/formatError.ts"
import { isInstanceOf, tryOr } from "../diagnostics/formatValue.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"
import { CodecError } from "./codecError.ts"
import { encodeMsgpack, decodeMsgpack } from "./msgpack.ts"
import { hasSecret, getMask } from "./redaction.ts"
import { child, type Mask } from "./redactionMask.ts"
import { marksSecret } from "./storedMask.ts"

/** Plain data as MessagePack, or what cannot be kept of it. */
export const tryPackValue = (value: unknown): Result.Result<Uint8Array, CodecProblem> => {
  try {
    return Result.succeed(packValue(value))
  } catch (cause) {
    return Result.fail(thrownToProblem(cause))
  }
}

/** What this library itself made as MessagePack: it can always be kept. */
export const packValue = (value: unknown): Uint8Array => encodeMsgpack(value, [])

/** MessagePack as plain data, or what is wrong with the bytes. */
export const unpackValue = (bytes: Uint8Array): Result.Result<unknown, string> => unpack(bytes, false)

/** The same for what this library keeps for itself: bytes in it are views, and nobody changes them. */
export const unpackZeroCopy = (bytes: Uint8Array): Result.Result<unknown, string> => unpack(bytes, true)

const unpack = (bytes: Uint8Array, zeroCopy: boolean): Result.Result<unknown, string> => {
  try {
    return Result.succeed(decodeMsgpack(bytes, [], zeroCopy))
  } catch (cause) {
    return Result.fail(thrownToProblem(cause).problem)
  }
}

const thrownToProblem = (cause: unknown): CodecProblem =>
  isInstanceOf(cause, CodecError)
    ? { field: cause.field, problem: cause.problem }
    : { field: "", problem: `it threw when it was read: ${formatThrownMessage(cause)}` }

/** Where in a value something is wrong, and what. */
export interface CodecProblem {
  readonly field: string
  readonly problem: string
  /** Whether the schema's own code threw. */
  readonly threw?: boolean
}

/** A schema's codec, compiled once. */
export interface Codec {
  /** To plain data. Never throws. */
  readonly encode: (value: unknown) => Result.Result<unknown, CodecProblem>
  /** From plain data. Never throws. */
  readonly decode: (data: unknown) => Result.Result<unknown, CodecProblem>
}

/** Encodes a value to bytes and decodes them again: `value` is what a reader of the store would get. */
export const roundTrip = (
  codec: Codec,
  input: unknown
): Result.Result<{ readonly bytes: Uint8Array; readonly value: unknown }, CodecProblem> =>
  Result.flatMap(
    Result.flatMap(codec.encode(input), tryPackValue),
    (bytes) => Result.map(codec.decode(decodeMsgpack(bytes, [])), (value) => ({ bytes, value }))
  )

type AnySchema = Schema.Codec<any, any, never, never>

const strictCodecs = new WeakMap<object, Codec>()
const lenientCodecs = new WeakMap<object, Codec>()

/** The codec of a state's schema, compiled once: properties that it does not know are refused, since they would be lost. */
export const getStrictCodec = (schema: AnySchema): Codec => {
  let codec = strictCodecs.get(schema)
  if (codec === undefined) {
    const json = Schema.toCodecJson(schema)
    codec = {
      encode: catchProblems(schema, Schema.encodeUnknownResult(json, { onExcessProperty: "error" })),
      decode: catchProblems(schema, Schema.decodeUnknownResult(json))
    }
    strictCodecs.set(schema, codec)
  }
  return codec
}

/**
 * The codec of what is sent, compiled once: properties that the schema does not know are left out, as Effect does by
 * default. They count only where they tell the members of a union apart.
 */
export const getCodec = (schema: AnySchema): Codec => {
  let codec = lenientCodecs.get(schema)
  if (codec === undefined) {
    const { decode, encode } = getStrictCodec(schema)
    const encodeIgnoringExcess = catchProblems(schema, Schema.encodeUnknownResult(Schema.toCodecJson(schema)))
    codec = {
      encode: hasNoObjectUnions(schema.ast) ? encodeIgnoringExcess : (value) => Result.orElse(encode(value), () => encodeIgnoringExcess(value)),
      decode
    }
    lenientCodecs.set(schema, codec)
  }
  return codec
}

const PRIMITIVE_TAGS: ReadonlySet<string> = new Set([
  "String",
  "Number",
  "BigInt",
  "Boolean",
  "Literal",
  "Null",
  "Undefined",
  "Void"
])

const isPrimitive = (ast: SchemaAST.AST): boolean =>
  ast.encoding === undefined && (ast._tag === "Union" ? ast.types.every(isPrimitive) : PRIMITIVE_TAGS.has(ast._tag))

/** Whether it is plain to see that a schema has no members which properties tell apart: to look for unknown ones costs. */
const hasNoObjectUnions = (ast: SchemaAST.AST): boolean => {
  if (ast.encoding !== undefined) return false
  if (ast._tag === "Arrays") return [...ast.elements, ...ast.rest].every(hasNoObjectUnions)
  if (ast._tag !== "Objects") return isPrimitive(ast)
  return ast.indexSignatures.length === 0 && ast.propertySignatures.every(({ type }) => hasNoObjectUnions(type))
}

/** What was thrown, also where Effect's adapter for schemas has wrapped it. */
export const formatSchemaDefect = (thrown: unknown): string =>
  formatThrownMessage(
    tryOr(() => thrown instanceof Error && Cause.isCause(thrown.cause), false)
      ? Cause.squash((thrown as Error).cause as Cause.Cause<unknown>)
      : thrown
  )

const validators = new WeakMap<object, (value: unknown) => Result.Result<unknown, CodecProblem>>()

/** What tells whether a value is one of a schema, without encoding it. */
export const getValidator = (
  schema: AnySchema
): (value: unknown) => Result.Result<unknown, CodecProblem> => {
  let validate = validators.get(schema)
  if (validate === undefined) {
    validate = catchProblems(schema, Schema.decodeUnknownResult(Schema.toType(schema)))
    validators.set(schema, validate)
  }
  return validate
}

/** Reports failures of a schema as problems. A schema runs application code, which can throw or quote a secret. */
export const catchProblems =
  (schema: AnySchema, run: (value: unknown) => Result.Result<unknown, Schema.SchemaError>) =>
  (value: unknown): Result.Result<unknown, CodecProblem> => {
    try {
      const result = run(value)
      if (Result.isSuccess(result)) return result as Result.Result<unknown, never>
      return Result.fail(
        hasSecret(schema) ? redactedProblem(getMask(schema), result.failure) : schemaErrorToProblem(result.failure)
      )
    } catch (cause) {
      const reason = hasSecret(schema)
        ? "parts of it are redacted, so what was thrown is not shown"
        : formatSchemaDefect(cause)
      return Result.fail({ field: "", problem: `its schema threw: ${reason}`, threw: true })
    }
  }

/** The first issue of an error, without keys that are inside a secret and without text that may quote one. */
const redactedProblem = (root: Mask, error: Schema.SchemaError): CodecProblem => {
  const { issue, path } = firstIssue(error.issue, [])
  const visible: Array<string> = []
  let mask = root
  for (const name of path.map(String)) {
    if (mask.length === 0 || mask.includes("secret")) break
    visible.push(name)
    mask = child(mask, name)
  }
  const isSafe = STRUCTURAL_ISSUES.has(issue._tag) || (mask.length > 0 && !marksSecret(mask))
  return {
    field: sanitizeText(visible.join("."), MAX_PROBLEM_CHARS),
    problem: isSafe ? schemaErrorToProblem(new Schema.SchemaError(issue)).problem : "it is redacted, and does not fit its schema"
  }
}

/** Issues whose text comes from the schema alone. Checks and transformations build their text from the value. */
const STRUCTURAL_ISSUES: ReadonlySet<SchemaIssue.Issue["_tag"]> = new Set([
  "AnyOf",
  "InvalidType",
  "MissingKey",
  "OneOf",
  "UnexpectedKey"
])

const firstIssue = (
  issue: SchemaIssue.Issue,
  path: ReadonlyArray<PropertyKey>
): { readonly issue: SchemaIssue.Issue; readonly path: ReadonlyArray<PropertyKey> } => {
  if (issue._tag === "Pointer") return firstIssue(issue.issue, [...path, ...issue.path])
  if (issue._tag === "Encoding") return firstIssue(issue.issue, path)
  const first = issue._tag === "Composite" || issue._tag === "AnyOf" ? issue.issues[0] : undefined
  return first === undefined ? { issue, path } : firstIssue(first, path)
}

/** Enough of what a schema says, whose checks can have texts of their users. */
const MAX_PROBLEM_CHARS = 1_000

/** What a schema says is wrong. */
export const schemaErrorToProblem = (error: { readonly message: string }): CodecProblem => {
  const pathMatch = /\n\s+at (.*)$/.exec(error.message)
  const path = pathMatch?.[1]?.replace(/^\[|\]$/g, "").replaceAll("][", ".").replaceAll("\"", "")
  return { field: sanitizeText(path ?? "", MAX_PROBLEM_CHARS), problem: sanitizeText(error.message.split("\n")[0]!, MAX_PROBLEM_CHARS) }
}
