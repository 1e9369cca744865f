/**
 * Serializes a schema, so that a tool can validate a JSON value against it without the application's code. The format
 * is Effect's `SchemaRepresentation`, as compressed JSON.
 *
 * `SchemaRepresentation.toRepresentation` is not sufficient: it keeps only the encoded side of a transformation, and
 * its result cannot be stored if the schema has a custom filter. This module keeps the transformations that Effect
 * exports, and omits application code and annotations. An omission can only make the description more permissive.
 */
import * as Equal from "effect/Equal"
import { memoize } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import * as SchemaIssue from "effect/SchemaIssue"
import * as SchemaRepresentation from "effect/SchemaRepresentation"
import * as SchemaTransformation from "effect/SchemaTransformation"
import { crc32, deflateRawSync, inflateRawSync } from "node:zlib"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { isSchemaModuleId } from "../platform/effectInternals.ts"
import * as TransformingSchemas from "./transformingSchemas.ts"

type AnySchema = Schema.Codec<any, any, never, never>
type Representation = SchemaRepresentation.Representation
type Transformation = SchemaTransformation.Transformation<any, any>

/**
 * Traversal limits, needed because a schema can generate new schemas indefinitely. Parts beyond them accept any value.
 */
const MAX_NODES = 10_000
const MAX_REFERENCES = 100

/** Maximum size of a description after decompression. */
const MAX_JSON_BYTES = 16_000_000

const ANY: Representation = { _tag: "Any", checks: [] }

const JSON_STRING = "fromJsonString"

/** The transformations that can be stored, keyed by the name of the Effect schema that uses them. */
const TRANSFORMATIONS = new Map<string, Transformation>([
  [JSON_STRING, SchemaTransformation.fromJsonString()],
  ["passthrough", SchemaTransformation.passthrough()],
  ...Object.entries(TransformingSchemas).map(([name, { ast }]) =>
    [name, ast.encoding![0].transformation as Transformation] as const
  )
])

const TRANSFORMATION_ID = "effect-dgen/Transformation"

/**
 * Further filters for the texts from which values are decoded. A key is the name of a stored transformation, such as
 * "DateFromString", or the id of a declared type whose JSON form is a string, such as "effect/schema/Date".
 */
export type TextFilters = ReadonlyMap<string, SchemaAST.Filter<string>>

/**
 * A _reviver_ rebuilds a filter or a declared type from its stored id. Only `reviveSchema` refers to the revivers, so
 * the bundle of a program that only describes schemas omits them.
 */
const makeRevivers = (filters: TextFilters): ReadonlyArray<SchemaRepresentation.AnyReviver> => [
  SchemaRepresentation.makeReviverDeclaration(
    TRANSFORMATION_ID,
    Schema.Literals([...TRANSFORMATIONS.keys()]),
    ({ payload, typeParameters: [from, to] }) => {
      const filter = filters.get(payload)
      // `to` can be a declared type with a text filter, but it gets the decoded value.
      const into = payload === JSON_STRING || payload === "passthrough" ? to! : Schema.toType(to!)
      return Schema.decodeTo(into, TRANSFORMATIONS.get(payload)!)(filter ? (from as AnySchema).check(filter) : from!)
    }
  ),
  ...Object.values<unknown>(SchemaRepresentation).filter(isReviver).map((reviver) => {
    const filter = filters.get(reviver.id)
    if (filter === undefined) return reviver
    const revive = (input: any) =>
      Schema.decodeTo(Schema.toCodecJson(reviver.revive(input) as AnySchema))(Schema.String.check(filter) as AnySchema)
    return { ...reviver, revive } as SchemaRepresentation.AnyReviver
  })
]

const isReviver = (value: unknown): value is SchemaRepresentation.AnyReviver => Predicate.hasProperty(value, "revive")

/** Effect has a reviver for each of its own filters and declared types. */
const hasReviver = (representation: { readonly id: string } | undefined): boolean =>
  isSchemaModuleId(representation?.id)

/**
 * Returns whether a transformation only parses JSON. It compares representations, because `fromJsonString` returns a
 * new object on each call.
 */
const parsesJson = (transformation: Transformation): boolean => {
  const { ast } = Schema.decodeTo(Schema.Unknown, transformation)(Schema.String)
  const { representation } = SchemaRepresentation.toRepresentation(ast)
  return representation._tag === "String" && representation.content?.mediaType === "application/json" &&
    representation.content.schema !== undefined
}

const transformationName = ({ transformation }: SchemaAST.Link): string | undefined => {
  if (transformation._tag !== "Transformation") return undefined
  for (const [name, candidate] of TRANSFORMATIONS) if (candidate === transformation) return name
  return parsesJson(transformation as Transformation) ? JSON_STRING : undefined
}

/** Returns the decoding steps of a schema in order. Each step decodes from `link.to` to `into`. */
const decodingSteps = (ast: SchemaAST.AST): ReadonlyArray<readonly [link: SchemaAST.Link, into: SchemaAST.AST]> => {
  const stepsByLink = (ast.encoding ?? []).map((link, index, links) => {
    const into = index === 0 ? ast : links[index - 1]!.to
    return [...decodingSteps(link.to), [link, into] as const]
  })
  // The links are in the order of encoding.
  return stepsByLink.toReversed().flat()
}

const encodedNode = (ast: SchemaAST.AST): SchemaAST.AST => decodingSteps(ast)[0]?.[0].to ?? ast

/**
 * Returns whether a schema has middleware, such as `Schema.catchDecoding`, which can accept a value that the inner
 * schema rejects.
 */
const canRecover = (ast: SchemaAST.AST): boolean =>
  decodingSteps(ast).some(([link]) => link.transformation._tag === "Middleware")

const PRIMITIVES: ReadonlySet<string> = new Set(["String", "Number", "BigInt"])

/** The state of one traversal. Suspended schemas are described last, so that the limits truncate the deepest parts. */
interface Traversal {
  readonly suspended: Map<SchemaAST.AST, string>
  nodes: number
}

const represent = (ast: SchemaAST.AST, traversal: Traversal): Representation => {
  const isBeyondLimit = traversal.nodes > MAX_NODES
  traversal.nodes++
  if (isBeyondLimit || canRecover(ast)) return ANY
  let result = representNode(encodedNode(ast), traversal) ?? representJsonForm(encodedNode(ast), traversal)
  for (const [link, into] of decodingSteps(ast)) {
    // Only transformations of primitives are kept. The description of a container may omit parts, so transforming the
    // container could produce a different value than the real schema does.
    const name = PRIMITIVES.has(link.to._tag) ? transformationName(link) : undefined
    if (name === undefined) break
    result = {
      _tag: "Declaration",
      representation: { id: TRANSFORMATION_ID, payload: name },
      typeParameters: [result, representNode(into, traversal) ?? ANY],
      checks: []
    }
  }
  return result
}

/** Represents a custom type (`Schema.declare`) by the schema of its JSON encoding. */
const representJsonForm = (ast: SchemaAST.AST, traversal: Traversal): Representation => {
  const json = Schema.toCodecJson(Schema.make<AnySchema>(ast)).ast.encoding?.at(-1)?.to
  return json === undefined ? ANY : represent(json, traversal)
}

const representChecks = (
  checks: SchemaAST.Checks | undefined,
  traversal: Traversal
): Array<SchemaRepresentation.Check> =>
  (checks ?? []).flatMap((check): Array<SchemaRepresentation.Check> => {
    if (check._tag === "FilterGroup") return representChecks(check.checks, traversal)
    const representation = check.annotations?.representation
    if (representation === undefined || !hasReviver(representation)) return []
    const schemas = (representation.schemas ?? []).map((schema) => represent(SchemaAST.toType(schema), traversal))
    return [{ _tag: "Filter", representation: { ...representation, schemas }, aborted: check.aborted }]
  })

/** Represents one node, ignoring its encoding. Returns `undefined` for a declared type that Effect cannot revive. */
const representNode = (ast: SchemaAST.AST, traversal: Traversal): Representation | undefined => {
  const checks = representChecks(ast.checks, traversal)
  const child = (part: SchemaAST.AST) => represent(part, traversal)
  const member = (part: SchemaAST.AST) => ({ type: child(part), isOptional: SchemaAST.isOptional(encodedNode(part)) })
  switch (ast._tag) {
    case "Declaration": {
      const representation = ast.annotations?.["representation"] as SchemaRepresentation.Declaration["representation"]
      return hasReviver(representation)
        ? { _tag: ast._tag, representation, typeParameters: ast.typeParameters.map(child), checks }
        : undefined
    }
    case "Suspend": {
      const target = ast.thunk()
      const { size } = traversal.suspended
      if (!traversal.suspended.has(target) && size < MAX_REFERENCES) {
        traversal.suspended.set(target, `nested value ${size + 1}`)
      }
      const $ref = traversal.suspended.get(target)
      return $ref === undefined ? ANY : { _tag: ast._tag, thunk: { _tag: "Reference", $ref }, checks: [] }
    }
    case "Objects": {
      const propertySignatures = ast.propertySignatures.map(({ name, type }) => ({
        name,
        isMutable: false,
        ...member(type)
      }))
      const indexSignatures = ast.indexSignatures.map((at) => ({
        parameter: child(at.parameter),
        type: child(at.type)
      }))
      // Drop the filters if a field has a transformation. Filters run on the decoded object, and an omitted
      // transformation may add a property that they require.
      const isTransformed = ast.propertySignatures.some(({ type }) => type.encoding !== undefined)
      return { _tag: ast._tag, propertySignatures, indexSignatures, checks: isTransformed ? [] : checks }
    }
    case "Arrays":
      return { _tag: ast._tag, elements: ast.elements.map(member), rest: ast.rest.map(child), checks }
    case "Union":
      // The `oneOf` mode is dropped, because several members could match once custom filters are omitted.
      return { _tag: ast._tag, types: ast.types.map(child), checks }
    case "TemplateLiteral":
      return { _tag: ast._tag, parts: ast.parts.map(child), checks }
    case "Literal":
      return { _tag: ast._tag, literal: ast.literal, checks }
    case "Enum":
      return { _tag: ast._tag, enums: ast.enums, checks }
    case "UniqueSymbol":
      return { _tag: ast._tag, symbol: ast.symbol, checks }
    default:
      return { _tag: ast._tag, checks }
  }
}

const describeOnce = memoize((schema: AnySchema) => tryOr(() => describe(schema), null))

/** Returns the cached description of a schema, or `undefined` if the schema has no JSON form. */
export const describeSchema = (schema: AnySchema): Uint8Array | undefined => describeOnce(schema) ?? undefined

const describe = (schema: AnySchema): Uint8Array => {
  const traversal: Traversal = { suspended: new Map(), nodes: 0 }
  const representation = represent(schema.ast, traversal)
  const references: Record<string, Representation> = {}
  // `represent` adds entries to the map during this loop.
  for (const [target, name] of traversal.suspended) references[name] = represent(target, traversal)
  return new Uint8Array(deflateRawSync(JSON.stringify(SchemaRepresentation.toJson({ representation, references }))))
}

/**
 * Returns the checksum of a description, which is used to detect that two application versions have different schemas.
 */
export const descriptionChecksum = (description: Uint8Array | undefined): number | undefined =>
  description && crc32(description)

/** Rebuilds a schema. Throws if the description is corrupt or was written by a newer version of Effect. */
export const reviveSchema = (description: Uint8Array, filters: TextFilters = new Map()): AnySchema => {
  const json = inflateRawSync(description, { maxOutputLength: MAX_JSON_BYTES }).toString()
  const document = SchemaRepresentation.fromJson(JSON.parse(json))
  return SchemaRepresentation.fromRepresentation(document, { revivers: makeRevivers(filters) }) as AnySchema
}

/** A validation failure of a value against a description. */
export interface Mismatch {
  readonly path: ReadonlyArray<string | number>
  readonly problem: string
}

const formatIssue = SchemaIssue.makeFormatterStandardSchemaV1()

const decodeJson = (description: Uint8Array, value: unknown, filters?: TextFilters) =>
  Schema.decodeUnknownResult(Schema.toCodecJson(reviveSchema(description, filters)), {
    errors: "all",
    onExcessProperty: "error"
  })(value)

/**
 * Validates a JSON value and returns all mismatches, including excess properties and the texts that `filters` refuse. Returns
 * `undefined` if the description is corrupt or was written by a newer version of Effect.
 */
export const findMismatches = (
  description: Uint8Array,
  value: unknown,
  filters: TextFilters = new Map()
): ReadonlyArray<Mismatch> | undefined =>
  tryOr(() => {
    let refused: SchemaIssue.Issue | undefined
    const noting = (filter: SchemaAST.Filter<string>) =>
      new SchemaAST.Filter<string>((...input) => {
        const issue = filter.run(...input)
        refused ??= issue
        return issue
      }, filter.annotations)
    const decoded = decodeJson(description, value, new Map([...filters].map(([key, filter]) => [key, noting(filter)])))
    if (Result.isFailure(decoded)) return toMismatches(decoded.failure.issue)
    // In a union such as `Date | String`, a later member accepts the refused text. The real schema has no such filter, and may
    // take the earlier member instead.
    const isMisread = refused !== undefined && !Equal.equals(decoded, decodeJson(description, value))
    return isMisread ? toMismatches(refused!) : []
  }, undefined)

const toMismatches = (issue: SchemaIssue.Issue): ReadonlyArray<Mismatch> =>
  formatIssue(issue).issues.map(({ message, path = [] }) => ({ path: path as Mismatch["path"], problem: message }))
