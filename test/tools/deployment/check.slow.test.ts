import { assert, it } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Logger, Schema, type Scope } from "effect"
import {
  Deployment,
  DgenServer,
  DgenWorkflow,
  Jobs,
  MemoryBackend,
  PostgresBackend,
  SqliteBackend,
  Tenant
} from "effect-dgen"
import { Workflow } from "effect/workflow"
import * as fs from "node:fs"
import * as path from "node:path"
import { Groups } from "../../../src/internal/tools/deployment/report.ts"
import { deadPort } from "../../support/deadPort.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { makeShop } from "./shop.ts"
import { storeWork, summarize } from "./stored.ts"

const folder = temporaryFolder()

const Store = Layer.provide(Tenant.layer(["shop"]), MemoryBackend.layer)

const test = (title: string, body: () => Effect.fn.Return<void, unknown, Tenant.Tenant | Scope.Scope>) =>
  it.live(title, () => Effect.provide(Effect.scoped(Effect.gen(body)), Store))

const refusal = <A, E, R>(layer: Layer.Layer<A, E, R>) =>
  Effect.map(Effect.flip(Deployment.check(layer)), (error) => {
    assert.instanceOf(error, Deployment.InvalidLayer)
    return error.message
  })

test("a stored name without code is only a warning unless the layer is complete", function*() {
  yield* storeWork
  const { findings, warnings } = yield* Deployment.check(makeShop("rename mails").layer)
  assert.deepStrictEqual([findings, summarize(warnings)], [[], ["1 missingCode mails"]])
})

for (const hosted of [true, false]) {
  test(`the first release of a state version gets a warning about rollbacks (hosted: ${hosted})`, function*() {
    const release = (state: any) => {
      const Note: any = DgenServer.Service<any>()("Note", { hosted, state, messages: {} })
      const behaviour = Note.behaviour({ init: Effect.succeed(0), handlers: {} })
      return (hosted ? Note.layerHost(behaviour) : Note.layer(behaviour)) as Layer.Layer<never, never, Tenant.Tenant>
    }
    const [first, second] = [release(Schema.Int), release(DgenServer.versions(Schema.Int).to(Schema.Int, (n) => n))]
    assert.isEmpty((yield* Deployment.check(second)).warnings)
    yield* Effect.scoped(Layer.build(first))
    const { findings, warnings } = yield* Deployment.check(second, { complete: true })
    assert.deepStrictEqual([findings, summarize(warnings)], [[], ["1 stateVersion Note"]])
    assert.match(warnings[0]!.cause, /from version 1 to 2.*cannot be rolled back/)
    yield* Effect.scoped(Layer.build(second))
    assert.isEmpty((yield* Deployment.check(second)).warnings)
  })
}

test("the first release of an event version gets a warning about rollbacks", function*() {
  const release = (events: any) => {
    const Note: any = DgenServer.Service<any>()("Note", { hosted: true, state: Schema.Int, events, messages: {} })
    const behaviour = Note.behaviour({ init: Effect.succeed(0), handlers: {} })
    return Note.layerHost(behaviour) as Layer.Layer<never, never, Tenant.Tenant>
  }
  const [first, second] = [release(Schema.Int), release(DgenServer.versions(Schema.Int).to(Schema.Int, (n) => n))]
  yield* Effect.scoped(Layer.build(release(undefined)))
  assert.isEmpty((yield* Deployment.check(first)).warnings)
  yield* Effect.scoped(Layer.build(first))
  const { findings, warnings } = yield* Deployment.check(second)
  assert.deepStrictEqual([findings, summarize(warnings)], [[], ["1 eventVersion Note"]])
  assert.match(warnings[0]!.cause, /from version 1 to 2.*cannot be rolled back/)
  yield* Effect.scoped(Layer.build(second))
  assert.isEmpty((yield* Deployment.check(second)).warnings)
})

test("a job type with a bigint has its worker, although the store returns a number", function*() {
  const Mails = Jobs.make(["mails", 7n], { data: Schema.Null })
  yield* Tenant.transact(Mails.add("one", null))
  const { findings } = yield* Deployment.check(Mails.layerWorker(() => Effect.void), { complete: true })
  assert.deepStrictEqual(summarize(findings), [])
})

test("no component logs anything during a check", function*() {
  yield* storeWork
  const lines: Array<unknown> = []
  yield* Effect.provide(
    Deployment.check(makeShop().layer),
    Logger.layer([Logger.make(({ message }) => lines.push(message))])
  )
  assert.deepStrictEqual(lines, [])
})

test("a guest checks the states, but does not count as their host", function*() {
  yield* storeWork
  const { behaviour, Cart } = makeShop("require a field in state")
  const { findings, warnings } = yield* Deployment.check(Cart.layerInline(behaviour))
  assert.deepStrictEqual(summarize(findings), ["3 state Cart"])
  assert.isTrue(warnings.some(({ cause, name }) => name === "Cart" && cause.includes("no host")))
})

test("the state of a server that starts with reset need not decode", function*() {
  yield* storeWork
  const { Stock, stock } = makeShop("require a field in started state")
  assert.isEmpty((yield* Deployment.check(Stock.layer(stock, { reset: true }))).findings)
})

test("a loop that accepts jobs registers their type and receives none", function*() {
  yield* storeWork
  const { Mails } = makeShop("require a field in job")
  const { findings } = yield* Deployment.check(Layer.effectDiscard(Effect.forkScoped(Effect.forever(Mails.accept()))))
  assert.deepStrictEqual(summarize(findings), ["1 job mails"])
})

test("a dead job that no longer decodes is a warning, and a finished one is ignored", function*() {
  const Mails = Jobs.make("mails", { data: Schema.Boolean, maxAttempts: 1 })
  yield* Tenant.transact(Effect.andThen(Mails.add("sent", true), Mails.add("bounced", false)))
  const worker = Mails.layerWorker(({ data }) => data ? Effect.void : Effect.fail("bounced"))
  yield* Effect.provide(Tenant.runUntilIdle(), Layer.provide(worker, Logger.layer([])))
  const { findings, warnings } = yield* Deployment.check(makeShop().layer, { complete: true })
  assert.deepStrictEqual([findings, summarize(warnings)], [[], ["1 deadJob mails"]])
})

test("a check counts each object once across pages and chunks, and a sample says that it is one", function*() {
  const { callTx, Cart } = makeShop()
  yield* Tenant.transact(Effect.gen(function*() {
    for (const id of Arr.range(1, 210)) {
      yield* callTx("Add", { tuid: [id] })
      for (const server of [id, 200]) {
        yield* Cart.castLaterTx("Remind", { n: 1 }, { tuid: [server], delay: "1 day" })
      }
      yield* Cart.castTx("Remind", { n: 1, note: "x".repeat(id === 1 ? 500_000 : 0) }, { tuid: [0] })
    }
  }))
  const { layer } = makeShop("rename Remind", "require a field in state", "require a field in event")
  const all = yield* Deployment.check(layer)
  assert.deepStrictEqual(summarize(all.findings), [
    "210 event Cart",
    "210 message Cart",
    "210 state Cart",
    "420 timer Cart"
  ])
  assert.lengthOf(all.findings[0]!.examples, 5)
  const sample = yield* Deployment.check(layer, { sample: 3 })
  assert.deepStrictEqual([all.isSampled, sample.isSampled, sample.checked.states], [false, true, 3])
})

/** Stores 30 finished jobs and executions, and one unfinished of each kind. The unfinished jobs have the last ids. */
const storeMostlyFinished = Effect.gen(function*() {
  const Mails = Jobs.make("mails", { data: Schema.Null })
  const Order = Workflow.make("Order", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => `${n}` })
  yield* Effect.scoped(Effect.gen(function*() {
    const engine = yield* Layer.build(Layer.provideMerge(Order.toLayer(() => Effect.void), DgenWorkflow.layer()))
    for (const n of Arr.range(1, 30)) {
      yield* Effect.provide(Order.execute({ n }), engine)
      yield* Tenant.transact(Mails.add(n, null))
      const job = yield* Effect.flatMap(Mails.accept(), Effect.fromOption)
      yield* Tenant.transact(Mails.finish(job))
    }
  }))
  yield* Tenant.transact(Effect.all([Mails.add(31, null), DgenWorkflow.startTx(Order, { n: 31 })]))
})

const checkWithOtherCode = Effect.fnUntraced(function*(sample?: number) {
  const layer = Jobs.make("other", { data: Schema.Null }).layerWorker(() => Effect.void)
  let passedOver = 0
  const report = yield* Deployment.check(layer, { sample, onProgress: (_, finished) => passedOver = finished })
  return [summarize(report.warnings), report.isSampled, passedOver]
})

test("a full check reports the finished work that it passes over, and a sample does not read it", function*() {
  yield* storeMostlyFinished
  const warnings = ["1 missingCode Order", "1 missingCode mails"]
  assert.deepStrictEqual(yield* checkWithOtherCode(), [warnings, false, 60])
  assert.deepStrictEqual(yield* checkWithOtherCode(5), [warnings, true, 0])
})

test("a problem that is gone at the second read is not reported", function*() {
  yield* storeWork
  let reads = 0
  const Mails = Jobs.make("mails", {
    data: Schema.Struct({ n: Schema.Int }).check(Schema.makeFilter(() => reads++ > 0))
  })
  assert.isEmpty((yield* Deployment.check(Mails.layerWorker(() => Effect.void))).findings)
  assert.isAbove(reads, 1)
})

test("jobs that fail at the same field under different keys are one finding", function*() {
  const makeOrders = (cents: Schema.Codec<any>) =>
    Jobs.make("orders", { data: Schema.Struct({ items: Schema.Record(Schema.String, Schema.Struct({ cents })) }) })
  const Orders = makeOrders(Schema.String)
  for (const sku of ["tea", "rice"]) yield* Tenant.transact(Orders.add(sku, { items: { [sku]: { cents: "1" } } }))
  const { findings } = yield* Deployment.check(makeOrders(Schema.Int).layerWorker(() => Effect.void))
  assert.deepStrictEqual(summarize(findings), ["2 job orders"])
})

it("a report stays small when every object has its own cause and name", () => {
  const groups = new Groups()
  for (let i = 0; i < 5_000; i++) {
    groups.add({ kind: "job", name: `type${i >> 5}`, cause: `cause${i}`, example: `${i}` })
  }
  assert.isBelow(groups.all.length, 1_010)
  assert.strictEqual(groups.all.reduce((sum, { count }) => sum + count, 0), 5_000)
})

test("a layer that registers nothing, or opens its own store, is refused before it creates anything", function*() {
  const { layer } = makeShop()
  assert.include(yield* refusal(Layer.empty), "registers nothing")
  const sqlite = SqliteBackend.layer({ filename: path.join(folder, "own.db") })
  const postgres = PostgresBackend.layer({ url: `postgres://127.0.0.1:${yield* Effect.promise(deadPort)}/none` })
  for (const backend of [MemoryBackend.layer, sqlite, postgres]) {
    assert.include(
      yield* refusal(layer.pipe(Layer.provide(Tenant.layer(["shop"])), Layer.provide(backend))),
      "own store"
    )
  }
  assert.isEmpty(fs.readdirSync(folder))
  assert.include(yield* refusal(Layer.provide(layer, Store)), "own store")
  assert.include(
    yield* refusal(Layer.provide(layer, Layer.succeed(Tenant.Tenant, yield* Tenant.Tenant))),
    "outside the check"
  )
})

test("a layer of workflows without their engine is told to provide it", function*() {
  const Flow = Workflow.make("Flow", { payload: {}, idempotencyKey: () => "" })
  const worker = Flow.toLayer(() => Effect.void)
  // The CLI imports the layer, so no compiler has seen what it requires.
  assert.match(yield* refusal(worker as Layer.Layer<never>), /WorkflowEngine.*Provide DgenWorkflow\.layer\(\)/)
  assert.notInclude(yield* refusal(Layer.effectDiscard(Effect.fail("no settings"))), "DgenWorkflow")
  assert.isEmpty((yield* Deployment.check(Layer.provideMerge(worker, DgenWorkflow.layer()))).findings)
})

test("a constructor can read, but fails at once if it writes or sends a message", function*() {
  yield* storeWork
  const { Cart, layer, Mails, Order, Stock } = makeShop()
  const after = <A, E, R>(effect: Effect.Effect<A, E, R>) => Layer.provide(Layer.effectDiscard(effect), layer)
  const cart = Cart.client({ tuid: [0] })
  const { checked } = yield* Deployment.check(after(Effect.flatMap(cart, ({ state }) => state)))
  assert.include(yield* refusal(after(Tenant.transact(Mails.add("seed", { n: 1 })))), "tried to write")
  assert.include(yield* refusal(after(Effect.flatMap(cart, ({ call }) => call("Add")))), "tried to write")
  assert.include(yield* refusal(after(Effect.flatMap(cart, ({ cast }) => cast("Remind", { n: 1 })))), "tried to write")
  assert.include(yield* refusal(after(Order.execute({ id: 9 }))), "tried to write")
  assert.include(yield* refusal(after(Stock.use(({ call }) => call("Get")))), "runs no server")
  yield* refusal(after(Effect.flatMap(Cart.hosted({ tuid: [0] }), ({ priorityCall }) => priorityCall("Add"))))
  assert.deepStrictEqual((yield* Deployment.check(layer)).checked, checked)
})
