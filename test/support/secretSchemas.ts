/** Generates schemas with planted secrets, each with a value. Secrets contain `SECRET`; other strings are unique. */
import { Chunk, Exit, HashMap, HashSet, Option, Redacted, Result, Schema, SchemaGetter } from "effect"
import { SeededRandom } from "../../src/internal/backend/memory/simulation/random.ts"

export const SECRET = "hunter2"

type AnySchema = Schema.Codec<any, any>

export interface Sample {
  readonly schema: AnySchema
  readonly value: unknown
  /** Strings in the value that are not secret, and that a tool must show. */
  readonly visible: ReadonlyArray<string>
}

interface Source {
  /** Generates another sample, one level deeper. */
  readonly next: () => Sample
  readonly unique: (prefix: string) => string
}

const hidden = (schema: AnySchema, value: unknown): Sample => ({ schema, value, visible: [] })

const wrap =
  (schema: (inner: AnySchema) => AnySchema, value: (inner: any) => unknown) => ({ next }: Source): Sample => {
    const inner = next()
    return { schema: schema(inner.schema), value: value(inner.value), visible: inner.visible }
  }

const pair =
  (
    schema: (a: AnySchema, b: AnySchema, source: Source) => AnySchema,
    value: (a: any, b: any, schema: any) => unknown
  ) =>
  (source: Source): Sample => {
    const [a, b] = [source.next(), source.next()]
    const combined = schema(a.schema, b.schema, source)
    return { schema: combined, value: value(a.value, b.value, combined), visible: [...a.visible, ...b.visible] }
  }

/** Marks a schema that may move a secret to any position, so that none of its strings must stay visible. */
const opaque = (make: (source: Source) => Sample) => (source: Source): Sample => ({ ...make(source), visible: [] })

const LEAVES: ReadonlyArray<(source: Source) => Sample> = [
  ({ unique }) => {
    const value = unique("visible")
    return { schema: Schema.String, value, visible: [value] }
  },
  ({ unique }) => hidden(Schema.Redacted(Schema.String), Redacted.make(unique(SECRET))),
  ({ unique }) => hidden(Schema.RedactedFromValue(Schema.String), Redacted.make(unique(SECRET))),
  () => hidden(Schema.Redacted(Schema.Record(Schema.String, Schema.Int)), Redacted.make({ [SECRET]: 1 })),
  () => ({ schema: Schema.Date, value: new Date(0), visible: ["1970-01-01"] }),
  () => ({ schema: Schema.Number, value: NaN, visible: ["NaN"] }),
  () => ({ schema: Schema.Unknown, value: { any: ["json"] }, visible: ["json"] })
]

const chain = (item: unknown) => ({ next: { next: { next: null, item }, item }, item })

const BRANCHES: ReadonlyArray<(source: Source) => Sample> = [
  pair((a, b) => Schema.Struct({ a, b: Schema.optionalKey(b) }), (a, b) => ({ a, b })),
  pair((a, b) => Schema.Tuple([a, b]), (a, b) => [a, b]),
  pair((a, b) => Schema.TupleWithRest(Schema.Tuple([a]), [b]), (a, b) => [a, b, b]),
  opaque(pair(
    (a, b) => Schema.TupleWithRest(Schema.Tuple([]), [Schema.Boolean, a, b]),
    (a, b) => [true, false, a, b]
  )),
  pair((a, b) => Schema.ReadonlyMap(a, b), (a, b) => new Map([[a, b]])),
  pair((a, b) => Schema.HashMap(a, b), (a, b) => HashMap.make([a, b])),
  pair((a, b) => Schema.Struct({ a, b }).pipe(Schema.encodeKeys({ a: "b", b: "a" })), (a, b) => ({ a, b })),
  pair((a, b, { unique }) => Schema.Class<any>(unique("Class"))({ a, b }) as any, (a, b, Class) => new Class({ a, b })),
  pair(
    (a, b) => Schema.Array(Schema.Union([Schema.TaggedStruct("A", { x: a }), Schema.TaggedStruct("B", { x: b })])),
    (a, b) => [{ _tag: "A", x: a }, { _tag: "B", x: b }]
  ),
  pair((a, b) => Schema.Array(Schema.Result(a, b)), (a, b) => [Result.succeed(a), Result.fail(b)]),
  pair((a, b) => Schema.Array(Schema.Exit(a, b, Schema.Never)), (a, b) => [Exit.succeed(a), Exit.fail(b)]),
  wrap((item) => Schema.Record(Schema.String, item), (item) => ({ "a.b": item, constructor: item })),
  wrap(Schema.NullOr, (item) => item),
  wrap(Schema.Option, Option.some),
  wrap(Schema.OptionFromNullOr, Option.some),
  wrap((item) => Schema.Struct({ x: Schema.OptionFromOptionalKey(item) }), (item) => ({ x: Option.some(item) })),
  wrap(Schema.ReadonlySet, (item) => new Set([item])),
  wrap(Schema.HashSet, HashSet.make),
  wrap(Schema.Chunk, Chunk.of),
  wrap((item) => {
    const List: AnySchema = Schema.Struct({ next: Schema.NullOr(Schema.suspend(() => List)), item })
    return List
  }, chain),
  wrap((item) => {
    const Even: AnySchema = Schema.Struct({ next: Schema.NullOr(Schema.suspend(() => Odd)), item })
    const Odd: AnySchema = Schema.Struct({ next: Schema.NullOr(Schema.suspend(() => Even)), item })
    return Even
  }, chain),
  wrap((item) => {
    const list = (): AnySchema => Schema.Struct({ next: Schema.NullOr(Schema.suspend(list)), item })
    return list()
  }, chain),
  opaque(wrap((item) => Schema.Union([Schema.Boolean, Schema.Struct({ x: Schema.Int }), item]), (item) => item)),
  opaque(wrap((item) => Schema.fromJsonString(Schema.toCodecJson(item)), (item) => item)),
  // Copies the secret into a field that the encoded schema does not mark.
  ({ unique }) =>
    hidden(
      Schema.Struct({ copy: Schema.String, pin: Schema.Redacted(Schema.String) }).pipe(
        Schema.decodeTo(Schema.Struct({ pin: Schema.Redacted(Schema.String) }), {
          decode: SchemaGetter.transform(({ pin }) => ({ pin })),
          encode: SchemaGetter.transform(({ pin }) => ({ copy: Redacted.value(pin), pin }))
        })
      ),
      { pin: Redacted.make(unique(SECRET)) }
    )
]

/** Generates the sample for a seed. */
export const generateSample = (seed: number, depth = 3): Sample => {
  const random = new SeededRandom(seed)
  let count = 0
  const unique = (prefix: string) => `${prefix}-${count++}-`
  const generate = (remainingDepth: number): Sample => {
    const makers = remainingDepth === 0 || random.chance(0.15) ? LEAVES : BRANCHES
    return makers[random.between(0, makers.length - 1)]!({ next: () => generate(remainingDepth - 1), unique })
  }
  return generate(depth)
}
