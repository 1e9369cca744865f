/** Helpers for the tests that attack a recipe or an example in virtual time. */
import { Arbitrary, Clock, Duration, Effect, Layer, Logger, Schema } from "effect"
import { MemoryBackend, Tenant } from "effect-dgen"
import { itVirtual } from "../support/itVirtual.ts"
import { seed } from "../support/seed.ts"
import { jumpTo } from "../support/virtualTime.ts"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

const Store = Layer.provideMerge(Tenant.layer(["recipes"]), MemoryBackend.layer)

/** Defines a test with an empty store. The code of a page has no types here, so the steps can require any service. */
export const scenario = (title: string, steps: () => Generator<Effect.Effect<unknown, unknown, any>, void>): void =>
  itVirtual(
    title,
    () => Effect.provide(Effect.scoped(Effect.gen(steps)), [Store, Logger.layer([])]) as Effect.Effect<void>,
    "100000 minutes"
  )

/** Runs a process with this layer for some time, and then stops it. */
export const runFor = (layer: Layer.Layer<never, unknown, any>, duration: Duration.Input) =>
  Effect.provide(Effect.sleep(duration), Layer.fresh(layer))

/** Skips this time, in which no process runs. */
export const downtime = (duration: Duration.Input) =>
  Effect.flatMap(Clock.currentTimeMillis, (now) => jumpTo(now + Duration.toMillis(duration)))

/** Returns the listing of a page that contains `text`, up to the first `end` if that is given. */
export const listing = (page: string, text: string, end?: string): string => {
  const { code } = markdownBlocks(page).find(({ code }) => code.includes(text))!
  return end === undefined ? code : code.split(end)[0]!
}

/** Loads the parts as one module, and returns the declarations that `names` lists. */
export const load = (names: string, ...parts: ReadonlyArray<string>): Promise<any> =>
  importCode(`recipe-${crypto.randomUUID()}`, `${parts.join("\n")}\nexport const recipe = { ${names} }`).then((
    { recipe }
  ) => recipe)

const ODD_VALUES = [
  "",
  "a\0b",
  "\ud800",
  "__proto__",
  "x".repeat(4_000),
  "x".repeat(101_000),
  "x".repeat(4_000_000),
  -1e6,
  0
]

/** Returns values from the schema's generator, and the first of them with each odd field that the schema accepts. */
export const payloadsOf = Effect.fnUntraced(function*(schema: Schema.Top) {
  const generated = yield* Arbitrary.sampleEffect(Arbitrary.schema(schema), { count: 20, seed })
  const first = generated[0] as object
  const odd = Object.keys(first).flatMap((field) => ODD_VALUES.map((value) => ({ ...first, [field]: value })))
  return [...generated, ...odd.filter(Schema.is(schema))] as Array<any>
})
