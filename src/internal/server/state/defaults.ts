/**
 * Removes the decoding default (`Schema.withDecodingDefaultKey` and its variants) from the schema of a list, map or
 * struct, so that the value can be split across several keys. A schema with a transformation is stored as one value, so
 * giving a list the default `[]` would otherwise make every change rewrite the whole list. The default is a
 * transformation, but its encoder is a passthrough, so it can be ignored for writing. Reads decode the whole state and
 * apply the default then.
 *
 * Effect represents the default as a chain of schemas, from the decoded to the encoded side, such as
 * `[list, toEncoded(list)]`. This file finds the application's own `list` in that chain: the schemas before it must be
 * its decoded form, and those after it its encoded form. Only then does `list` alone encode as the whole chain does.
 */
import * as SchemaAST from "effect/SchemaAST"
import { declarationId, HASH_MAP_SCHEMA_ID } from "../../base/platform/effectInternals.ts"

/** The schema of a list, a struct or record, or a `HashMap`. */
type Container = SchemaAST.Arrays | SchemaAST.Objects | SchemaAST.Declaration

/** Returns whether a schema was created by `Schema.HashMap`. */
export const isHashMap = (ast: SchemaAST.AST): ast is SchemaAST.Declaration => declarationId(ast) === HASH_MAP_SCHEMA_ID

const isContainer = (ast: SchemaAST.AST): ast is Container =>
  SchemaAST.isArrays(ast) || SchemaAST.isObjects(ast) || isHashMap(ast)

/**
 * Removes the decoding default from a container schema. The result encodes values in the same way. Any other schema is
 * returned unchanged.
 */
export const withoutDefault = (ast: SchemaAST.AST): SchemaAST.AST => {
  if (!isContainer(ast) || ast.encoding === undefined) return ast
  const chain = [withoutEncoding(ast)]
  for (const { to, transformation } of ast.encoding) {
    const next = unwrapOptional(to)
    if (transformation._tag !== "Transformation" || transformation.encode._tag !== "Passthrough") return ast
    if (!isContainer(next) || next.encoding !== undefined || next.encodingChecks !== undefined) return ast
    if (next.checks?.some((check) => !ast.checks?.includes(check))) return ast
    chain.push(next)
  }
  const originalIndex = chain.findIndex((part, index) =>
    chain.every((other, i) => i === index || allChildrenRelate(other, part, i < index ? isTypeOf : isEncodedOf))
  )
  if (originalIndex === -1) return ast
  return originalIndex === 0 ? chain[0]! : withoutEncoding(chain[originalIndex]!, ast.checks)
}

/** Returns a copy of a container without its encoding links. */
const withoutEncoding = (ast: Container, checks = ast.checks): Container => {
  const { annotations, context } = ast
  if (SchemaAST.isArrays(ast)) {
    return new SchemaAST.Arrays(ast.isMutable, ast.elements, ast.rest, annotations, checks, undefined, context)
  }
  if (SchemaAST.isDeclaration(ast)) {
    return new SchemaAST.Declaration(ast.typeParameters, ast.run, annotations, checks, undefined, context)
  }
  return new SchemaAST.Objects(ast.propertySignatures, ast.indexSignatures, annotations, checks, undefined, context)
}

/** Removes the `undefined` member that `Schema.optional` adds. */
const unwrapOptional = (ast: SchemaAST.AST): SchemaAST.AST => {
  if (!SchemaAST.isUnion(ast) || ast.encoding !== undefined) return ast
  const isOptional = ast.types.length === 2 && SchemaAST.isUndefined(ast.types[1]!)
  return isOptional ? ast.types[0]! : ast
}

type Children = ReadonlyArray<readonly [PropertyKey | SchemaAST.AST | undefined, SchemaAST.AST]>

const childNodes = (ast: Container): Children => {
  if (SchemaAST.isArrays(ast)) {
    return [...ast.elements.map((part, i) => [i, part] as const), ...ast.rest.map((part) => [undefined, part] as const)]
  }
  if (SchemaAST.isDeclaration(ast)) return ast.typeParameters.map((part, i) => [i, part] as const)
  return [
    ...ast.propertySignatures.map((field) => [field.name, field.type] as const),
    ...ast.indexSignatures.map((index) => [index.parameter, index.type] as const)
  ]
}

type Relation = (ast: SchemaAST.AST, other: SchemaAST.AST) => boolean

/**
 * Tests whether `ast` is the decoded type of `other`, as returned by `toType`. The `toEncoded` form of that type also
 * counts, because it can be a different node for an equivalent type.
 */
const isTypeOf: Relation = (ast, other) => {
  const type = SchemaAST.toType(other)
  return ast === type || ast === SchemaAST.toEncoded(type)
}

const isEncodedOf: Relation = (ast, other) => ast === SchemaAST.toEncoded(other)

/** Returns whether two containers have the same keys and `relation` holds for each pair of children. */
const allChildrenRelate = (ast: Container, other: Container, relation: Relation): boolean => {
  const parts = childNodes(ast)
  const others = childNodes(other)
  return ast._tag === other._tag && parts.length === others.length &&
    parts.every(([key, part], i) => key === others[i]![0] && relation(part, others[i]![1]))
}
