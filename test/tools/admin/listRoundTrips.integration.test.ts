/** Counts the round trips of the lists on PostgreSQL. A list must not wait for one for each of its rows. */
import { assert, describe, it } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Logger, Schema, type Scope } from "effect"
import { Admin, Backend, DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant, type Transaction } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { findMatchesWithStates } from "../../../src/internal/tools/admin/search/search.ts"
import { indexOperations } from "../../../src/internal/tools/admin/servers/indexes.ts"
import type { ServerPage } from "../../../src/internal/tools/dashboard/queries/server.ts"
import { countingProxy } from "../../backend/postgres/countingProxy.ts"
import { freshSchema, server } from "../../backend/postgres/support.ts"
import { withoutListenerChecks, withoutTimersFrom } from "../../support/fallbackTimers.ts"
import { until } from "../../support/until.ts"
import { mountDashboard, tuidParam } from "../dashboard/support.ts"

const ROWS = 100

const range = (count: number) => Arr.range(0, count - 1)

/** Opens a new store. `count` reads it through a proxy, and `seed` goes around that proxy, so that its work is not counted. */
const openStore = Effect.gen(function*() {
  yield* withoutListenerChecks
  // The driver ends the snapshot of a connection that stays idle, which a slow machine would add to the counts.
  yield* withoutTimersFrom(100)
  const [proxy, schema] = [yield* countingProxy(server), freshSchema()]
  const open = (url: string) =>
    Layer.build(Layer.fresh(Layer.provideMerge(Tenant.layer(["shop"]), PostgresBackend.layer({ url, schema }))))
  const [direct, counted] = [yield* open(server.url), yield* open(proxy.url)]
  const measure = Effect.fnUntraced(
    function*<R>(list: Effect.Effect<{ readonly items: { length: number } }, unknown, R>) {
      const before = proxy.roundTrips()
      const { items } = yield* Effect.provide(list, counted)
      return { rows: items.length, roundTrips: proxy.roundTrips() - before }
    }
  )
  return {
    seed: <A, E, R>(effect: Effect.Effect<A, E, R>) => Effect.provide(effect, direct),
    /** Asserts the rows of a list and its round trips. The first run opens the connections, so the lower count applies. */
    count: Effect.fnUntraced(function*<R>(
      name: string,
      list: Effect.Effect<{ readonly items: { length: number } }, unknown, R>,
      expected: { readonly rows: number; readonly maxRoundTrips: number }
    ) {
      const [first, second] = [yield* measure(list), yield* measure(list)]
      assert.strictEqual(second.rows, expected.rows, name)
      assert.isAtMost(Math.min(first.roundTrips, second.roundTrips), expected.maxRoundTrips, name)
    })
  }
})

const test = (title: string, body: Effect.Effect<void, unknown, Scope.Scope>) =>
  it.live(title, () => Effect.provide(body, Logger.layer([])))

const defineCart = (name: string) => {
  class Cart extends DgenServer.Service<Cart>()(name, {
    hosted: true,
    state: Schema.Int,
    events: Schema.Int,
    indexes: { byCount: DgenServer.index((count: number) => [[count]]) },
    messages: { Add: DgenServer.call({ transactional: true }), Crash: DgenServer.cast() }
  }) {}
  const behaviour = Cart.behaviour({
    init: Effect.succeed(0),
    handlers: { Add: (_, count) => DgenServer.reply(undefined, count + 1), Crash: () => Effect.die("crash") }
  })
  return { Cart, behaviour }
}

const { transact } = Tenant

const eachInTransaction = <E>(
  count: number,
  run: (index: number) => Effect.Effect<unknown, E, Transaction.Transaction>
) => Effect.forEach(Arr.chunksOf(range(count), 25), (indexes) => transact(Effect.forEach(indexes, run)))

describe("the round trips of lists", () => {
  test(
    "100 servers take at most ten, in Admin and in the dashboard, also if some have only a message",
    Effect.gen(function*() {
      const { count, seed } = yield* openStore
      const { behaviour, Cart } = defineCart("Cart")
      yield* seed(
        eachInTransaction(3 * ROWS, (n) =>
          n === 40 || n === 41
            ? Cart.castTx("Crash", { tuid: ["cart", n] })
            : behaviour.callTx("Add", { tuid: ["cart", n] }))
      )
      const expected = { rows: ROWS, maxRoundTrips: 10 }
      yield* count("servers of a definition", transact(Admin.servers.list({ definition: "Cart" })), expected)
      yield* count("servers", transact(Admin.servers.list()), expected)
      const { cursor } = yield* seed(transact(Admin.servers.list()))
      yield* count("their second page", transact(Admin.servers.list({ cursor })), expected)
      yield* count("servers with a prefix", transact(Admin.servers.list({ prefix: ["cart"] })), expected)
      yield* count("the client's list", transact(Cart.list()), { rows: ROWS, maxRoundTrips: 3 })
      const dashboard = Effect.gen(function*() {
        const request = yield* mountDashboard({ authorize: () => Effect.succeed(true) })
        const response = yield* request("/dgen/api/servers.list")
        return (yield* Effect.promise(() => response.json())) as { readonly items: Array<unknown> }
      })
      yield* count("the dashboard", dashboard, expected)
      yield* count("a search", findMatchesWithStates({ text: "cart", limit: 20 }), { rows: 20, maxRoundTrips: 20 })
    })
  )

  test(
    "the dashboard's page of a server takes as few for a state of 500 rows as for a small one",
    Effect.gen(function*() {
      const { count, seed } = yield* openStore
      class Board extends DgenServer.Service<Board>()("Board", {
        hosted: true,
        state: Schema.Record(Schema.String, Schema.String),
        messages: { Fill: DgenServer.call({ payload: Schema.Int, transactional: true }) }
      }) {}
      const makeState = (size: number) => Object.fromEntries(range(size).map((n) => [`${n}`, "x".repeat(200)]))
      const board = Board.behaviour({
        init: Effect.succeed({}),
        handlers: { Fill: (size) => DgenServer.reply(undefined, makeState(size)) }
      })
      for (const size of [1, 500]) {
        yield* seed(transact(board.callTx("Fill", size, { tuid: [size] })))
        const page = Effect.gen(function*() {
          const request = yield* mountDashboard({ authorize: () => Effect.succeed(true) })
          const response = yield* request(`/dgen/api/server?definition=Board&tuid=${tuidParam(size)}`)
          const { server } = (yield* Effect.promise(() => response.json())) as ServerPage
          assert.strictEqual(server.state?._tag, "Shown")
          return { items: [server] }
        })
        yield* count(`a state of ${size} rows`, page, { rows: 1, maxRoundTrips: 7 })
      }
    })
  )

  test(
    "servers that no host has handled, and their messages",
    Effect.gen(function*() {
      const { count, seed } = yield* openStore
      const { Cart } = defineCart("Cart")
      yield* seed(eachInTransaction(3 * ROWS, (n) => Cart.castTx("Crash", { tuid: [`cart-${n}`] })))
      yield* seed(eachInTransaction(ROWS - 1, () => Cart.castTx("Crash", { tuid: ["cart-0"] })))
      yield* count("stateless servers", transact(Admin.servers.list()), { rows: ROWS, maxRoundTrips: 16 })
      yield* count("stuck servers", transact(Admin.servers.list({ stuck: true })), { rows: ROWS, maxRoundTrips: 20 })
      yield* count("a queue", transact(Admin.servers.queue("Cart", ["cart-0"], { limit: ROWS })), {
        rows: ROWS,
        maxRoundTrips: 8
      })
      const { items } = yield* seed(transact(Admin.servers.queue("Cart", ["cart-0"], { limit: ROWS })))
      for (const { id } of items) yield* seed(transact(Admin.messages.deadLetter("Cart", ["cart-0"], id)))
      yield* count("dead letters", transact(Admin.deadLetters.list("Cart", ["cart-0"], { limit: ROWS })), {
        rows: ROWS,
        maxRoundTrips: 8
      })
    })
  )

  test(
    "twenty definitions, with their projections, indexes, processes and problems",
    Effect.gen(function*() {
      const { count, seed } = yield* openStore
      for (const { behaviour, Cart } of range(20).map((n) => defineCart(`Cart${n}`))) {
        yield* seed(Layer.build(Layer.mergeAll(
          Cart.layerHost(behaviour),
          Cart.layerProjection("totals", () => Effect.void),
          Cart.layerProjection("search", () => Effect.void)
        )))
        yield* seed(eachInTransaction(5, (n) => behaviour.callTx("Add", { tuid: [n] })))
      }
      yield* seed(until(transact(Admin.projections.list()), ({ items }) => items.length === 40))
      yield* count("the servers of all", transact(Admin.servers.list()), { rows: ROWS, maxRoundTrips: 10 })
      yield* count("the stuck servers of all", transact(Admin.servers.list({ stuck: true })), {
        rows: 0,
        maxRoundTrips: 12
      })
      yield* count("projections", transact(Admin.projections.list()), { rows: 40, maxRoundTrips: 12 })
      yield* count("indexes", transact(indexOperations.list.call({})), { rows: 20, maxRoundTrips: 12 })
      const definitions = Effect.map(transact(Admin.tenants.stats()), ({ definitions }) => ({ items: definitions }))
      yield* count("definitions", definitions, { rows: 20, maxRoundTrips: 12 })
      yield* count("processes", Admin.processes.list(), { rows: 1, maxRoundTrips: 12 })
      yield* count("problems", Admin.tenants.problems(), { rows: 0, maxRoundTrips: 90 })
    })
  )

  test(
    "100 job types, with their jobs, keys, schedules and problems",
    Effect.gen(function*() {
      const { count, seed } = yield* openStore
      const types = range(ROWS).map((n) => Jobs.make(`mail-${n}`, { data: Schema.Null }))
      const [first] = types as Arr.NonEmptyArray<typeof types[number]>
      yield* seed(eachInTransaction(ROWS, (n) => types[n]!.add("welcome", null)))
      yield* seed(eachInTransaction(ROWS - 1, (n) => first.add(`order-${n}`, null, { concurrencyKey: `shop-${n}` })))
      const crons = types.slice(0, 20).map((type) => type.layerCron("yearly", { cron: "0 3 29 2 *", data: () => null }))
      yield* seed(Effect.scoped(Effect.andThen(
        Effect.forEach(crons, (cron) => Layer.build(cron)),
        until(transact(Admin.schedules.list(types[19]!.type)), ({ items }) => items.length === 1)
      )))
      yield* count("job types", transact(Admin.jobs.types()), { rows: ROWS, maxRoundTrips: 16 })
      yield* count("jobs", transact(Admin.jobs.list("mail-0")), { rows: ROWS, maxRoundTrips: 8 })
      yield* count("the client's jobs", transact(first.list({ state: "pending" })), { rows: ROWS, maxRoundTrips: 8 })
      yield* count("keys", transact(Admin.jobs.keys("mail-0")), { rows: ROWS, maxRoundTrips: 12 })
      // Only the CLI and the dashboard list the schedules of all types, so the signature requires a type.
      yield* count("schedules", transact(Admin.schedules.list(undefined as never)), { rows: 20, maxRoundTrips: 12 })
      yield* count("a search in all types", findMatchesWithStates({ text: "welcome", limit: 20 }), {
        rows: 20,
        maxRoundTrips: 20
      })
      yield* count("a search in one type", findMatchesWithStates({ text: "order", limit: 20 }), {
        rows: 20,
        maxRoundTrips: 20
      })
      yield* count("problems of jobs", Admin.tenants.problems(), { rows: 0, maxRoundTrips: 50 })
    })
  )

  test(
    "fifty workflows, with their executions and problems",
    Effect.gen(function*() {
      const { count, seed } = yield* openStore
      const workflows = range(50).map((n) =>
        Workflow.make(`Order${n}`, { payload: { key: Schema.String }, idempotencyKey: ({ key }) => key })
      )
      yield* seed(eachInTransaction(ROWS, (n) => DgenWorkflow.startTx(workflows[n % 50]!, { key: `order-${n}` })))
      yield* count("workflows", transact(Admin.workflows.types({ limit: 50 })), { rows: 50, maxRoundTrips: 16 })
      yield* count("executions", transact(Admin.workflows.list()), { rows: ROWS, maxRoundTrips: 16 })
      yield* count("a search for executions", findMatchesWithStates({ text: "order", limit: 20 }), {
        rows: 20,
        maxRoundTrips: 25
      })
      yield* count("problems of workflows", Admin.tenants.problems(), { rows: 0, maxRoundTrips: 50 })
    })
  )

  test(
    "100 tenants, of which half are below another path",
    Effect.gen(function*() {
      const { count, seed } = yield* openStore
      const { directory } = yield* seed(Effect.service(Backend.Backend))
      for (const n of range(ROWS - 1)) yield* directory.open(n % 2 === 0 ? [`shop-${n}`] : [`shop-${n}`, "live"])
      yield* count("tenants", Admin.tenants.list(), { rows: ROWS, maxRoundTrips: 16 })
    })
  )
})
