/**
 * Converts between the tuids of application code and the tuples in keys. Only the code that receives a tuid
 * from the application, or gives it one, uses this module. Everything else works with the stored form.
 *
 * A tuple decodes only if the result encodes to the same tuple, because a decoded tuid must address the server that it
 * came from. A value encodes only if the result decodes, so a process cannot create a server that it cannot run.
 */
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import * as Tuple from "../../../../Tuple.ts"
import { formatTuid } from "../../../base/diagnostics/formatTuid.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { catchProblems, type CodecProblem } from "../../../base/encoding/codec.ts"
import { declarationId, isEffectId, UINT8_ARRAY_SCHEMA_ID } from "../../../base/platform/effectInternals.ts"
import { hasSecret } from "../../../base/redaction/deriveMask.ts"
import { InvalidTuid } from "../../definition/errors/errors.ts"
import type { AnyCodec, Definition } from "../../definition/model/model.ts"

type Addressing = Pick<Definition, "name" | "hosted" | "tuid">

/** Maximum size of a packed tuid, in bytes. The rest of a key is reserved for the names of state entries. */
const MAX_TUID_BYTES = 9_000

/** Maximum size of a hosted server's packed tuid, in bytes. It is lower because the tuid is also part of index keys. */
const MAX_HOSTED_TUID_BYTES = 2_000

/** Returns a description of the problem if `tuid` is not a valid stored tuid, otherwise `undefined`. */
export const validateTuid = (tuid: unknown, limit = MAX_TUID_BYTES): string | undefined => {
  if (!Array.isArray(tuid) || tuid.length === 0) {
    return "a tuid must be an array of one or more tuple elements, such as [\"cart\", 7]"
  }
  const packed = Tuple.packResult(tuid)
  if (Result.isFailure(packed)) return packed.failure.message
  const bytes = packed.success.length
  return bytes > limit ? `the packed tuid has ${bytes} bytes, and the limit is ${limit}` : undefined
}

export const isHostedTuid = (tuid: unknown): boolean => validateTuid(tuid, MAX_HOSTED_TUID_BYTES) === undefined

const alternatives = (ast: SchemaAST.AST | undefined): ReadonlyArray<SchemaAST.AST> => {
  if (ast === undefined) return []
  return ast._tag === "Union" ? ast.types.flatMap(alternatives) : [ast]
}

/** A key does not tell a small bigint from the equal number, and unpacks as the number. */
const restoreBigInts = (ast: SchemaAST.AST | undefined, element: Tuple.Element): Tuple.Element => {
  for (const type of alternatives(ast)) {
    if (type._tag === "Arrays" && Array.isArray(element)) {
      return element.map((inner, index) => restoreBigInts(type.elements[index] ?? type.rest[0], inner))
    }
    const isBigInt = type._tag === "BigInt" || (type._tag === "Literal" && typeof type.literal === "bigint")
    if (isBigInt && Number.isInteger(element)) return BigInt(element as number)
  }
  return element
}

const describe = ({ field, problem }: CodecProblem): string => field === "" ? problem : `at index ${field}: ${problem}`

const getTuidCodec = memoize((schema: AnyCodec) => {
  const encoded = SchemaAST.toEncoded(schema.ast)
  const encode = catchProblems(schema, Schema.encodeUnknownResult(schema))
  const decode = catchProblems(schema, Schema.decodeUnknownResult(schema))
  const isSame = (stored: Tuple.Tuple, again: unknown) =>
    validateTuid(again) === undefined && Tuple.compare(stored, again as Tuple.Tuple) === 0
  return {
    encode: (value: unknown) => Result.mapError(encode(value), describe),
    decode: (stored: Tuple.Tuple): Result.Result<unknown, string> =>
      Result.filterOrFail(
        Result.mapError(decode(restoreBigInts(encoded, Tuple.unpack(Tuple.pack(stored)))), describe),
        (value) => isSame(stored, Result.getOrUndefined(encode(value))),
        () => `the schema decodes ${formatTuid(stored)} to a value that encodes to another tuple`
      )
  }
})

const encodeWith = (schema: AnyCodec | undefined, value: unknown, maxBytes = MAX_TUID_BYTES) => {
  const codec = schema && getTuidCodec(schema)
  return Result.flatMap(codec?.encode(value) ?? Result.succeed(value), (stored): Result.Result<Tuple.Tuple, string> => {
    const problem = validateTuid(stored, maxBytes) ?? (codec && failureOf(codec.decode(stored as Tuple.Tuple)))
    return problem === undefined ? Result.succeed(stored as Tuple.Tuple) : Result.fail(problem)
  })
}

const failureOf = (result: Result.Result<unknown, string>) => Result.isFailure(result) ? result.failure : undefined

/** Validates a tuid of the application, and returns its stored form. */
export const encodeTuid = (
  { hosted, name, tuid }: Addressing,
  value: unknown
): Result.Result<Tuple.Tuple, InvalidTuid> => {
  const maxBytes = hosted ? MAX_HOSTED_TUID_BYTES : MAX_TUID_BYTES
  return Result.mapError(encodeWith(tuid, value, maxBytes), (problem) => new InvalidTuid({ server: name, problem }))
}

/** Like `encodeTuid`, for the first elements of a tuid. Fails with a description of the problem. */
export const encodePrefix = (schema: AnyCodec | undefined, prefix: unknown): Result.Result<Tuple.Tuple, string> => {
  if (schema === undefined || !Array.isArray(prefix)) return encodeWith(undefined, prefix)
  const { elements, rest } = schema.ast as SchemaAST.Arrays
  const types = prefix.flatMap((_, index) => elements[index] ?? rest[0] ?? [])
  return encodeWith(Schema.Tuple(types.map((ast) => Schema.make<AnyCodec>(ast))), prefix)
}

/** Returns the tuid that the application sees for a stored one. Fails with a description of the problem. */
export const decodeTuid = ({ tuid }: Pick<Definition, "tuid">, stored: Tuple.Tuple): Result.Result<unknown, string> =>
  tuid === undefined ? Result.succeed(stored) : Result.mapError(
    getTuidCodec(tuid).decode(stored),
    (problem) => `the tuid ${formatTuid(stored)} does not match the tuid schema: ${problem}`
  )

/**
 * Returns why a stored tuid does not decode, if it does not. The text omits the tuid, so that servers with the same
 * problem can be grouped by it.
 */
export const tuidMismatch = ({ tuid }: Pick<Definition, "tuid">, stored: Tuple.Tuple): string | undefined =>
  tuid && Result.match(getTuidCodec(tuid).decode(stored), {
    onSuccess: () => undefined,
    onFailure: (problem) => `the tuid does not match the tuid schema: ${problem}`
  })

/** Effect's own declarations, such as `Schema.Date`, have an id. Only one of them describes a tuple element. */
const isOtherBuiltIn = (ast: SchemaAST.AST): boolean => {
  const id = declarationId(ast)
  return isEffectId(id) && id !== UINT8_ARRAY_SCHEMA_ID
}

/** Returns whether an encoded schema has values that are certainly not tuple elements. */
const isUnpackable = (ast: SchemaAST.AST): boolean =>
  alternatives(ast).some((type) =>
    type._tag === "Arrays"
      ? [...type.elements, ...type.rest].some(isUnpackable)
      : ["Objects", "Symbol", "UniqueSymbol", "Undefined", "Void"].includes(type._tag) || isOtherBuiltIn(type)
  )

const isPlainTuple = (ast: SchemaAST.AST): boolean => {
  if (ast._tag !== "Arrays" || ast.encoding !== undefined) return false
  return ast.elements.length > 0 && ast.rest.length <= 1
}

/** Throws a `TypeError` if the `tuid` option of a definition is invalid. */
export const checkTuidSchema = ({ name, tuid }: Definition): void => {
  if (tuid === undefined) return
  const invalid = (problem: string) => new TypeError(`${name}: tuid ${problem}`)
  if (!Schema.isSchema(tuid) || !isPlainTuple(tuid.ast)) {
    throw invalid(
      `must be a Schema.Tuple of one or more elements, such as Schema.Tuple([Schema.String]), not ${
        formatArgument(tuid)
      }`
    )
  }
  if (hasSecret(tuid)) {
    throw invalid("must have no redacted element, because logs and tools show tuids. Use an id that is not secret")
  }
  if (isUnpackable(SchemaAST.toEncoded(tuid.ast))) {
    throw invalid(
      "must encode each element as a string, number, bigint, boolean, null, Uint8Array or an array of those"
    )
  }
}
