/** Runs the query of "Scaling to zero" in docs/operations/autoscaling.md against each kind of work. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Logger, Schema, type Scope } from "effect"
import { Admin, DgenPersistence, DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock } from "effect/workflow"
import { markdownBlocks } from "../../docs/documents.ts"
import { until } from "../../support/until.ts"
import { define } from "../../workflows/support.ts"
import { freshSchema, run, server, session } from "./support.ts"

const { transact } = Tenant
const QUERY = markdownBlocks("docs/operations/autoscaling.md").find(({ language }) => language === "sql")!.code

const fields = {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast(), Mail: DgenServer.call({ transactional: true }) },
  actions: { Send: DgenServer.durable({}) },
  events: Schema.Int
} as const

class Cart extends DgenServer.Service<Cart>()("Cart", fields) {}

class Indexed extends DgenServer.Service<Indexed>()("Cart", {
  ...fields,
  indexes: { size: DgenServer.index((size: number) => [[size]]) }
}) {}

const code = {
  init: Effect.succeed(0),
  handlers: {
    Add: (_: void, size: number) => DgenServer.noReply(size + 1),
    Mail: (_: void, size: number) => DgenServer.reply(undefined, size + 1, [Cart.action("Send")])
  }
}
const cart = Cart.behaviour(code)
const Actions = Cart.layerActions({ Send: () => Effect.void })
const Host = Layer.provide(Cart.layerHost(cart), Actions)
const Projection = Cart.layerProjection("totals", () => Effect.void, { onDelete: () => Effect.void })

const Mails = Jobs.make("mails", { data: Schema.Null })
const Worker = Mails.layerWorker(() => Effect.void)
const Flow = define("Flow")
const flowWorker = (body: Effect.Effect<void, never, any>) =>
  Layer.provide(Flow.toLayer(() => Effect.as(body, "")), DgenWorkflow.layer({ shutdownGrace: 0 }))
const schedule = (cron: string) => Mails.layerCron("report", { cron, data: null })
/** The date is months away, whenever the test runs. */
const YEARLY = `0 0 1 ${(new Date().getUTCMonth() + 6) % 12 + 1} *`

interface Store {
  /** The result of the page's query. */
  readonly demand: Effect.Effect<number>
  /** Waits until the view `work` has a row that meets a condition. */
  readonly untilRow: (condition: string) => Effect.Effect<unknown>
  /** Runs a layer until `condition` has completed. */
  readonly runUntil: (
    layer: Layer.Layer<never, unknown, any>,
    condition: Effect.Effect<unknown>
  ) => Effect.Effect<unknown, unknown, any>
  /** Asserts that the query asks for a process, and that the layer ends the need for it. */
  readonly assertWakes: (layer: Layer.Layer<never, unknown, any>) => Effect.Effect<unknown, unknown, any>
  readonly assertIdle: Effect.Effect<void>
  readonly sql: (text: string) => Effect.Effect<unknown>
}

const test = (
  title: string,
  body: (store: Store) => Effect.gen.Return<void, unknown, Tenant.Tenant | Scope.Scope | any>
) =>
  it.live(title, () => {
    const schema = freshSchema()
    const sql = (text: string) => run(text.replaceAll("effect_dgen.", `${schema}.`))
    const demand = Effect.map(sql(QUERY), ([row]) => Number(Object.values(row)[0]))
    const runUntil: Store["runUntil"] = (layer, condition) => Effect.provide(condition, Layer.fresh(layer))
    const store: Store = {
      sql,
      demand,
      runUntil,
      untilRow: (condition) => until(sql(`SELECT FROM effect_dgen.work WHERE ${condition}`), (rows) => rows.length > 0),
      assertWakes: (layer) =>
        Effect.andThen(until(demand, (n) => n > 0), runUntil(layer, until(demand, (n) => n === 0))),
      assertIdle: Effect.map(demand, (n) => assert.strictEqual(n, 0))
    }
    const Backend = PostgresBackend.layer({ url: server.url, schema })
    const Shop = Layer.provideMerge(Tenant.layer(["shop"]), [Backend, Logger.layer([])])
    return Effect.provide(Effect.scoped(Effect.gen(() => body(store))), Shop) as Effect.Effect<void>
  })

test("the query is 0 for an empty store, and for one whose work has ended or is due later", function*(store) {
  yield* store.assertIdle
  const sleep = DurableClock.sleep({ name: "later", duration: "1 hour" })
  yield* transact(Effect.all([
    Mails.add(1, null),
    Mails.add(2, null, { concurrencyKey: "acme" }),
    Mails.add(3, null, { delay: "1 hour" }),
    Mails.add(4, null, { delay: "1 hour", concurrencyKey: "acme" }),
    Cart.castTx("Add", { tuid: [1] }),
    Cart.castLaterTx("Add", { tuid: [1], delay: "1 hour" }),
    Cart.emitTx(1, { tuid: [1] }),
    DgenWorkflow.startTx(Flow, { n: 1 })
  ]))
  const later = ["job", "workflow", "timers", "schedule"]
    .map((kind) => store.untilRow(`kind = '${kind}' AND due_at > now() + interval '50 minutes'`))
  const all = Layer.mergeAll(Host, Worker, Projection, flowWorker(sleep), schedule(YEARLY))
  yield* store.runUntil(all, Effect.andThen(Effect.all(later), until(store.demand, (n) => n === 0)))
  yield* store.assertIdle
})

const SOON = "300 millis"

const jobs = {
  "a job": {},
  "a delayed job": { delay: SOON },
  "a job with a concurrency key": { concurrencyKey: "acme" },
  "a delayed job with a concurrency key": { delay: SOON, concurrencyKey: "acme" }
} as const
for (const [title, options] of Object.entries(jobs)) {
  test(`${title} wakes a deployment, unless its type is paused`, function*({ assertIdle, assertWakes, sql, untilRow }) {
    yield* Effect.all([
      transact(Mails.add(1, null, options)),
      untilRow("is_due AND due_at <= now()"),
      transact(Mails.pause)
    ])
    yield* assertIdle
    assert.deepStrictEqual(yield* sql("SELECT oldest_due_at FROM effect_dgen.job_counts"), [{ oldest_due_at: null }])
    yield* Effect.andThen(transact(Mails.resume), assertWakes(Worker))
  })
}

test("a job that an SQL transaction has added at REPEATABLE READ wakes a deployment", function*({ assertWakes }) {
  const sql = yield* session
  const add = PostgresBackend.transactWith(sql.client, Mails.add(1, null))
  yield* Effect.all([sql("BEGIN ISOLATION LEVEL REPEATABLE READ"), add, sql("COMMIT"), assertWakes(Worker)])
})

test("the jobs of a paused concurrency key wake a deployment only when the pause has ended", function*(store) {
  const pause = (millis: number) =>
    transact(Mails.setLimits({ concurrencyKey: "acme", pausedUntil: Date.now() + millis }))
  yield* Effect.all([pause(3_600_000), transact(Mails.add(1, null, { concurrencyKey: "acme" })), store.assertIdle])
  // A claim replaces the key's ready marker with a hold.
  yield* Effect.all([Mails.accept({ timeout: 0 }), store.assertIdle])
  yield* Effect.all([pause(1_000), Mails.accept({ timeout: 0 }), store.assertWakes(Worker)])
})

test("the concurrency keys of removed jobs do not hide one that has a job", function*({ assertWakes }) {
  const ids = Array.range(1, 200)
  yield* transact(Mails.addAll(ids.map((id) => ({ id, data: null, concurrencyKey: id }))))
  yield* transact(Effect.forEach(ids.slice(1), (id) => Mails.remove(id)))
  yield* assertWakes(Worker)
})

test("a running job and a running activity keep a deployment awake", function*({ demand, runUntil, untilRow }) {
  const assertAwake = (kind: string) =>
    Effect.andThen(
      untilRow(`kind = '${kind}' AND running = 1 AND NOT is_due`),
      Effect.map(demand, (n) => assert.strictEqual(n, 1))
    )
  yield* transact(Mails.add(1, null))
  yield* runUntil(Mails.layerWorker(() => Effect.never, { shutdownGrace: 0 }), assertAwake("job"))
  yield* transact(Effect.andThen(Mails.remove(1), DgenWorkflow.startTx(Flow, { n: 1 })))
  yield* runUntil(flowWorker(Activity.make({ name: "slow", execute: Effect.never })), assertAwake("workflow"))
})

test("a new execution wakes a deployment, and so does the end of its sleep", function*({ assertWakes }) {
  const worker = flowWorker(DurableClock.sleep({ name: "nap", duration: "3 seconds", inMemoryThreshold: 0 }))
  yield* transact(DgenWorkflow.startTx(Flow, { n: 1 }))
  yield* assertWakes(worker)
  const [{ status }] = (yield* transact(Admin.workflows.list())).items as any
  // On a slow machine, the first worker has outlasted the sleep.
  if (status !== "succeeded") yield* assertWakes(worker)
})

test("an element of a persisted queue wakes a deployment", function*({ untilRow }) {
  const queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
  const queue = PersistedQueue.make({ name: "faxes", schema: Schema.Int })
  yield* Effect.provide(Effect.flatMap(queue, ({ offer }) => offer(1)), queues)
  yield* untilRow("kind = 'job' AND is_due")
})

const ofServers = {
  "a cast": Cart.castTx("Add", { tuid: [1] }),
  "a timer among later ones": Effect.forEach(
    Array.range(1, 100),
    (id) => Cart.castLaterTx("Add", { tuid: [id], delay: id === 50 ? SOON : "1 hour" })
  ),
  "a durable action": cart.callTx("Mail", undefined, { tuid: [1] })
}
for (const [title, create] of Object.entries(ofServers)) {
  test(`${title} wakes a deployment, unless the tenant is paused`, function*({ assertIdle, assertWakes, untilRow }) {
    yield* Effect.all([
      transact<unknown, unknown>(create),
      untilRow("is_due"),
      transact(Admin.tenants.pause()),
      assertIdle
    ])
    yield* Effect.andThen(transact(Admin.tenants.resume()), assertWakes(Host))
  })
}

test("an occurrence wakes a deployment, unless its schedule is paused", function*(store) {
  yield* store.runUntil(schedule("* * * * * *"), store.untilRow("kind = 'schedule'"))
  yield* Effect.all([transact(Mails.pause), store.untilRow("detail = 'report' AND is_due")])
  assert.strictEqual(yield* store.demand, 1)
  yield* Effect.andThen(transact(Admin.schedules.pause("mails", "report")), store.assertIdle)
})

test("a schedule wakes a deployment for a requested run, and after a reset", function*(store) {
  const layer = Layer.merge(Worker, schedule(YEARLY))
  yield* store.runUntil(layer, store.untilRow("kind = 'schedule'"))
  for (const operate of [Admin.schedules.run, Admin.schedules.reset]) {
    yield* Effect.all([
      store.assertIdle,
      transact<unknown, unknown>(operate("mails", "report")),
      store.assertWakes(layer)
    ])
  }
})

test("a requested run wakes a deployment only when its job type is not paused", function*(store) {
  const layer = Layer.merge(Worker, schedule(YEARLY))
  yield* store.runUntil(layer, store.untilRow("kind = 'schedule'"))
  yield* Effect.all([transact(Mails.pause), transact(Admin.schedules.run("mails", "report")), store.assertIdle])
  yield* Effect.andThen(transact(Mails.resume), store.assertWakes(layer))
})

test("a schedule with a long gap is due before its catch-up window has passed", function*({ runUntil, untilRow }) {
  // Two occurrences on consecutive days leave the window at its 30 days.
  const due = untilRow("due_at BETWEEN now() + interval '20 days' AND now() + interval '29 days'")
  yield* runUntil(schedule(YEARLY.replace("0 0 1", "0 0 1,2")), due)
})

test("a projection wakes a deployment for its first event, a later one and a deletion", function*(store) {
  yield* store.runUntil(Projection, store.untilRow("kind = 'projection'"))
  const emit = transact(Cart.emitTx(1, { tuid: [1] }))
  for (const change of [emit, emit, Cart.purge({ prefix: [1] })]) {
    yield* Effect.all([store.assertIdle, change, store.assertWakes(Projection)])
  }
})

test(
  "a server that an index has yet to cover wakes a deployment",
  function*({ assertWakes, runUntil, demand, untilRow }) {
    const host = Layer.provide(Indexed.layerHost(Indexed.behaviour(code)), Actions)
    yield* runUntil(host, until(demand, (n) => n === 0))
    // This code lacks the index, so it marks the server.
    yield* transact(cart.callTx("Mail", undefined, { tuid: [1] }))
    yield* Effect.andThen(untilRow("kind = 'index' AND is_due"), assertWakes(host))
  }
)
