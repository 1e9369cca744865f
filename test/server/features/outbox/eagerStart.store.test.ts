/** Tests durable actions that the commit which requests them also leases to a worker of its process. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Latch, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { actionJobType } from "../../../../src/internal/server/features/outbox/storage.ts"
import { commitWith, controlledProcess, LEASE } from "../../../support/commits.ts"
import { assertConsistent } from "../../../support/races.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { untilTrue } from "../../../support/until.ts"
import { interceptedTenant, makeTests, until } from "../../support.ts"

const payload = Schema.String

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Order: DgenServer.call({ payload, transactional: true }),
    Pay: DgenServer.call({ payload })
  },
  actions: {
    Mail: DgenServer.durable({ payload, leaseTimeout: "10 seconds" }),
    Charge: DgenServer.durable({ payload, maxAttempts: 1 })
  }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: {
    // The yield lets the handlers of different shops overlap.
    Order: (item, count) =>
      Effect.as(Effect.yieldNow, DgenServer.reply(undefined, count + 1, [Shop.action("Mail", item)])),
    Pay: (item, count) => DgenServer.reply(undefined, count + 1, [Shop.action("Charge", item)])
  }
})

const MAIL = actionJobType("Shop", "Mail")
/** Part of the key under which an ended job is listed. */
const ENDED = "\x02ended\0"
const tuid = ["shop"]

const counts = Tenant.transact(Admin.durableActions.counts(Shop))
const untilDrained = until(counts, ({ pending, running }) => pending + running === 0)
const order = (item: string, server = tuid) =>
  Effect.flatMap(Shop.client({ tuid: server }), (client) => client.call("Order", item))

/** Starts a host. Its actions record their start, and those whose item begins with "slow" then wait for `proceed`. */
const startHost = Effect.gen(function*() {
  const runs: Array<{ readonly item: string; readonly id: string; readonly attempt: number }> = []
  const proceed = Latch.makeUnsafe()
  const run = (item: string, { attempt, id }: DgenServer.DurableContext) =>
    Effect.suspend(() => {
      runs.push({ item, id, attempt })
      return item.startsWith("slow") ? proceed.await : Effect.void
    })
  const actions = Shop.layerActions({ Mail: run, Charge: run })
  const context = yield* Layer.build(Layer.fresh(Layer.provide(Shop.layerHost(shop), actions)))
  yield* Effect.addFinalizer(() => proceed.open)
  const inHost = Effect.provideContext(context)
  // A worker takes no action eagerly before its first claim has found the queue empty.
  yield* inHost(Effect.andThen(order("first"), untilDrained))
  runs.length = 0
  return { runs, proceed, inHost, items: () => runs.map(({ item }) => item) }
})

/** Returns what each commit has done that has written the job of a call's action. */
const commitsOfJob = Effect.fnUntraced(function*(tag: "Order" | "Pay") {
  const commits: Array<"queue" | "lease" | "end"> = []
  const [writesJob, writesLease, writesEnd] = [commitWith("\x02job\0"), commitWith(LEASE), commitWith(ENDED)]
  const process = yield* interceptedTenant({
    after: (request) =>
      Effect.sync(() => {
        if (writesJob(request)) commits.push(writesEnd(request) ? "end" : writesLease(request) ? "lease" : "queue")
      })
  })
  const takeCommits = Effect.map(untilTrue(() => commits.includes("end")), () => commits.splice(0))
  const { inHost } = yield* Effect.provideContext(startHost, process)
  yield* takeCommits
  const call = Effect.flatMap(Shop.client({ tuid }), (client) => client.call(tag, "book"))
  yield* Effect.provideContext(inHost(call), process)
  return yield* takeCommits
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "eager-actions")

  describe(`${name}: eager starts of durable actions`, () => {
    live(
      "the commit that requests a single durable action leases it, and one more commit ends it",
      Effect.map(commitsOfJob("Order"), (commits) => assert.deepStrictEqual(commits, ["lease", "end"]))
    )

    live(
      "a durable action with only one attempt waits for a claim",
      Effect.map(commitsOfJob("Pay"), (commits) => assert.deepStrictEqual(commits, ["queue", "lease", "end"]))
    )

    live(
      "the caller gets its reply before an eagerly started action computes",
      Effect.gen(function*() {
        const { inHost, items } = yield* startHost
        assert.deepStrictEqual(yield* inHost(Effect.map(order("mail"), items)), [])
        yield* untilDrained
        assert.deepStrictEqual(items(), ["mail"])
      })
    )

    live(
      "strict mode does not blame a handler when the worker gets busy between the two runs",
      Effect.gen(function*() {
        const { inHost, items, proceed } = yield* startHost
        const shops = Array.makeBy(100, (n) => `slow ${n}`)
        yield* inHost(Effect.forEach(shops, (name) => order(name, [name]), { concurrency: "unbounded" }))
        yield* Effect.andThen(proceed.open, untilDrained)
        assert.sameMembers(items(), shops)
      }).pipe(Effect.provide(StrictMode.layer))
    )

    live(
      "durable actions that are requested while an eagerly started one runs follow it in their order",
      Effect.gen(function*() {
        const { inHost, items, proceed } = yield* startHost
        yield* inHost(Effect.forEach(["slow", "second", "third"], (item) => order(item)))
        yield* untilTrue(() => items().length > 0)
        assert.deepInclude(yield* counts, { running: 1, pending: 2 })
        yield* Effect.andThen(proceed.open, untilDrained)
        assert.deepStrictEqual(items(), ["slow", "second", "third"])
        yield* assertConsistent
      })
    )

    live(
      "a durable action does not start eagerly while its type is paused",
      Effect.gen(function*() {
        const other = yield* controlledProcess
        const { inHost, items } = yield* other.run(startHost)
        // The worker must not hear of the pause before the action is requested.
        const held = yield* other.hold("mail")
        yield* Effect.forkChild(other.run(inHost(order("mail"))))
        yield* Effect.all([held.reached, Tenant.transact(Admin.jobs.pause(MAIL)), held.release])
        yield* until(counts, ({ finished, pending }) => finished + pending === 2)
        assert.deepInclude(yield* counts, { running: 0, pending: 1 })
        assert.deepStrictEqual(items(), [])
        yield* Effect.andThen(Tenant.transact(Admin.jobs.resume(MAIL)), untilDrained)
        assert.deepStrictEqual(items(), ["mail"])
      })
    )

    live(
      "a durable action does not run if the transaction of its callTx removes it again",
      Effect.gen(function*() {
        const { inHost, items } = yield* startHost
        yield* inHost(Tenant.transact(Effect.gen(function*() {
          yield* shop.callTx("Order", "removed", { tuid })
          const { items: [job] } = yield* Admin.jobs.list(MAIL, { state: "pending" })
          yield* Admin.jobs.remove(MAIL, job!.id.json as string)
        })))
        yield* inHost(Effect.andThen(order("next"), untilDrained))
        assert.deepStrictEqual(items(), ["next"])
      })
    )

    live(
      "another process runs an eagerly started action with the same id when its lease has expired",
      Effect.gen(function*() {
        const frozen = yield* controlledProcess
        const first = yield* frozen.run(startHost)
        yield* frozen.run(first.inHost(order("slow")))
        yield* untilTrue(() => first.runs.length === 1)
        const runs: Array<unknown> = []
        const record = (item: string, { attempt, id }: DgenServer.DurableContext) =>
          Effect.sync(() => void runs.push({ item, id, attempt }))
        const worker = Layer.provide(Shop.layerDurable(), Shop.layerActions({ Mail: record, Charge: record }))
        yield* frozen.whileAsleep(Effect.andThen(Layer.build(worker), untilDrained))
        assert.deepStrictEqual(runs, [{ ...first.runs[0], attempt: 2 }])
      })
    )

    live(
      "a durable action runs once if the commit that requests it is first rejected",
      Effect.gen(function*() {
        const other = yield* controlledProcess
        const { inHost, runs } = yield* other.run(startHost)
        const lost = yield* other.lose(LEASE)
        yield* Effect.all([other.run(inHost(order("mail"))), lost.reached, untilDrained])
        assert.deepStrictEqual(runs.map(({ attempt, item }) => [item, attempt]), [["mail", 1]])
        yield* assertConsistent
      })
    )

    live(
      "a durable action runs once if the commit that ends it is first rejected",
      Effect.gen(function*() {
        const other = yield* controlledProcess
        const { inHost, items } = yield* other.run(startHost)
        const failed = yield* other.fail("Conflict", ENDED)
        yield* Effect.all([other.run(inHost(order("mail"))), failed.reached, untilDrained])
        assert.deepStrictEqual(items(), ["mail"])
        yield* assertConsistent
      })
    )
  })
})
