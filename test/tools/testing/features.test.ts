/** Tests the test helpers with subscriptions, event logs, projections, indexes and `callTx`. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Layer, Logger, Schema, Stream } from "effect"
import { DgenServer, Tenant, Transaction } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { writes } from "../../server/features/indexes/users.ts"
import { conflict, inTenant, interceptedTenant } from "../../server/support.ts"
import { countSleeps, inOwnTenantLayer } from "./application.ts"

const definition = {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ payload: Schema.Int, transactional: true }) },
  events: Schema.Number,
  eventRetention: "30 days"
} as const

class Unindexed extends DgenServer.Service<Unindexed>()("Account", definition) {}

class Account extends DgenServer.Service<Account>()("Account", {
  ...definition,
  indexes: { balance: DgenServer.index((balance: number) => [[balance]]) }
}) {}

const account = Account.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (amount, balance) => Effect.as(Account.emitSelfTx(amount), DgenServer.reply(undefined, balance + amount))
  }
})

const unindexed = Unindexed.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (amount, balance) => DgenServer.reply(undefined, balance + amount) }
})

/** Starts two layers that each run a host and both projections. Returns the events that one projection has consumed. */
const deploy = Effect.gen(function*() {
  const consumed: Array<number> = []
  const process = Layer.mergeAll(
    Account.layerHost(account),
    Account.layerProjection("list", (batch) => Effect.sync(() => consumed.push(...batch.map(({ event }) => event)))),
    Account.layerProjectionTx("count", (batch) => Transaction.add(["events"], batch.length))
  )
  yield* Layer.build(Layer.merge(process, inOwnTenantLayer(process)))
  return consumed
})

const transfer = (from: string, to: string) =>
  Tenant.transact(Effect.andThen(account.callTx("Add", -1, { tuid: [from] }), account.callTx("Add", 1, { tuid: [to] })))

const awaitIdle = DgenTest.awaitIdle({ timeout: "1 minute" })

const provide = <A, E, R>(test: Effect.Effect<A, E, R>) => Effect.provide(Effect.scoped(test), DgenTest.layer())

it.effect("awaitIdle waits for backfills and projections while the TestClock stands still", () =>
  provide(Effect.gen(function*() {
    for (let id = 0; id < 30; id++) yield* Tenant.transact(unindexed.callTx("Add", 7, { tuid: [id] }))
    const consumed = yield* deploy
    yield* Effect.replicateEffect(transfer("a", "b"), 10, { concurrency: "unbounded" })
    yield* awaitIdle
    assert.lengthOf(consumed, 20)
    assert.lengthOf((yield* Tenant.transact(Account.find("balance", { prefix: [7] }))).items, 30)
  })))

it.effect("a backfill that keeps conflicting completes while the TestClock stands still", () =>
  provide(Effect.gen(function*() {
    yield* Tenant.transact(unindexed.callTx("Add", 7, { tuid: ["a"] }))
    let conflicts = 0
    const writesEntry = writes("entry")
    const tenant = yield* interceptedTenant({
      before: (request) => writesEntry(request) && conflicts++ < 12 ? Effect.fail(conflict) : Effect.void
    })
    yield* inTenant(tenant)(
      Effect.andThen(Layer.build(Account.layerHost(account)), DgenTest.awaitIdle({ timeout: "20 seconds" }))
    )
    assert.isAbove(conflicts, 12)
    assert.lengthOf((yield* Tenant.transact(Account.find("balance", { prefix: [7] }))).items, 1)
  })))

it.effect("an idle year with subscriptions, retention, projections and indexes takes few sleeps", () =>
  provide(Effect.gen(function*() {
    const consumed = yield* deploy
    const client = yield* Account.client({ tuid: ["a"] })
    yield* Effect.forkScoped(Stream.runDrain(Stream.merge(client.changes, client.events())))
    yield* transfer("a", "b")
    const sleeps = yield* countSleeps
    yield* TestClock.adjust("365 days")
    assert.isBelow(sleeps(), 1_000)
    assert.isEmpty((yield* Tenant.transact(Account.readEvents({ tuid: ["a"] }))).items)
    yield* client.call("Add", 5)
    yield* awaitIdle
    assert.deepStrictEqual(consumed, [-1, 1, 5])
  })))

it.effect("strict mode detects an impure event and an impure projection", () =>
  provide(Effect.gen(function*() {
    let runs = 0
    const emit = Tenant.transact(Effect.suspend(() => Account.emitTx(runs++, { tuid: ["a"] })))
    assert.propertyVal(Cause.squash(yield* Effect.flip(Effect.sandbox(emit))), "_tag", "ImpureTransaction")
    const lines: Array<string> = []
    const impure = Account.layerProjectionTx("impure", () => Transaction.set(["runs"], Uint8Array.of(runs++)))
    yield* Layer.build(
      Layer.provide(impure, Logger.layer([Logger.make(({ cause }) => lines.push(Cause.pretty(cause)))]))
    )
    yield* transfer("a", "b")
    yield* awaitIdle
    assert.include(lines.join(), "ImpureTransaction")
  })))
