/** Runs the mutex of docs/how-to/workflow-recipes.md. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Logger, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import { importCode } from "./importCode.ts"
import { programSource } from "./programs.ts"

const code = programSource("workflowMutex")
const { MutexHost, holdMutex }: { MutexHost: Layer.Layer<never>; holdMutex: (name: string) => Effect.Effect<void> } =
  await importCode("workflow-mutex", `${code}\nexport { MutexHost, holdMutex }`)

const Task = Workflow.make("Task", {
  payload: { id: Schema.String },
  error: Schema.String,
  idempotencyKey: ({ id }) => id
})

/** Each task holds the mutex across a wait of ten seconds. The tasks "fails" and "dies" then do so. */
const makeApp = () => {
  const log: Array<string> = []
  const Worker = Task.toLayer(Effect.fnUntraced(function*({ id }) {
    const step = (name: string) => Activity.make({ name, execute: Effect.sync(() => void log.push(`${name} ${id}`)) })
    yield* holdMutex("printer")
    yield* Task.withCompensation(step("enter"), () => step("undo"))
    yield* DurableClock.sleep({ name: "work", duration: "10 seconds" })
    if (id === "fails") return yield* Effect.fail("jammed")
    if (id === "dies") return yield* Effect.die("jammed")
    yield* step("leave")
  }))
  return { log, App: Layer.provideMerge(Layer.merge(Worker, MutexHost), DgenWorkflow.layer({ maxCachedRuns: 0 })) }
}

const start = (id: string) => Task.execute({ id }, { discard: true })
const enqueue = (...ids: ReadonlyArray<string>) =>
  Effect.forEach(ids, (id) => Effect.andThen(start(id), TestClock.adjust("1 second")))
const interrupt = (id: string) => Effect.flatMap(Task.executionId({ id }), (executionId) => Task.interrupt(executionId))
const finish = TestClock.adjust("1 hour")
const turnsOf = (...ids: ReadonlyArray<string>) => ids.flatMap((id) => [`enter ${id}`, `leave ${id}`])

const test = (title: string, steps: () => Generator<Effect.Effect<unknown, unknown, Tenant.Tenant>, void>) =>
  it.effect(title, () => Effect.provide(Effect.gen(steps), [DgenTest.layer(), Logger.layer([])]))

test("250 executions, more than a worker has slots, hold the mutex one at a time", function*() {
  const { App, log } = makeApp()
  const ids = Array.makeBy(250, String)
  yield* Effect.provide(Effect.andThen(Effect.forEach(ids, start), finish), App)
  const holders = log.flatMap((line) => /^enter (.+)/.exec(line)?.[1] ?? [])
  assert.sameMembers(holders, ids)
  assert.deepStrictEqual(log, turnsOf(...holders))
})

for (const id of ["fails", "dies"]) {
  test(`a holder that ${id} releases the mutex after its compensations`, function*() {
    const { App, log } = makeApp()
    yield* Effect.provide(Effect.all([enqueue(id, "b"), finish]), App)
    assert.deepStrictEqual(log, [`enter ${id}`, `undo ${id}`, ...turnsOf("b")])
  })
}

test("an interrupted holder releases the mutex after its compensations", function*() {
  const { App, log } = makeApp()
  yield* Effect.provide(Effect.all([enqueue("a", "b"), interrupt("a"), finish]), App)
  assert.deepStrictEqual(log, ["enter a", "undo a", ...turnsOf("b")])
})

test("an interrupted holder releases the mutex only when the activity of its child has ended", function*() {
  const log: Array<string> = []
  const Deploy = Workflow.make("Deploy", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
  const note = (line: string) => Effect.sync(() => void log.push(line))
  const deploy = (id: string) => Effect.andThen(note(`enter ${id}`), Effect.delay(note(`leave ${id}`), "100 seconds"))
  const App = Layer.mergeAll(
    Task.toLayer(({ id }) => Effect.andThen(holdMutex("production"), Deploy.execute({ id }))),
    Deploy.toLayer(({ id }) => Activity.make({ name: "deploy", execute: deploy(id) })),
    MutexHost
  ).pipe(Layer.provideMerge(DgenWorkflow.layer({ maxCachedRuns: 0 })))
  yield* Effect.provide(Effect.all([enqueue("a", "b"), interrupt("a"), finish]), App)
  assert.deepStrictEqual(log, turnsOf("a", "b"))
})

test("an interrupted waiter leaves the queue, and does not release the holder's mutex", function*() {
  const { App, log } = makeApp()
  yield* Effect.provide(Effect.all([enqueue("a", "b", "c"), interrupt("b"), finish]), App)
  assert.deepStrictEqual(log, turnsOf("a", "c"))
})

test("a restart keeps the holder of the mutex, and the order of its waiters", function*() {
  const { App, log } = makeApp()
  yield* Effect.provide(enqueue("c", "a", "b"), App)
  yield* Effect.provide(finish, App)
  assert.deepStrictEqual(log, turnsOf("c", "a", "b"))
})

test("a retry of a failed holder is refused even with force, because it would run without the mutex", function*() {
  const { App } = makeApp()
  const id = yield* Task.executionId({ id: "fails" })
  const retry = Tenant.transact(Admin.workflows.retry("Task", id, { from: "enter", force: true }))
  yield* Effect.provide(Effect.all([enqueue("fails", "b"), TestClock.adjust("12 seconds")]), App)
  assert.propertyVal(yield* Effect.flip(retry), "reason", "compensated")
})
