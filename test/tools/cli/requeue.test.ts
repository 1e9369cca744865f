/** Tests what an operator reads before a requeue, and that a late requeue finds the execution that has paid. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Activity, Workflow } from "effect/workflow"
import * as path from "node:path"
import { Readable } from "node:stream"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { jumpTo, withManualTime } from "../../support/virtualTime.ts"
import { Deliveries } from "../dashboard/ticket.ts"

const DAY = 86_400_000

class Shop extends DgenServer.Service<Shop>()("Shop", {
  state: Schema.Int,
  messages: { Order: DgenServer.call() },
  actions: { Charge: DgenServer.durable({ maxAttempts: 1 }) }
}) {}

const shopBehaviour = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: { Order: (_, state) => DgenServer.reply(undefined, state, [Shop.action("Charge")]) }
})

/** Runs a test with a CLI. `answer` is what the operator types, or `undefined` if there is no terminal. */
const withCli = <E>(
  test: (
    cli: (command: string, answer?: string) => Effect.Effect<string>
  ) => Effect.Effect<void, E, Tenant.Tenant>
) => {
  const filename = path.join(temporaryFolder(), "jobs.db")
  const cli = Effect.fnUntraced(function*(command: string, answer?: string) {
    const chunks: Array<string> = []
    const out = { write: (text: string) => chunks.push(text) }
    const input = answer === undefined ? undefined : Readable.from([`${answer}\n`])
    const args = [...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`]
    yield* Effect.catch(runTo(args, { out, err: out, input }), (error) => Effect.sync(() => chunks.push(error.message)))
    return chunks.join("")
  })
  const tenant = Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))
  return Effect.provide(test(cli), [tenant, Logger.layer([])])
}

const kill = Effect.fnUntraced(function*(customer: string, count: number) {
  const jobs = Array.from({ length: count }, (_, n) => ({ id: [customer, n], data: { status: 503 } }))
  yield* Tenant.transact(Deliveries.addAll(jobs))
  yield* Layer.build(Deliveries.layerWorker(() => Effect.fail("no"), { concurrency: 200 }))
  yield* until(Tenant.transact(Deliveries.counts), ({ pending, running }) => pending + running === 0)
}, Effect.scoped)

it.live("the CLI says how many jobs it requeues and how old the oldest is, and the operator can decline", () =>
  withCli(Effect.fnUntraced(function*(cli) {
    const now = Date.now()
    const killAgo = (days: number, customer: string, count: number) =>
      Effect.gen(function*() {
        yield* jumpTo(now - days * DAY)
        const jobs = Array.from({ length: count }, (_, n) => ({ id: [customer, n], data: { status: 503 } }))
        yield* Tenant.transact(Deliveries.addAll(jobs))
        for (const _ of jobs) {
          const job = yield* Effect.flatMap(Deliveries.accept(), Effect.fromOption)
          yield* Tenant.transact(Deliveries.fail(job, "no"))
        }
      })
    yield* withManualTime(now - 8 * DAY)(Effect.andThen(killAgo(8, "zeta", 1), killAgo(2, "acme", 2)))
    const declined = (command: string) => cli(`jobs ${command}`, "n")
    assert.match(
      yield* declined("requeue-all deliveries"),
      /^This requeues 3 jobs. The oldest is 8d0h old.*\n.*\[y\/N]/
    )
    assert.include(yield* declined("requeue-all deliveries --prefix acme"), "2 jobs. The oldest is 2d0h old")
    assert.include(yield* declined("requeue-all deliveries --state finished"), "requeues 0 jobs")
    assert.include(yield* declined(`requeue deliveries ["zeta",0]`), "1 job, which is 8d0h old")
    assert.deepInclude(yield* Tenant.transact(Deliveries.counts), { pending: 0, dead: 3 })

    assert.match(yield* cli(`jobs requeue deliveries ["zeta",0]`, "y"), /8d0h old.*Requeued the job/s)
    assert.notInclude(yield* cli(`jobs requeue deliveries ["zeta",0]`, "n"), "old")
    assert.match(yield* cli("jobs requeue-all deliveries --prefix acme --yes", "n"), /2d0h old.*\nRequeued 2 jobs/)
  })))

it.live(
  "a question counts to the end, and only --yes gets a warning with lower bounds",
  () =>
    withCli(Effect.fnUntraced(function*(cli) {
      yield* kill("acme", 1_002)
      for (const command of ["jobs requeue-all deliveries", "jobs requeue-all deliveries --prefix acme"]) {
        assert.match(yield* cli(command, "n"), /requeues 1,002 jobs\. The oldest is \d/)
      }
      assert.match(
        yield* cli("jobs requeue-all deliveries --yes"),
        /requeues at least 1,001 jobs\. The oldest is at least .*Requeued 1,002 jobs/s
      )
    })),
  { tags: ["slow"] }
)

it.live("the CLI says how many durable actions it requeues, also without a terminal", () =>
  withCli(Effect.fnUntraced(function*(cli) {
    yield* Effect.scoped(Effect.gen(function*() {
      const shop = yield* Shop.start(shopBehaviour, { tuid: ["shop"] })
      yield* Effect.replicateEffect(shop.call("Order"), 3)
      yield* until(Tenant.transact(Admin.durableActions.counts("Shop")), ({ dead }) => dead === 3)
    })).pipe(Effect.provide(Shop.layerActions({ Charge: () => Effect.fail("no") })))
    const { items: [first] } = yield* Tenant.transact(Admin.durableActions.list("Shop"))
    assert.match(yield* cli(`durable-actions requeue Shop ${first!.id}`), /1 durable action, which is \d\w+ old/)
    assert.match(
      yield* cli("durable-actions requeue-all Shop"),
      /^This requeues 2 durable actions. The oldest is \d\w+ old.*\nRequeued 2/
    )
  })))

it.live("a durable action keeps its age when it is requeued, because it keeps its idempotency key", () =>
  withCli(Effect.fnUntraced(function*(cli) {
    const untilDead = until(Tenant.transact(Admin.durableActions.counts("Shop")), ({ dead }) => dead === 2)
    const actions = Shop.layerActions({ Charge: () => Effect.fail("no") })
    const order = Effect.flatMap(Shop.start(shopBehaviour, { tuid: ["shop"] }), (shop) => shop.call("Order"))
    yield* withManualTime(Date.now() - 8 * DAY)(
      Effect.provide(Effect.scoped(Effect.all([order, order, untilDead])), actions)
    )
    // The first action becomes a job at once, and the second waits behind it.
    assert.include(yield* cli("durable-actions requeue-all Shop"), "The oldest is 8d0h old")
    yield* Effect.provide(untilDead, Layer.provide(Shop.layerDurable(), actions))
    const { items } = yield* Tenant.transact(Admin.durableActions.list("Shop"))
    assert.lengthOf(items, 2)
    for (const { id } of items) assert.include(yield* cli(`durable-actions requeue Shop ${id}`, "n"), "is 8d0h old")
  })))

it.effect("a job that has paid through a workflow and is requeued on its last day does not pay again", () => {
  const Pay = Workflow.make("Pay", { payload: { order: Schema.String }, idempotencyKey: ({ order }) => order })
  const Orders = Jobs.make("orders", { data: Schema.String, maxAttempts: 1 })
  let charges = 0
  const charge = Activity.make({ name: "charge", execute: Effect.sync(() => void charges++) })
  const worker = Orders.layerWorker(({ data }) =>
    Effect.andThen(Pay.execute({ order: data }), Effect.fail("no receipt"))
  )
  const untilDead = Effect.andThen(DgenTest.awaitIdle(), Tenant.transact(Orders.getState("a")))
  return Effect.gen(function*() {
    yield* Tenant.transact(Orders.add("a", "a"))
    assert.strictEqual(yield* untilDead, "dead")
    yield* TestClock.adjust(30 * DAY - 60_000)
    yield* Tenant.transact(Orders.requeue("a"))
    assert.strictEqual(yield* untilDead, "dead")
    assert.strictEqual(charges, 1)
    yield* TestClock.adjust("1 hour")
    assert.isEmpty((yield* Tenant.transact(Admin.workflows.list())).items)
  }).pipe(Effect.provide(
    Layer.merge(worker, Pay.toLayer(() => charge)).pipe(
      Layer.provideMerge(DgenWorkflow.layer()),
      Layer.provideMerge(DgenTest.layer())
    )
  ))
})
