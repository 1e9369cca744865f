/**
 * Lists, maps and structs with a default for reading (`Schema.withDecodingDefaultKey` and its kin). The default is a
 * transformation, but not of what is written: that passes through. So what is below it can be split as without it;
 * reading decodes the whole, default and all.
 *
 * Such a schema is a chain of lists or structs, each passed through to the next. It writes as one of them alone does
 * if all above are its type, and all below are what it encodes to.
 */
import * as SchemaAST from "effect/SchemaAST"

type Container = SchemaAST.Arrays | SchemaAST.Objects | SchemaAST.Declaration

/** Whether a schema is one that `Schema.HashMap` makes. */
export const isHashMap = (ast: SchemaAST.AST): ast is SchemaAST.Declaration =>
  SchemaAST.isDeclaration(ast) &&
  (ast.annotations?.["representation"] as { readonly id?: unknown } | undefined)?.id === "effect/schema/HashMap"

const isContainer = (ast: SchemaAST.AST): ast is Container =>
  SchemaAST.isArrays(ast) || SchemaAST.isObjects(ast) || isHashMap(ast)

/** The list or struct that a schema with a default writes as; the schema itself if it is another. */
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
  const found = chain.findIndex((part, index) =>
    chain.every((other, i) => i === index || allChildrenRelate(other, part, i < index ? isTypeOf : isEncodedOf))
  )
  return found <= 0 ? chain[found] ?? ast : withoutEncoding(chain[found]!, ast.checks)
}

/** A list or struct on its own, without what it is encoded to. */
const withoutEncoding = (ast: Container, checks = ast.checks): Container =>
  SchemaAST.isArrays(ast)
    ? new SchemaAST.Arrays(ast.isMutable, ast.elements, ast.rest, ast.annotations, checks, undefined, ast.context)
    : SchemaAST.isDeclaration(ast)
    ? new SchemaAST.Declaration(ast.typeParameters, ast.run, ast.annotations, checks, undefined, ast.context)
    : new SchemaAST.Objects(
      ast.propertySignatures,
      ast.indexSignatures,
      ast.annotations,
      checks,
      undefined,
      ast.context
    )

/** `Schema.optional` adds `undefined` to what may be read. */
const unwrapOptional = (ast: SchemaAST.AST): SchemaAST.AST =>
  SchemaAST.isUnion(ast) && ast.types.length === 2 && SchemaAST.isUndefined(ast.types[1]!) && ast.encoding === undefined
    ? ast.types[0]!
    : ast

type Children = ReadonlyArray<readonly [PropertyKey | SchemaAST.AST | undefined, SchemaAST.AST]>

const childNodes = (ast: Container): Children =>
  SchemaAST.isArrays(ast)
    ? [...ast.elements.map((part, i) => [i, part] as const), ...ast.rest.map((part) => [undefined, part] as const)]
    : SchemaAST.isDeclaration(ast)
    ? ast.typeParameters.map((part, i) => [i, part] as const)
    : [
      ...ast.propertySignatures.map((field) => [field.name, field.type] as const),
      ...ast.indexSignatures.map((index) => [index.parameter, index.type] as const)
    ]

type Relation = (ast: SchemaAST.AST, other: SchemaAST.AST) => boolean

/** A type that encodes to itself can be another node then. */
const isTypeOf: Relation = (ast, other) => {
  const type = SchemaAST.toType(other)
  return ast === type || ast === SchemaAST.toEncoded(type)
}

const isEncodedOf: Relation = (ast, other) => ast === SchemaAST.toEncoded(other)

/** Whether each part of a list or struct has a relation to that of another. */
const allChildrenRelate = (ast: Container, other: Container, relation: Relation): boolean => {
  const parts = childNodes(ast)
  const others = childNodes(other)
  return ast._tag === other._tag && parts.length === others.length &&
    parts.every(([key, part], i) => key === others[i]![0] && relation(part, others[i]![1]))
}
