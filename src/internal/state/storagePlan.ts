/**
 * What becomes of a schema in the store: which parts get keys of their own, and with which codecs they are written.
 * A plan says how to write; how to read says the store (`read.ts`).
 *
 * 1. A struct or a class whose fields are stored as they are, and a record with string keys, are assigns. An array of
 *    structs with a string `id` is components, and so is a `HashMap` with string keys where an annotation asks for it.
 *    `null` or `undefined` beside one of them is allowed. All else is a term.
 * 2. A struct that is one of many, a record's entry or a list's item, is one key, so a term; unless there is a record
 *    or a list somewhere in it, or an annotation asks for it.
 * 3. A schema with a transformation of the whole (a rename, a conversion) is a term: its parts in the store are not the
 *    parts of its value. A default for reading is none (`defaults.ts`). Checks of the whole are kept: they run whenever a part changed, and on reading.
 * 4. Where a recursive schema comes back to itself, it is a term: keys do not grow with the depth of the data. So is
 *    what lies deeper than `NESTING_LIMIT`, or behind more suspended schemas than `SUSPENDED_LIMIT`.
 */
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import { isInstanceOf } from "../diagnostics/formatValue.ts"
import { type Codec, catchProblems, formatSchemaDefect, getStrictCodec } from "../encoding/codec.ts"
import { type Path, CodecError } from "../encoding/codecError.ts"
import { isHashMap, withoutDefault } from "./defaults.ts"
import { type SchemaShape, getSchemaShape } from "./unknownFields.ts"

/** The annotation that overrides what becomes of a schema. */
export const ANNOTATION = "effect-dgen/StateCodec"

/** What an annotation can ask for. */
export type Override = "term" | "assigns" | "components"

/** Entries inside entries; each makes keys longer. */
const MAX_NESTING = 16

/** Suspended schemas inside each other: types that refer to each other in all ways have too many paths to plan each. */
const MAX_SUSPENDS = 2

/** Kept whole. */
export interface TermPlan {
  readonly kind: "term"
  /** What the schema knows of the value as plain data. */
  readonly shape: SchemaShape
  readonly codec: Codec
  /** Whether it is in no record and no list: there are no more of such terms than the schema names. */
  readonly isSingleton: boolean
  /** Whether it is text, a number or a boolean without a transformation: what is written as it is, is read as it is. */
  readonly isPrimitive: boolean
}

/** How one entry is written: on its own, or, where `plan` is a term, with `codec` as an object of one entry. */
export interface EntryPlan {
  readonly plan: StoragePlan
  readonly codec: Codec
  /** Whether a term is written on its own too: no index checks it, and no transformation can leave its key out. */
  readonly isStandalone: boolean
}

/** A key an entry. */
export interface AssignsPlan {
  readonly kind: "assigns"
  readonly shape: SchemaShape
  /** The fields that the schema names, in its order. */
  readonly fields: ReadonlyMap<string, EntryPlan>
  readonly names: ReadonlyArray<string>
  /** How other keys are written, if there may be any. */
  readonly rest: EntryPlan | undefined
  /** Checks a key that `rest` does not. */
  readonly checkKey: ((key: string, path: Path) => void) | undefined
  /** The entries of a value. Throws `Refused` when the value is not one of this schema. */
  readonly toEntries: (value: unknown, path: Path) => Record<string, unknown>
  /** The value of decoded entries. */
  readonly fromEntries: (entries: Record<string, unknown>, path: Path) => unknown
  readonly alwaysSplit: boolean
}

/** A key an item. */
export interface ComponentsPlan {
  readonly kind: "components"
  readonly shape: SchemaShape
  readonly codec: Codec
  /** Whether the value is a `HashMap`, whose items are pairs of a key and a value. */
  readonly isMap: boolean
  readonly item: StoragePlan
  readonly minLength: number
  readonly check: (value: unknown, path: Path) => void
  readonly alwaysSplit: true
}

/** Assigns or components, or nothing. */
export interface NullablePlan {
  readonly kind: "maybe"
  readonly some: AssignsPlan | ComponentsPlan
  readonly none: TermPlan
}

export type StoragePlan = TermPlan | AssignsPlan | ComponentsPlan | NullablePlan

/** The plan for a value: `null` and `undefined` are terms. */
export const resolvePlan = (plan: StoragePlan, value: unknown): TermPlan | AssignsPlan | ComponentsPlan =>
  plan.kind !== "maybe" ? plan : value === null || value === undefined ? plan.none : plan.some

type PureSchema = Schema.Codec<any, any, never, never>

/** The plan of a schema. Throws an `Error` when an annotation asks for what its schema cannot be. */
export const makeStoragePlan = (schema: PureSchema): StoragePlan =>
  planAst(schema.ast, { inCollection: false, ancestors: [], suspended: 0, path: [] })

interface PlanContext {
  /** Whether the value is one of many (2). */
  readonly inCollection: boolean
  readonly ancestors: ReadonlyArray<SchemaAST.AST>
  readonly suspended: number
  readonly path: ReadonlyArray<string>
}

/** In a path, in place of the name of one of many. */
const WILDCARD = "*"

const toSchema = (ast: SchemaAST.AST): PureSchema => Schema.make(ast)

const childContext = (context: PlanContext, ast: SchemaAST.AST, name: string, inCollection: boolean): PlanContext => ({
  ...context,
  inCollection,
  ancestors: [...context.ancestors, ast],
  path: [...context.path, name]
})

const getOverride = (ast: SchemaAST.AST): Override | undefined => {
  // an annotation that comes behind a check lies on the check
  const onChecks = ast.checks?.map((check) => check.annotations?.[ANNOTATION]).findLast(Boolean)
  return (onChecks ?? ast.annotations?.[ANNOTATION]) as Override | undefined
}

const planAst = (ast: SchemaAST.AST, parent: PlanContext): StoragePlan => {
  let override = getOverride(ast)
  let target = ast
  let suspended = parent.suspended
  while (SchemaAST.isSuspend(target) && target.encoding === undefined && suspended++ < MAX_SUSPENDS) {
    target = target.thunk()
    override ??= getOverride(target)
  }
  target = withoutDefault(target)
  const context = { ...parent, suspended }
  if (override === "term" || SchemaAST.isSuspend(target)) return planTerm(ast, context)
  if (context.ancestors.includes(target) || context.ancestors.length >= MAX_NESTING) return planTerm(ast, context)
  const plan = planAssigns(target, context, override === "assigns") ?? planComponents(target, context) ??
    (override === "components" ? planHashMap(target, context) : undefined) ?? planNullable(target, context)
  const kind = plan === undefined ? "term" : plan.kind === "maybe" ? plan.some.kind : plan.kind
  if (override !== undefined && kind !== override) {
    const location = context.path.length === 0 ? "the state" : `the state at "${context.path.join(".")}"`
    throw new Error(
      override === "assigns"
        ? `StateCodec.assigns: ${location} is neither a struct nor a record with string keys, or it has a transformation`
        : `StateCodec.components: ${location} is not an array of structs with a string "id" or a HashMap with string keys, or it has a transformation`
    )
  }
  if (plan === undefined || context.inCollection && plan.kind === "assigns" && !plan.alwaysSplit) return planTerm(ast, context)
  return plan
}

const planTerm = (ast: SchemaAST.AST, context: PlanContext): TermPlan => {
  const schema = toSchema(ast)
  return {
    kind: "term",
    shape: getSchemaShape(schema),
    codec: lazyCodec(schema),
    isSingleton: !context.path.includes(WILDCARD),
    isPrimitive: isPrimitive(ast)
  }
}

const isPrimitive = (ast: SchemaAST.AST): boolean =>
  ast.encoding === undefined && (SchemaAST.isString(ast) || SchemaAST.isNumber(ast) || SchemaAST.isBoolean(ast))

/** Compiled when it is first used: many never are. */
const lazyCodec = (schema: PureSchema): Codec => {
  let codec: Codec | undefined
  return {
    encode: (value) => (codec ??= getStrictCodec(schema)).encode(value),
    decode: (data) => (codec ??= getStrictCodec(schema)).decode(data)
  }
}

/** Whether a plan holds a record or a list (2). */
const isAlwaysSplit = (plan: StoragePlan): boolean =>
  plan.kind === "maybe" ? plan.some.alwaysSplit : plan.kind === "term" ? false : plan.alwaysSplit

// --- assigns ---

/** The struct of a class: what `Schema.Class` makes, and nothing that converts its fields (3). */
const classStruct = (ast: SchemaAST.AST): SchemaAST.Objects | undefined => {
  if (!SchemaAST.isDeclaration(ast) || ast.encodingChecks !== undefined || ast.typeParameters.length !== 1) return
  const link = ast.encoding?.length === 1 ? ast.encoding[0]! : undefined
  if (link?.transformation._tag !== "Transformation" || link.transformation.encode._tag !== "Passthrough") return
  return isStruct(link.to) ? link.to : undefined
}

const isStruct = (ast: SchemaAST.AST): ast is SchemaAST.Objects =>
  SchemaAST.isObjects(ast) && ast.encoding === undefined && ast.encodingChecks === undefined &&
  ast.propertySignatures.every((field) => typeof field.name === "string") &&
  ast.indexSignatures.every(({ parameter }) => isPlainString(parameter))

/** Whether values are strings that are stored as they are. */
const isPlainString = (ast: SchemaAST.AST): boolean =>
  (SchemaAST.isString(ast) || SchemaAST.isTemplateLiteral(ast)) && ast.encoding === undefined

const planAssigns = (ast: SchemaAST.AST, context: PlanContext, forced: boolean): AssignsPlan | undefined => {
  const struct = isStruct(ast) ? ast : classStruct(ast)
  if (struct === undefined) return undefined
  const indexes = struct.indexSignatures
  const fields = new Map(struct.propertySignatures.map((field): [string, EntryPlan] => {
    const name = field.name as string
    return [name, {
      // what an index says of a named field too is checked where the field is a term
      plan: indexes.length > 0 ? planTerm(field.type, context) : planAst(field.type, childContext(context, ast, name, false)),
      codec: getStrictCodec(toSchema(new SchemaAST.Objects([field], indexes))),
      isStandalone: indexes.length === 0 && isPrimitive(field.type)
    }]
  }))
  const rest = indexes.length === 0 ? undefined : {
    plan: (indexes.length > 1 ? planTerm : planAst)(indexes[0]!.type, childContext(context, ast, WILDCARD, true)),
    codec: getStrictCodec(toSchema(new SchemaAST.Objects([], indexes))),
    isStandalone: false
  }
  return {
    kind: "assigns",
    shape: getSchemaShape(toSchema(ast)),
    fields,
    names: [...fields.keys()],
    rest,
    checkKey: rest === undefined ? undefined : makeKeyCheck(indexes),
    ...(struct === ast ? structConverters(struct) : classConverters(ast as SchemaAST.Declaration, struct)),
    alwaysSplit: forced || rest !== undefined || [...fields.values()].some((field) => isAlwaysSplit(field.plan))
  }
}

const makeKeyCheck = (indexes: ReadonlyArray<SchemaAST.IndexSignature>): AssignsPlan["checkKey"] => {
  if (indexes.every(({ parameter }) => SchemaAST.isString(parameter) && parameter.checks === undefined)) return
  const keys = new SchemaAST.Objects(
    [],
    indexes.map(({ parameter }) => new SchemaAST.IndexSignature(parameter, SchemaAST.unknown))
  )
  const codec = getStrictCodec(toSchema(keys))
  return (key, path) => void encode(codec, { [key]: null }, path)
}

const structConverters = (struct: SchemaAST.Objects): Pick<AssignsPlan, "toEntries" | "fromEntries"> => {
  const check = makeCheck(struct)
  const schema = toSchema(struct)
  return {
    toEntries: (value, path) => {
      if (typeof value !== "object" || value === null || Array.isArray(value)) {
        throw schemaMismatchError(getStrictCodec(schema), value, path)
      }
      check(value, path)
      return value as Record<string, unknown>
    },
    fromEntries: (entries, path) => {
      check(entries, path)
      return entries
    }
  }
}

/** A class is opened and closed with its own schema, the types of its fields left out. */
const classConverters = (ast: SchemaAST.Declaration, struct: SchemaAST.Objects): Pick<AssignsPlan, "toEntries" | "fromEntries"> => {
  const optional = new SchemaAST.Unknown(undefined, undefined, undefined, new SchemaAST.Context(true, false))
  const fields = new SchemaAST.Objects(
    struct.propertySignatures.map((field) =>
      new SchemaAST.PropertySignature(field.name, SchemaAST.isOptional(field.type) ? optional : SchemaAST.unknown)
    ),
    struct.indexSignatures.map((index) => new SchemaAST.IndexSignature(index.parameter, SchemaAST.unknown)),
    undefined,
    struct.checks
  )
  const schema = toSchema(
    new SchemaAST.Declaration(
      ast.typeParameters,
      ast.run,
      ast.annotations,
      ast.checks,
      [new SchemaAST.Link(fields, ast.encoding![0].transformation)],
      undefined,
      undefined,
      ast.encodingRun
    )
  )
  const toEntries = catchProblems(toSchema(ast), Schema.encodeUnknownResult(schema, { onExcessProperty: "error" }))
  const fromEntries = catchProblems(toSchema(ast), Schema.decodeUnknownResult(schema))
  return {
    toEntries: (value, path) => runOrThrow(toEntries, value, path) as Record<string, unknown>,
    fromEntries: (entries, path) => runOrThrow(fromEntries, entries, path)
  }
}

/** Runs checks of a whole on a value whose parts are known to be good. */
const makeCheck = (ast: SchemaAST.AST): (value: unknown, path: Path) => void => {
  if (ast.checks === undefined) return () => {}
  // Only the full schema knows the secrets that a check may quote.
  const check = catchProblems(toSchema(ast), Schema.decodeUnknownResult(toSchema(new SchemaAST.Any(undefined, ast.checks))))
  return (value, path) => void runOrThrow(check, value, path)
}

// --- components ---

/** Whether all values of a schema are structs with a string `id` that is stored as it is. */
const hasId = (ast: SchemaAST.AST, ancestors: ReadonlyArray<SchemaAST.AST>): boolean => {
  if (ancestors.includes(ast) || ancestors.length >= MAX_NESTING) return false
  if (SchemaAST.isSuspend(ast)) return ast.encoding === undefined && hasId(ast.thunk(), [...ancestors, ast])
  if (SchemaAST.isUnion(ast)) {
    return ast.encoding === undefined && ast.types.length > 0 && ast.types.every((type) => hasId(type, [...ancestors, ast]))
  }
  const id = (isStruct(ast) ? ast : classStruct(ast))?.propertySignatures.find((field) => field.name === "id")?.type
  return id !== undefined && isPlainString(id) && !SchemaAST.isOptional(id)
}

const planComponents = (ast: SchemaAST.AST, context: PlanContext): ComponentsPlan | undefined => {
  if (!SchemaAST.isArrays(ast) || ast.encoding !== undefined || ast.encodingChecks !== undefined) return undefined
  const item = ast.rest[0]
  if (item === undefined || ast.rest.length > 1 || !ast.elements.every((element) => element === item)) return undefined
  if (!hasId(item, [])) return undefined
  return makeComponentsPlan(ast, planAst(item, childContext(context, ast, WILDCARD, true)), ast.elements.length)
}

const planHashMap = (ast: SchemaAST.AST, context: PlanContext): ComponentsPlan | undefined => {
  if (!isHashMap(ast) || ast.encoding !== undefined || ast.encodingChecks !== undefined) return undefined
  if (!isPlainString(ast.typeParameters[0]!)) return undefined
  const pair = new SchemaAST.Arrays(false, ast.typeParameters, [])
  return makeComponentsPlan(ast, planTerm(pair, childContext(context, ast, WILDCARD, true)), 0)
}

const makeComponentsPlan = (ast: SchemaAST.AST, item: StoragePlan, minLength: number): ComponentsPlan => {
  const schema = toSchema(ast)
  return {
    kind: "components",
    shape: getSchemaShape(schema),
    codec: lazyCodec(schema),
    isMap: isHashMap(ast),
    item,
    minLength,
    check: makeCheck(ast),
    alwaysSplit: true
  }
}

const planNullable = (ast: SchemaAST.AST, context: PlanContext): NullablePlan | undefined => {
  if (!SchemaAST.isUnion(ast) || ast.encoding !== undefined || ast.encodingChecks !== undefined) return undefined
  const types = ast.types.filter((type) => !SchemaAST.isNull(type) && !SchemaAST.isUndefined(type))
  if (types.length !== 1 || ast.checks !== undefined || ast.types.length === 1) return undefined
  const some = planAst(types[0]!, context)
  return some.kind === "term" || some.kind === "maybe" ? undefined : { kind: "maybe", some, none: planTerm(ast, context) }
}

// --- codecs ---

/** Encodes, or throws `Refused`. */
export const encode = (codec: Codec, value: unknown, path: Path): unknown => runOrThrow(codec.encode, value, path)

/** Decodes, or throws `Refused`. */
export const decode = (codec: Codec, data: unknown, path: Path): unknown => runOrThrow(codec.decode, data, path)

/** A transformation of the user's can throw, and deep data can exhaust the stack: both refuse the value. */
const runOrThrow = (run: Codec["encode"], input: unknown, path: Path): unknown => {
  let result: ReturnType<typeof run>
  try {
    result = run(input)
  } catch (cause) {
    throw new CodecError(path, `its schema threw: ${formatSchemaDefect(cause)}`)
  }
  if (Result.isSuccess(result)) return result.success
  const { field, problem } = result.failure
  throw new CodecError(field === "" ? path : [...path, ...field.split(".")], problem)
}

/** What a schema says of a value that it cannot take. */
export const schemaMismatchError = (codec: Codec, value: unknown, path: Path): CodecError => {
  try {
    encode(codec, value, path)
  } catch (cause) {
    if (isInstanceOf(cause, CodecError)) return cause
  }
  return new CodecError(path, "the value does not fit its schema")
}
