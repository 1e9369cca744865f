/** Tests that no path hands the application a state or a payload in which a renamed field would read as absent. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Result, Schema, type Scope, Stream } from "effect"
import { type Backend, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DataReleases } from "../../../src/internal/jobs/storage/dataFields.ts"
import { MessageReleases } from "../../../src/internal/server/storage/manifest/messageFields.ts"
import { StateReleases } from "../../../src/internal/server/storage/manifest/stateFields.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { runTransaction } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../server/support.ts"
import { inTable } from "../../support/matchers.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { COUPON, makeShop, withCoupon } from "./shop.ts"

const AMOUNT = Schema.optionalKey(Schema.Int)

/** Runs an effect in a process of its own, and waits until the time has moved on. */
const inProcess = <A, E>(effect: Effect.Effect<A, E, Backend.Backend | Tenant.Tenant | Scope.Scope>) =>
  Effect.scoped(Effect.flatMap(otherTenantLayer, (tenant) => inTenant(tenant)(Effect.scoped(effect)))).pipe(
    Effect.ensuring(Effect.sleep("10 millis"))
  )

const runBriefly = <A, E>(layer: Layer.Layer<A, E, Tenant.Tenant>) =>
  inProcess(Effect.andThen(Layer.build(Layer.fresh(layer)), Effect.sleep("3 seconds")))

/** Leaves the store as a build of the library does that notes no releases. */
const forgetReleases = Effect.flatMap(CurrentTenant, (tenant) =>
  runTransaction(tenant, (tx) =>
    Effect.sync(() => {
      StateReleases.in(tx.prefix, ["Wallet"]).clear(tx, [])
      MessageReleases.in(tx.prefix, ["Order"]).clear(tx, [])
      DataReleases.in(tx.prefix, ["charges"]).clear(tx, [])
    })))

type State = Readonly<Record<string, number>>

/** Returns a release of a wallet. `Add` adds its amount to each of `fields`, and answers with the first one. */
const makeWallet = (
  fields: ReadonlyArray<string>,
  { hosted = true, state = Schema.Struct(Object.fromEntries(fields.map((field) => [field, AMOUNT]))) as Schema.Top } =
    {}
) => {
  class Wallet extends DgenServer.Service<Wallet>()("Wallet", {
    hosted: hosted as true,
    state: state as Schema.Codec<State>,
    messages: {
      Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int, transactional: true }),
      SetPin: DgenServer.cast({ payload: Schema.Redacted(Schema.String) })
    }
  }) {}
  const behaviour = Wallet.behaviour({
    init: Effect.succeed({}),
    handlers: {
      Add: (amount, old) => {
        const next = { ...old, ...Object.fromEntries(fields.map((field) => [field, (old[field] ?? 0) + amount])) }
        return DgenServer.reply(next[fields[0]!]!, next)
      },
      SetPin: (_, old) => DgenServer.noReply(old)
    }
  })
  const client = (id = "ada") => Wallet.client({ tuid: [id] })
  const call = (amount: number, id?: string) => Effect.flatMap(client(id), (wallet) => wallet.call("Add", amount))
  // The type is that of a hosted definition, which has no `start`.
  const start = (...args: Array<unknown>): Effect.Effect<unknown, Error> => (Wallet as any).start(...args)
  return {
    client,
    call,
    layer: Wallet.layerHost(behaviour),
    host: (amount: number, id?: string) =>
      inProcess(Effect.andThen(Layer.build(Wallet.layerHost(behaviour)), call(amount, id))),
    callTx: (amount: number) => inProcess(Tenant.transact(behaviour.callTx("Add", amount, { tuid: ["ada"] }))),
    started: (amount: number) => inProcess(Effect.andThen(start(behaviour, { tuid: ["ada"] }), call(amount))),
    read: inProcess(Effect.flatMap(client(), (wallet) => wallet.state))
  }
}

const assertRefused = <R>(effect: Effect.Effect<unknown, unknown, R>, from = "credit", to = "balance") =>
  Effect.map(Effect.orDie(Effect.flip(effect)), (error) => {
    assert.include(error, { _tag: "StateError", reason: "SchemaMismatch" })
    assert.include((error as Error).message, `Schema.encodeKeys({ ${to}: "${from}" })`)
    assert.include((error as Error).message, `${from}: Schema.optionalKey(Schema.Unknown)`)
  })

storeSuite((name, backend) => {
  const test = makeTests(backend, "renamed fields")
  const [credit, balance] = [makeWallet(["credit"]), makeWallet(["balance"])]

  describe(`${name}: a state with a renamed field`, () => {
    test(
      "a host runs no handler on such a state, serves the others, and leaves the state whole for a rollback",
      Effect.gen(function*() {
        yield* credit.host(100)
        const error = yield* inProcess(
          Effect.andThen(Layer.build(balance.layer), inProcess(Effect.flip(balance.call(5))))
        )
        assert.include(error.message, "The server cannot load its state")
        assert.strictEqual(yield* balance.host(7, "bob"), 7)
        // The refused call is still queued.
        assert.strictEqual(yield* credit.host(1), 106)
        assert.deepStrictEqual(yield* credit.read, { credit: 106 })
      })
    )

    test(
      "readers, subscribers and callTx refuse such a state before any new host has started",
      Effect.gen(function*() {
        yield* credit.host(100)
        yield* assertRefused(balance.read)
        yield* assertRefused(inProcess(Effect.flatMap(balance.client(), ({ changes }) => Stream.runHead(changes))))
        yield* assertRefused(balance.callTx(5))
        assert.strictEqual(yield* credit.callTx(5), 105)
      })
    )

    for (const path of ["callTx", "started"] as const) {
      const release = (...fields: Array<string>) => makeWallet(fields, { hosted: path === "callTx" })[path]

      test(
        `without any host, a rename is refused, and a field that was removed a release earlier is not (${path})`,
        Effect.gen(function*() {
          yield* release("credit", "points")(100)
          yield* release("credit")(1)
          assert.strictEqual(yield* release("credit", "level")(1), 102)
          yield* assertRefused(release("balance", "level")(5))
        })
      )
    }

    test(
      "a state that is too large for one read is refused too",
      Effect.gen(function*() {
        const notes = Schema.String.pipe(Schema.withDecodingDefaultKey(Effect.succeed("x".repeat(600_000))))
        const large = (field: string) => makeWallet([field], { state: Schema.Struct({ notes, [field]: AMOUNT }) })
        yield* large("credit").callTx(100)
        yield* large("credit").callTx(1)
        yield* assertRefused(large("balance").callTx(5))
        yield* assertRefused(large("balance").read)
      })
    )

    test(
      "each line that the error gives makes the state readable",
      Effect.gen(function*() {
        yield* credit.host(100)
        yield* balance.host(1, "bob")
        const renamed = Schema.Struct({ balance: AMOUNT }).pipe(Schema.encodeKeys({ balance: "credit" }))
        assert.strictEqual(yield* makeWallet(["balance"], { state: renamed }).host(5), 105)
        const unrelated = Schema.Struct({ balance: AMOUNT, credit: Schema.optionalKey(Schema.Unknown) })
        assert.strictEqual(yield* makeWallet(["balance"], { state: unrelated }).host(5), 5)
        assert.deepStrictEqual(yield* credit.read, { credit: 105 })
      })
    )

    test(
      "after a repair with encodeKeys, a state that was meanwhile stored under the new name is refused",
      Effect.gen(function*() {
        yield* credit.host(1, "bob")
        yield* balance.host(7)
        const renamed = Schema.Struct({ balance: AMOUNT }).pipe(Schema.encodeKeys({ balance: "credit" }))
        const { message } = yield* Effect.flip(makeWallet(["balance"], { state: renamed }).callTx(1))
        assert.include(message, `read "credit" if "balance" is absent`)
        assert.strictEqual(yield* makeWallet(["balance", "credit"]).host(1), 8)
      })
    )

    test(
      "a state that has slept through a second rename is still refused",
      Effect.gen(function*() {
        yield* credit.host(100)
        yield* balance.host(1, "bob")
        yield* makeWallet(["funds"]).host(1, "cy")
        yield* assertRefused(makeWallet(["funds"]).read, "credit", "funds")
      })
    )

    test(
      "neither a rollback of a rename nor a new field after the rollback of another is refused",
      Effect.gen(function*() {
        yield* credit.host(1, "bob")
        yield* balance.host(1)
        assert.strictEqual(yield* credit.host(100), 100)
        yield* makeWallet(["credit", "points"]).host(1)
        yield* credit.host(1)
        assert.strictEqual(yield* makeWallet(["credit", "level"]).host(1), 103)
      })
    )

    test(
      "a script with old schemas does not hide a rename of the hosts",
      Effect.gen(function*() {
        const old = makeWallet(["visits"])
        yield* old.host(1)
        yield* makeWallet(["visits", "credit"]).host(100)
        yield* old.callTx(1)
        yield* assertRefused(makeWallet(["visits", "balance"]).read)
      })
    )

    test(
      "a rename together with an upgrade of the library is refused, even if a sender writes the manifest first",
      Effect.gen(function*() {
        yield* credit.host(100)
        yield* forgetReleases
        yield* assertRefused(balance.read)
        const pin = Schema.decodeSync(Schema.RedactedFromValue(Schema.String))("1234")
        yield* inProcess(Effect.flatMap(balance.client("bob"), (wallet) => wallet.cast("SetPin", pin)))
        yield* assertRefused(balance.read)
      })
    )

    test(
      "an application that only upgrades the library is not refused",
      Effect.gen(function*() {
        yield* credit.host(100)
        yield* balance.host(1, "bob")
        yield* forgetReleases
        assert.deepStrictEqual(yield* balance.read, {})
        assert.strictEqual(yield* balance.host(5), 5)
      })
    )

    test(
      "a state is read without the stored releases, unless it has an undeclared field with an empty sibling",
      Effect.gen(function*() {
        yield* makeWallet(["credit", "points"]).host(100)
        const reads: Array<Uint8Array> = []
        const inReader = inTenant(yield* interceptedTenant({ reads: (begin) => reads.push(begin) }))
        const countReads = (...fields: Array<string>) =>
          inReader(Effect.flatMap(makeWallet(fields).client(), (wallet) => wallet.state)).pipe(
            Effect.ignore,
            Effect.map(() => reads.splice(0).filter(inTable(StateReleases)).length)
          )
        assert.strictEqual(yield* countReads("credit", "points", "level"), 0)
        assert.strictEqual(yield* countReads("credit"), 0)
        assert.strictEqual(yield* countReads("credit", "level"), 1)
      })
    )
  })

  describe(`${name}: work with a renamed field`, () => {
    const VOUCHER = { voucher: Schema.optionalKey(Schema.String) }

    test(
      "a message, a timer, a job, a durable action and a workflow with a renamed field wait for a rollback",
      Effect.gen(function*() {
        const runs: Array<string> = []
        const [old, renamed] = [makeShop(runs, COUPON), makeShop(runs, VOUCHER)]
        yield* runBriefly(old.receivers)
        // This host stores the durable action, and stops before it can run it.
        const stuck = old.Order.layerActions({ Charge: () => Effect.never, Report: () => Effect.void })
        yield* inProcess(Effect.gen(function*() {
          yield* Layer.build(Layer.provide(old.Order.layerHost(old.behaviour, { shutdownGrace: 0 }), stuck))
          const order = yield* old.Order.client({ tuid: ["action"] })
          yield* Effect.andThen(order.cast("Bill", withCoupon("a")), order.call("Ping"))
        }))
        yield* (yield* old.Order.client({ tuid: ["cast"] })).cast("Pay", withCoupon("a"))
        yield* (yield* old.Order.client({ tuid: ["timer"] })).castLater("Pay", withCoupon("a"), { delay: "1 second" })
        yield* Tenant.transact(Effect.all([old.Charges.add(1, withCoupon("a")), old.Charges.add(2, { id: "b" })]))
        yield* Effect.provide(old.Checkout.execute(withCoupon("a"), { discard: true }), DgenWorkflow.layer())
        yield* runBriefly(renamed.receivers)
        assert.deepStrictEqual(runs.splice(0), ["job undefined"])
        yield* Layer.build(Layer.fresh(old.receivers))
        yield* until(Effect.succeed(runs), () => runs.length === 5)
        assert.deepStrictEqual(runs.sort(), ["action HALF", "cast HALF", "job HALF", "timer HALF", "workflow HALF"])
      })
    )

    const makeQuotes = (...fields: Array<string>) =>
      Jobs.make("quotes", { data: Schema.Struct(Object.fromEntries(fields.map((field) => [field, AMOUNT]))) })
    const Invoices = Jobs.make("invoices", { data: Schema.Null })

    /** Stores the finished job "done", on which an invoice depends, and the pending job "later". */
    const storeQuotes = Effect.gen(function*() {
      const Quotes = makeQuotes("rebate")
      yield* Tenant.transact(Effect.all([
        Quotes.add("done", { rebate: 40 }),
        Quotes.add("later", { rebate: 40 }, { delay: "1 day" }),
        Invoices.add("first", null, { dependsOn: { job: Quotes, id: "done" } })
      ]))
      yield* inProcess(Effect.andThen(Layer.build(Quotes.layerWorker(() => Effect.void)), Quotes.awaitEnd("done")))
    })

    test(
      "the readers of a job refuse data with a renamed field before any new worker has started",
      Effect.gen(function*() {
        yield* storeQuotes
        const Quotes = makeQuotes("discount")
        const errors = [
          yield* Effect.flip(Tenant.transact(Quotes.getData("later"))),
          yield* Effect.flip(Tenant.transact(Invoices.results("first", Quotes))),
          yield* Effect.flip(Stream.runHead(Quotes.changes("later"))),
          yield* Effect.flip(Effect.flatMap(
            Tenant.transact(Quotes.list({ state: "pending" })),
            ({ items }) => Effect.fromResult(items[0]!.data)
          ))
        ]
        for (const { message } of errors) assert.include(message, `"rebate" seems to be renamed to "discount"`)
        yield* Quotes.removeAll({
          state: "pending",
          where: ({ data }) => Result.isSuccess(data) && data.success["discount"] === undefined
        })
        assert.deepStrictEqual(yield* Tenant.transact(makeQuotes("rebate").getData("later")), { rebate: 40 })
        assert.deepStrictEqual(yield* Tenant.transact(Quotes.getData("done")), {})
      })
    )

    test(
      "the readers of a job accept a field that was removed a release before another was added",
      Effect.gen(function*() {
        yield* storeQuotes
        yield* runBriefly(makeQuotes().layerWorker(() => Effect.void))
        assert.deepStrictEqual(yield* Tenant.transact(makeQuotes("tip").getData("later")), {})
      })
    )

    test(
      "the handler of dead letters receives a payload with a renamed field in its stored form",
      Effect.gen(function*() {
        const [old, renamed] = [makeShop([], COUPON), makeShop([], VOUCHER)]
        yield* runBriefly(old.receivers)
        yield* (yield* old.Order.client({ tuid: ["cast"] })).cast("Pay", withCoupon("a"))
        const received = yield* Deferred.make<unknown>()
        yield* Layer.build(Layer.provide(renamed.Order.layerHost(renamed.behaviour, { undecodableGrace: 0 }), [
          renamed.Order.layerActions({ Charge: () => Effect.void, Report: () => Effect.void }),
          renamed.Order.layerDeadLetter(({ payload }) => Effect.asVoid(Deferred.succeed(received, payload)))
        ]))
        assert.property(yield* Deferred.await(received), "coupon")
      })
    )

    for (const isUpgradeOnly of [false, true]) {
      test(
        `after an upgrade of the library, a job ${
          isUpgradeOnly ? "runs as before" : "with a field that the upgrade renames waits"
        }`,
        Effect.gen(function*() {
          const runs: Array<string> = []
          const [old, renamed] = [makeShop(runs, COUPON), makeShop(runs, VOUCHER)]
          for (const { worker } of isUpgradeOnly ? [old, renamed] : [old]) yield* runBriefly(worker)
          yield* forgetReleases
          yield* Tenant.transact(old.Charges.add(1, withCoupon("a")))
          yield* runBriefly(renamed.worker)
          assert.deepStrictEqual(runs, isUpgradeOnly ? ["job undefined"] : [])
        })
      )
    }
  })
})
