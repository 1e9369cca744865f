/**
 * Derives the redaction mask of a schema. The mask describes the schema's JSON form and marks the positions of
 * `Schema.Redacted` values. Secrets are stored in clear text, so all code that displays stored values applies a mask. A
 * mask lists the _alternatives_ that a position can hold, such as the members of a union. `ANY` shows every value,
 * `SECRET` hides it, and `UNKNOWN` describes nothing, which also hides it (`mask.ts`).
 *
 * A transformation (a _link_ in Effect's schema AST) can move a secret anywhere in its output. Its whole output is
 * therefore secret, unless the transformation is known to preserve positions, to rename fields, or to unwrap an
 * `Option`.
 */
import { memoize } from "effect/Function"
import * as Option from "effect/Option"
import * as Predicate from "effect/Predicate"
import * as Redacted from "effect/Redacted"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { declarationId, isSchemaModuleId, OPTION_SCHEMA_ID, REDACTED_SCHEMA_ID } from "../platform/effectInternals.ts"
import { ANY, type Container, isContainer, literal, type Mask, SECRET, union, UNKNOWN } from "./mask.ts"
import { isUnreadableSecretError } from "./unreadableSecret.ts"

/**
 * Maximum number of suspended schemas to visit. A suspended schema can build a new schema on each call, so cycle
 * detection alone does not end a traversal.
 */
const MAX_SUSPENDS = 200

/** Maximum number of suspended schemas that are nested directly, with no struct or array between them. */
const MAX_DIRECT_SUSPENDS = 8

const isRedacted = (ast: SchemaAST.AST): boolean => declarationId(ast) === REDACTED_SCHEMA_ID || declaresRedacted(ast)

/**
 * Returns whether the application declared its own schema for `Redacted`, as in `Schema.declare(Redacted.isRedacted)`.
 */
const declaresRedacted = (ast: SchemaAST.AST): boolean => {
  if (!SchemaAST.isDeclaration(ast) || ast.typeParameters.length > 0 || declarationId(ast) !== undefined) {
    return false
  }
  const accepts = Schema.is(Schema.make(new SchemaAST.Declaration([], ast.run)))
  const acceptsSecret = () => {
    try {
      return accepts(Redacted.make(""))
    } catch (thrown) {
      // A schema of another copy of Effect has tried to read the secret.
      return isUnreadableSecretError(thrown)
    }
  }
  return acceptsSecret() && tryOr(() => !accepts({}), false)
}

/**
 * Returns the link from a declaration to its JSON form, built from the original type parameters. `Schema.toCodecJson`
 * cannot be used for this. It builds the link from the encoded type parameters, in which a `RedactedFromValue` no
 * longer shows as a secret.
 */
const getJsonLink = ({ annotations, typeParameters }: SchemaAST.Declaration): SchemaAST.Link | undefined => {
  const getLink = annotations?.["toCodecJson"] ?? annotations?.["toCodec"]
  return Predicate.isFunction(getLink) ? getLink(typeParameters.map((type) => Schema.make(type))) : undefined
}

/** Returns the direct children of a schema, excluding its transformations. */
const childNodes = (ast: SchemaAST.AST): ReadonlyArray<SchemaAST.AST> => {
  switch (ast._tag) {
    case "Suspend":
      return [ast.thunk()]
    case "Declaration": {
      const link = getJsonLink(ast)
      return link === undefined ? ast.typeParameters : [...ast.typeParameters, link.to]
    }
    case "Objects":
      return [
        ...ast.propertySignatures.map(({ type }) => type),
        ...ast.indexSignatures.flatMap(({ parameter, type }) => [parameter, type])
      ]
    case "Arrays":
      return [...ast.elements, ...ast.rest]
    case "Union":
      return ast.types
    default:
      return []
  }
}

const linkTargets = (links: ReadonlyArray<SchemaAST.Link> = []) => links.map(({ to }) => to)

/** Returns whether a redacted schema is reachable from `roots`. Returns `true` if the search exceeds `MAX_SUSPENDS`. */
const reachesSecret = (roots: ReadonlyArray<SchemaAST.AST>): boolean => {
  const found = new Set(roots)
  let suspends = 0
  for (const ast of found) {
    if (SchemaAST.isSuspend(ast)) suspends++
    if (isRedacted(ast) || suspends > MAX_SUSPENDS) return true
    for (const part of [...childNodes(ast), ...linkTargets(ast.encoding)]) found.add(part)
  }
  return false
}

/** Returns whether values of a schema may contain a secret. */
export const hasSecret = memoize(({ ast }: Schema.Top): boolean => tryOr(() => reachesSecret([ast]), true))

/** Returns the mask of a schema's JSON form. `schema` is undefined for a message or action without a payload. */
export const getMask = (schema: Schema.Top | undefined): Mask => schema === undefined ? UNKNOWN : getAstMask(schema.ast)

const getAstMask = memoize((ast: SchemaAST.AST): Mask => tryOr(() => derive(ast, 0), SECRET))

/** Returns the mask of a schema's data after the transformations in `links` have encoded it. */
const derive = (
  ast: SchemaAST.AST,
  suspends: number,
  links: ReadonlyArray<SchemaAST.Link> = ast.encoding ?? []
): Mask => {
  if (isRedacted(ast)) return SECRET
  const link = links.at(-1)
  if (link === undefined) return deriveUntransformed(ast, suspends)
  const earlier = links.slice(0, -1)
  const output = derive(link.to, suspends)
  const input = () => derive(ast, suspends, earlier)
  if (isPassthrough(link)) return union(input().filter((alternative) => alternative !== "any"), output)
  if (!reachesSecret([...childNodes(ast), ...linkTargets(earlier)])) return output
  if (earlier.length === 0 && unwrapsOption(ast, link)) return output
  return union(...input().map((alternative) => deriveRenamed(alternative, link)), output)
}

const NUMBER: Mask = ["number", ...["NaN", "Infinity", "-Infinity"].map(literal)]

const deriveUntransformed = (ast: SchemaAST.AST, suspends: number): Mask => {
  switch (ast._tag) {
    case "Suspend":
      return suspends < MAX_DIRECT_SUSPENDS ? derive(ast.thunk(), suspends + 1) : SECRET
    case "Union":
      return union(...ast.types.map((type) => derive(type, suspends)))
    case "Declaration":
      return deriveDeclaration(ast, suspends)
    case "Arrays":
      return [arrayContainer(ast)]
    case "Objects":
      return [objectContainer(ast)]
    case "Literal":
      return [toLiteral(ast)]
    case "Enum":
      return ast.enums.map(([, value]) => literal(value))
    case "Number":
      return NUMBER
    case "Boolean":
      return ["boolean"]
    case "String":
    case "TemplateLiteral":
    case "BigInt":
    case "Symbol":
    case "UniqueSymbol":
      return ["string"]
    case "Any":
    case "Unknown":
    case "ObjectKeyword":
      return ANY
    case "Null":
    case "Undefined":
    case "Void":
    case "Never":
      return UNKNOWN
  }
}

const toLiteral = ({ literal: value }: SchemaAST.Literal) => literal(Predicate.isBigInt(value) ? String(value) : value)

/**
 * Derives the mask of a declared type. For classes and Effect's built-in declarations, the JSON form shows where the
 * values of each type parameter are stored. Any other declaration could store them anywhere, so it is entirely secret
 * if a type parameter contains a secret.
 */
const deriveDeclaration = (ast: SchemaAST.Declaration, suspends: number): Mask => {
  const link = getJsonLink(ast)
  const isTransparent = link !== undefined &&
    (isPassthrough(link) || isSchemaModuleId(declarationId(ast)))
  if (!isTransparent && reachesSecret(ast.typeParameters)) return SECRET
  return link === undefined ? ANY : derive(link.to, suspends)
}

const arrayContainer = ({ elements, rest }: SchemaAST.Arrays): Container => ({
  isArray: true,
  discriminants: findDiscriminants(elements.map((type, index) => ({ name: index, type }))),
  entries: new Map(elements.map((type, index) => [String(index), () => getAstMask(type)])),
  // `rest` includes the elements after the variadic one, which have no fixed index.
  rest: () => union(...rest.map(getAstMask))
})

const objectContainer = ({ indexSignatures, propertySignatures }: SchemaAST.Objects): Container => ({
  isArray: false,
  discriminants: findDiscriminants(propertySignatures),
  entries: new Map(propertySignatures.map(({ name, type }) => [String(name), () => getAstMask(type)])),
  rest: () => union(...indexSignatures.map(({ type }) => getAstMask(type)))
})

const findDiscriminants = (
  fields: ReadonlyArray<{ readonly name: PropertyKey; readonly type: SchemaAST.AST }>
): Container["discriminants"] =>
  fields.flatMap(({ name, type }) =>
    SchemaAST.isLiteral(type) && type.encoding === undefined && !SchemaAST.isOptional(type)
      ? [[String(name), toLiteral(type)] as const]
      : []
  )

// --- transformations ---

const getEncoder = ({ transformation }: SchemaAST.Link) =>
  transformation._tag === "Transformation" ? transformation.encode : undefined

const isPassthrough = (link: SchemaAST.Link): boolean => getEncoder(link)?._tag === "Passthrough"

/**
 * Runs a link's encoder on placeholders to find out where it puts them. Returns `undefined` if the encoder is effectful
 * or throws.
 */
const probe = (link: SchemaAST.Link, input: unknown): unknown =>
  tryOr(() => {
    const encoder = getEncoder(link)
    if (encoder?._tag === "Transform") return encoder.transform(input)
    return encoder?._tag === "TransformOptional"
      ? Option.getOrUndefined(encoder.transform(Option.some(input)))
      : undefined
  }, undefined)

/**
 * Returns whether a link unwraps an `Option` and leaves its content unchanged. The link's target must then declare any
 * `Redacted` values itself.
 */
const unwrapsOption = (ast: SchemaAST.AST, link: SchemaAST.Link): boolean => {
  if (declarationId(ast) !== OPTION_SCHEMA_ID) return false
  const [content] = childNodes(ast)
  const placeholder = Symbol()
  return SchemaAST.toType(content!) === content && probe(link, Option.some(placeholder)) === placeholder
}

/**
 * Returns the mask of a struct after a link that only renames fields, such as `Schema.encodeKeys`. Returns `SECRET` for
 * any other link.
 */
const deriveRenamed = (input: Mask[number], link: SchemaAST.Link): Mask => {
  const isStruct = isContainer(input) && !input.isArray && input.rest().length === 0
  if (!isStruct || !SchemaAST.isObjects(link.to)) return SECRET
  const names = new Map<unknown, string>(Array.from(input.entries.keys(), (name) => [Symbol(), name]))
  const output = probe(link, Object.fromEntries(Array.from(names, ([placeholder, name]) => [name, placeholder])))
  if (!Predicate.isObject(output)) return SECRET
  const moves = Object.entries(output).map(([to, placeholder]) => ({ from: names.get(placeholder), to }))
  const isRenaming = moves.length === link.to.propertySignatures.length && moves.every(({ from }) => from !== undefined)
  if (!isRenaming) return SECRET
  return [{
    ...input,
    discriminants: moves.flatMap(({ from, to }) =>
      input.discriminants.filter(([name]) => name === from).map(([, value]) => [to, value] as const)
    ),
    entries: new Map(moves.map(({ from, to }) => [to, input.entries.get(from!)!]))
  }]
}
