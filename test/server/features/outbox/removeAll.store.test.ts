/** Tests that `Admin.jobs.removeAll` also removes the durable actions that wait behind an earlier one. */
import { assert } from "@effect/vitest"
import { Array, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { assertConsistent } from "../../../jobs/queues.ts"
import { jobsSuite } from "../../../jobs/suite.ts"
import { overtake } from "../../../support/commits.ts"
import { until } from "../../../support/until.ts"

const { transact } = Tenant
const Tag = Schema.Literals(["Mail", "Ship"])
const MAIL = ["effect-dgen/durable", "Order", "Mail"]

class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  state: Schema.Array(Schema.String),
  messages: {
    Place: DgenServer.call({ payload: Schema.Array(Tag), transactional: true }),
    Mailed: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.Null) })
  },
  actions: { Mail: DgenServer.durable({ success: Schema.Null, onEnd: "Mailed" }), Ship: DgenServer.durable({}) }
}) {}

const order = Order.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Place: (tags, ends) => DgenServer.reply(undefined, ends, tags.map((tag) => Order.action(tag, undefined))),
    Mailed: ({ outcome }, ends) => DgenServer.noReply([...ends, outcome._tag])
  }
})

const place = (name: string, tags: ReadonlyArray<typeof Tag.Type>) =>
  transact(order.callTx("Place", tags, { tuid: [name] }))

const counts = transact(Admin.durableActions.counts(Order))

jobsSuite("removing all durable actions of a tag", ({ live }) => {
  live(
    "no removed action runs after the resume, each reports its end once, and the actions with another tag run",
    Effect.gen(function*() {
      yield* place("ada", ["Mail", "Mail", "Mail"])
      yield* place("bob", ["Ship", "Mail", "Ship"])
      yield* transact(Admin.tenants.pause())
      assert.strictEqual(yield* Admin.jobs.removeAll(MAIL), 4)
      yield* assertConsistent

      const ran: Array<string> = []
      const run = (tag: string) => () => Effect.as(Effect.sync(() => ran.push(tag)), null)
      yield* transact(Admin.tenants.resume())
      yield* Layer.build(
        Layer.provide(Order.layerHost(order), Order.layerActions({ Mail: run("Mail"), Ship: run("Ship") }))
      )
      yield* until(counts, ({ pending, running }) => pending + running === 0)
      const ends = yield* until(transact(Order.statesTx([["ada"], ["bob"]])), (all) => all.flat().length >= 4)
      assert.deepStrictEqual([ran, ends], [["Ship", "Ship"], [["Dead", "Dead", "Dead"], ["Dead"]]])
    })
  )

  live(
    "a filter that selects no pending action spares the waiting ones, and one that does removes several pages of them",
    Effect.gen(function*() {
      for (const name of ["ada", "bob", "eve"]) yield* place(name, Array.replicate("Mail" as const, 50))
      assert.strictEqual(yield* Admin.jobs.removeAll(MAIL, { state: "dead" }), 0)
      assert.strictEqual(yield* Admin.jobs.removeAll(MAIL, { prefix: ["ada"] }), 0)
      assert.strictEqual(yield* Admin.jobs.removeAll(MAIL, { state: "pending" }), 150)
      assert.strictEqual((yield* counts).pending, 0)
    })
  )

  live(
    "an action that becomes a job during the removal is removed only once",
    Effect.gen(function*() {
      yield* place("ada", ["Mail", "Mail"])
      const [head] = (yield* transact(Admin.durableActions.list(Order))).items
      const [removed] = yield* overtake(Admin.jobs.removeAll(MAIL), transact(Admin.jobs.remove(MAIL, head!.id)))
      assert.deepStrictEqual([removed, (yield* counts).pending], [1, 0])
      yield* assertConsistent
    })
  )
})
