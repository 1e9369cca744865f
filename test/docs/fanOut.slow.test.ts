/** Runs the recipe of docs/how-to/fan-out.md, with pages of 55 devices. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Logger } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Activity, DurableClock } from "effect/workflow"
import { importCode } from "./importCode.ts"
import { programSource } from "./programs.ts"

const { fleet, Page, PageWorker, Rollout, RolloutWorker, Update } = await importCode(
  "fan-out",
  `${programSource("fanOut")}\nexport { fleet, Page, PageWorker, Rollout, RolloutWorker, Update }`
)

const WINDOW = 50
const DEVICES = Array.makeBy(70, (n) => String(n).padStart(3, "0"))

fleet.listAfter = (after: string | null) => Effect.succeed(DEVICES.filter((id) => id > (after ?? "")).slice(0, 55))

const engine = () => DgenWorkflow.layer()

/** Starts a process that updates devices, each in a minute, and a rollout that tolerates five failures. */
const startRollout = Effect.fnUntraced(function*(isBricked: (n: number) => boolean) {
  const seen = { begun: 0, ended: 0, peak: 0 }
  const step = (name: string, note: () => unknown) => Activity.make({ name, execute: Effect.asVoid(Effect.sync(note)) })
  const worker: Layer.Layer<never> = Update.toLayer(Effect.fnUntraced(function*({ device }: { device: string }) {
    yield* step("begin", () => seen.peak = Math.max(seen.peak, ++seen.begun - seen.ended))
    yield* DurableClock.sleep({ name: "flash", duration: "1 minute", inMemoryThreshold: 0 })
    yield* step("end", () => seen.ended++)
    if (isBricked(Number(device))) return yield* Effect.fail("bricked")
  }))
  yield* Layer.build(Layer.provide(Layer.merge(worker, RolloutWorker as Layer.Layer<never>), engine()))
  yield* Tenant.transact(DgenWorkflow.startTx(Rollout, { rollout: "r", tolerated: 5 }) as Effect.Effect<unknown>)
  return seen
})

/** Runs a version of the pages' worker for a time. */
const runPages = (worker: Layer.Layer<never>, minutes: number) =>
  Effect.provide(TestClock.adjust(minutes * 60_000), Layer.provide(worker, engine()))

const result = Effect.provide(
  Rollout.execute({ rollout: "r", tolerated: 5 }) as Effect.Effect<{ done: number; failed: number }>,
  engine()
)

const test = (title: string, steps: () => Generator<Effect.Effect<unknown, unknown, any>, void>) =>
  it.effect(title, () => Effect.provide(Effect.gen(steps), [DgenTest.layer(), Logger.layer([])]) as Effect.Effect<void>)

test("a rollout updates every device once, a window at a time, through a restart of its pages", function*() {
  const seen = yield* startRollout((n) => n % 50 === 7)
  yield* Effect.andThen(runPages(PageWorker, 1.5), runPages(PageWorker, 10))
  assert.include(yield* result, { done: 68, failed: 2 })
  assert.deepStrictEqual(seen, { begun: 70, ended: 70, peak: WINDOW })
})

test("a bad image stops the rollout within one window, and no update is cut off", function*() {
  const seen = yield* startRollout((n) => n >= 10)
  yield* runPages(PageWorker, 10)
  const { done, failed } = yield* result
  assert.strictEqual(done, 10)
  assert.isAtMost(failed, 5 + WINDOW)
  assert.isBelow(seen.begun, DEVICES.length)
  assert.include(seen, { begun: done + failed, ended: done + failed })
})

test("a page that a deploy has stopped starts no further update, and a removed update counts as failed", function*() {
  const seen = yield* startRollout(() => false)
  yield* runPages(PageWorker, 0.5)
  yield* Tenant.transact(Admin.workflows.remove("Update", "r/000", { force: true }))
  yield* runPages(Page.toLayer(() => Activity.make({ name: "new step", execute: Effect.void })), 10)
  assert.strictEqual(seen.begun, WINDOW)
  yield* runPages(PageWorker, 10)
  assert.include(yield* result, { done: 69, failed: 1 })
})
