/** Tests that strict mode fails a workflow's function that reads the real clock or `Math.random`, and nothing else. */
// oxlint-disable no-restricted-properties
import { assert } from "@effect/vitest"
import { DateTime, Effect, Layer, Logger, Random, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { runInThisContext } from "node:vm"
import { deploy, startWithRules, statusAfter, strictTest, test } from "./deploys.ts"
import { Flow, inOrder, start } from "./observe.ts"
import { type Body, defectOf, step } from "./support.ts"

const RealDate = Date

const temporal = globalThis as unknown as { Temporal: { Now: { instant: () => unknown } } }

/** An installed package, which reads the clock for itself and compares constructors. */
const library: { log: () => unknown; isDate: (value: object) => boolean } = runInThisContext(
  "({ log: () => [Date.now(), new Date(), Math.random(), Temporal.Now.instant()], isDate: (value) => value.constructor === Date })",
  { filename: "/app/node_modules/library/index.js" }
)

const charge = (log: Array<string>, read: () => unknown): Body =>
  Effect.andThen(Effect.sync(read), inOrder(Effect.as(Effect.sleep("5 seconds"), ""), step(log, "charge")))

const MISTAKES: Record<string, () => unknown> = {
  "Date.now()": () => Date.now(),
  "new Date()": () => new Date(),
  "Date()": () => Date(),
  "Math.random()": () => [1].map(() => Math.random()),
  "Temporal.Now.instant()": () => temporal.Temporal.Now.instant()
}

for (const [source, read] of Object.entries(MISTAKES)) {
  strictTest(`a function that calls ${source} fails in strict mode, before its next step`, function*() {
    const log: Array<string> = []
    yield* deploy(Effect.andThen(Effect.sync(read), step(log, "charge")))
    assert.include(yield* defectOf(Flow.execute({ n: 1 })), `calls ${source} outside an activity`)
    assert.deepStrictEqual(log, [])
  })
}

test(
  "outside strict mode, a function reads the real clock without a warning, and sees the original globals",
  function*(logs) {
    const seen: Array<unknown> = []
    yield* Effect.andThen(deploy(charge([], () => seen.push(Date === RealDate && Date.now() > 0))), start())
    assert.deepStrictEqual([yield* statusAfter("1 minute"), new Set(seen)], ["succeeded", new Set([true])])
    assert.deepStrictEqual(logs.filter((line) => line.startsWith("Warn")), [])
  }
)

strictTest("an execution that release 0.2 has started only warns of the real clock", function*(logs) {
  yield* Effect.andThen(startWithRules(2), deploy(charge([], () => Date.now())))
  assert.strictEqual(yield* statusAfter("1 minute"), "succeeded")
  assert.lengthOf(logs.filter((line) => /^Warn .*calls Date\.now/.test(line)), 1)
})

strictTest("a long loop does not redefine the globals for each operation, and a read after it is noticed", function*() {
  const getters = new Set<unknown>()
  const look = Effect.sync(() => getters.add(Object.getOwnPropertyDescriptor(Math, "random")!.get))
  yield* deploy(Effect.andThen(Effect.replicateEffect(look, 30_000), charge([], () => Math.random())))
  assert.include(yield* defectOf(Flow.execute({ n: 1 })), "calls Math.random()")
  assert.isBelow(getters.size, 20)
  assert.property(Object.getOwnPropertyDescriptor(Math, "random"), "value")
})

strictTest("a read is noticed after the function has resumed another fiber, or has read a constructor", function*() {
  const body = Effect.gen(function*() {
    const fork = yield* Effect.forkChild(Effect.never, { startImmediately: true })
    yield* Effect.sync(() => epoch.constructor)
    yield* Effect.sync(() => [fork.interruptUnsafe(), Date.now()])
  })
  yield* deploy(Effect.andThen(body, step([], "charge")))
  assert.include(yield* defectOf(Flow.execute({ n: 1 })), "calls Date.now()")
})

const Mail = Workflow.make("Mail", {
  payload: { to: Schema.String, at: Schema.Finite },
  idempotencyKey: ({ to }) => to
})
  .annotate(DgenWorkflow.VaryingFields, ["at"])

const OTHERS = Layer.merge(
  Mail.toLayer(() => Effect.void),
  Logger.layer([Logger.make(() => void new Date())], { mergeWithExisting: true })
)

const epoch = new Date(0)

const HARMLESS: Record<string, Effect.Effect<unknown, unknown, Effect.Services<Body>>> = {
  "Effect's clock and random numbers": Effect.withSpan(Effect.all([DateTime.now, Random.next]), "span"),
  "the application's logger": Effect.log("begun"),
  "a library that reads the clock": Effect.sync(() => library.log()),
  "an activity that reads the clock": step([], "now", Effect.sync(() => Object.values(MISTAKES).map((read) => read()))),
  "an activity that is given Date.now and Math.random": Effect.suspend(() =>
    Activity.make({
      name: "now",
      execute: Effect.asVoid(Effect.all([Effect.sync(Date.now), Effect.sync(Math.random)]))
    })
  ),
  "the time in a child's varying field": Effect.suspend(() => Mail.execute({ to: "ada", at: Date.now() })),
  "dates from given values": Effect.sync(() => {
    class Deadline extends Date {}
    assert.deepStrictEqual([new Date(5).getTime(), Date.UTC(1970), Date.parse(epoch.toISOString())], [5, 0, 0])
    assert.isTrue(epoch instanceof Date && new Deadline(5) instanceof Deadline && library.isDate(new Date(5)))
  }),
  "a comparison of a constructor with Date": Effect.sync(() => assert.isTrue(epoch.constructor === Date))
}

for (const [name, part] of Object.entries(HARMLESS)) {
  strictTest(`strict mode accepts ${name}, and restores the globals`, function*(logs) {
    const describeGlobals = () =>
      ([[globalThis, "Date"], [Date.prototype, "constructor"], [Math, "random"], [temporal.Temporal, "Now"]] as const)
        .map(([owner, key]) => Object.getOwnPropertyDescriptor(owner, key))
    const before = describeGlobals()
    yield* Effect.andThen(deploy(Effect.andThen(Effect.orDie(part), charge([], () => {})), OTHERS), start())
    assert.strictEqual(yield* statusAfter("1 minute"), "succeeded")
    assert.deepStrictEqual([logs.filter((line) => line.startsWith("Warn")), describeGlobals()], [[], before])
  })
}
