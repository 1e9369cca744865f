/**
 * Removes the fields of a decoded payload that have their default value, before the payload is hashed to recognize
 * repeated work. Otherwise a deploy that adds a field with a default would change the hash, and a message that is sent
 * again after the deploy would not match its first copy.
 */
import { memoize } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as SchemaAST from "effect/SchemaAST"
import { declarationId, OPTION_SCHEMA_ID } from "../platform/effectInternals.ts"
import { Container, isSameDecoded, toContainer } from "./canonical.ts"
import { getStrictCodec } from "./codec.ts"

/** Fields below this depth keep their defaults. Each level can read everything below it, so depth multiplies the cost. */
const MAX_DEPTH = 16

type Pair = readonly [key: unknown, value: unknown]

const schemaOf = memoize((ast: SchemaAST.AST) => Schema.make<Schema.Codec<unknown, unknown>>(ast))

const guardOf = memoize((ast: SchemaAST.AST) => Schema.is(schemaOf(ast)))

/** Returns the result of decoding a field that is absent. */
const defaultOf = memoize((field: SchemaAST.AST) => {
  const decoded = getStrictCodec(Schema.Struct({ value: schemaOf(field) })).decode({})
  return Result.map(decoded, (struct) => (struct as { readonly value?: unknown }).value)
})

const isDefault = (field: SchemaAST.AST, value: unknown): boolean => {
  const fallback = defaultOf(field)
  return Result.isSuccess(fallback) && isSameDecoded(schemaOf(field), fallback.success, value)
}

const fieldsOf = memoize((ast: SchemaAST.Objects) =>
  new Map<unknown, SchemaAST.AST>(ast.propertySignatures.map(({ name, type }) => [name, type]))
)

/** `Schema.OptionFromNullOr` and its relatives keep the defaults of their value only in the schema that they decode from. */
const parametersOf = (ast: SchemaAST.Declaration): ReadonlyArray<SchemaAST.AST> =>
  ast.encoding !== undefined && declarationId(ast) === OPTION_SCHEMA_ID ? [ast.encoding[0].to] : ast.typeParameters

/** Returns `false` if no field within a schema can be left out. It does not look into declared and suspended schemas. */
const mayHaveDefaults = memoize((ast: SchemaAST.AST): boolean => {
  switch (ast._tag) {
    case "Objects":
      return ast.propertySignatures.some(({ type }) => Result.isSuccess(defaultOf(type)) || mayHaveDefaults(type)) ||
        ast.indexSignatures.some(({ type }) => mayHaveDefaults(type))
    case "Arrays":
      return [...ast.elements, ...ast.rest].some(mayHaveDefaults)
    case "Union":
      return ast.types.some(mayHaveDefaults)
    default:
      return ast._tag === "Declaration" || ast._tag === "Suspend"
  }
})

/** Where a value lies in the payload. `alternatives` are the members of the unions to which its schema belongs. */
interface Place {
  readonly depth: number
  readonly alternatives: ReadonlyArray<SchemaAST.AST>
}

const visit = (ast: SchemaAST.AST | undefined, value: unknown, place: Place): unknown => {
  if (ast === undefined || !Predicate.isObjectKeyword(value) || place.depth > MAX_DEPTH) return value
  if (!mayHaveDefaults(ast)) return value
  if (ast._tag === "Suspend") return visit(ast.thunk(), value, place)
  if (ast._tag === "Union") {
    const member = ast.types.find((type) => guardOf(type)(value))
    return visit(member, value, { ...place, alternatives: [...place.alternatives, ...ast.types] })
  }
  const container = toContainer(value)
  return container ? new Container(container.type, toMembers(ast, container, place), container.order) : value
}

const below = ({ depth }: Place): Place => ({ depth: depth + 1, alternatives: [] })

const toMembers = (ast: SchemaAST.AST, container: Container, place: Place): ReadonlyArray<unknown> => {
  const { type } = container
  const members = [...container.members]
  const inner = below(place)
  if (ast._tag === "Objects" && type === "Object") return toFields(ast, members as Array<Pair>, place)
  if (ast._tag === "Arrays" && ast.rest.length <= 1) {
    return members.map((member, index) => visit(ast.elements[index] ?? ast.rest[0], member, inner))
  }
  if (ast._tag !== "Declaration") return members
  const [first, second] = parametersOf(ast)
  if (type.startsWith("Class") && first?._tag === "Objects") return toFields(first, members as Array<Pair>, place)
  if (type === "Map" || type === "HashMap") {
    return (members as Array<Pair>).map(([key, value]) => [visit(first, key, inner), visit(second, value, inner)])
  }
  return members.map((member) => visit(type === "ResultFailure" ? second : first, member, inner))
}

const toFields = (ast: SchemaAST.Objects, pairs: ReadonlyArray<Pair>, place: Place) =>
  pairs.flatMap(([name, value]): Array<Pair> => {
    const field = fieldsOf(ast).get(name)
    if (field === undefined) return [[name, visit(ast.indexSignatures[0]?.type, value, below(place))]]
    // A field that has different defaults in a union, such as a tag, may be all that tells its members apart.
    const hasOtherDefault = (member: SchemaAST.AST) => {
      const other = member._tag === "Objects" ? fieldsOf(member).get(name) : undefined
      return other !== undefined && Result.isSuccess(defaultOf(other)) && !isDefault(other, value)
    }
    const isOmitted = isDefault(field, value) && !place.alternatives.some(hasOtherDefault)
    return isOmitted ? [] : [[name, visit(field, value, below(place))]]
  })

/** Returns a value for `toCanonicalString`, without the fields that have their default. */
export const omitDefaults = (ast: SchemaAST.AST, value: unknown): unknown =>
  visit(ast, value, { depth: 0, alternatives: [] })
