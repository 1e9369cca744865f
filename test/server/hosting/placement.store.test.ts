/** Tests hosted servers: activation, the rows that an idle server keeps, and placement across hosts. */
import { assert, describe } from "@effect/vitest"
import { Context, Deferred, Duration, Effect, Exit, Fiber, Layer, Schema, Scope } from "effect"
import { Admin, DgenServer, Tenant, type Tuple } from "effect-dgen"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { ReadyMarkers } from "../../../src/internal/queue/readyIndex.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { failWithDefect } from "../../support/defects.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { atOnce } from "../../support/within.ts"
import {
  failureOf,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  scan,
  serverKeys,
  until
} from "../support.ts"

class Rejected extends Schema.TaggedError<Rejected>()("Rejected", {}) {}

class Cart extends DgenServer.Service<Cart>()("Cart", {
  state: Schema.Struct({ items: Schema.Array(Schema.String) }),
  hosted: true,
  messages: {
    Add: DgenServer.cast({ payload: { sku: Schema.String } }),
    Later: DgenServer.cast({ payload: { sku: Schema.String } }),
    Items: DgenServer.call({ success: Schema.Array(Schema.String) }),
    Put: DgenServer.call({ payload: { sku: Schema.String }, success: Schema.Int }),
    Pay: DgenServer.call({ success: Schema.String, locks: true }),
    Transfer: DgenServer.cast({ payload: { sku: Schema.String, to: Schema.Int } }),
    /** Casts to another cart and then fails, so the cast is rolled back. */
    TransferAndFail: DgenServer.call({ payload: { sku: Schema.String, to: Schema.Int }, error: Rejected }),
    Ping: DgenServer.info()
  }
}) {}

const behaviour = Cart.behaviour({
  init: ({ tuid }) => Effect.succeed({ items: [`of ${tuid[1]}`] }),
  handlers: {
    Add: ({ sku }, state) => DgenServer.noReply({ items: [...state.items, sku] }),
    Later: ({ sku }, state) => Effect.as(Cart.castSelfTx("Add", { sku }), DgenServer.noReply(state)),
    Put: ({ sku }, state) => DgenServer.reply(state.items.length + 1, { items: [...state.items, sku] }),
    Items: (_, state) => DgenServer.reply(state.items, state),
    Pay: (_, state) => DgenServer.lock(state),
    Transfer: ({ sku, to }, state) =>
      Effect.as(Cart.castTx("Add", { sku }, { tuid: ["cart", to] }), DgenServer.noReply(state)),
    TransferAndFail: ({ sku, to }) =>
      Effect.andThen(Cart.castTx("Add", { sku }, { tuid: ["cart", to] }), Effect.fail(new Rejected())),
    Ping: (_, state) => DgenServer.noReply(state)
  }
})

/** Supplies the effect that the locked handler runs. */
class Payments extends Context.Service<Payments, { readonly pay: Effect.Effect<void> }>()("test/Payments") {}

const locked = Cart.layerLocked({
  Pay: (_, state) => Effect.flatMap(Payments, ({ pay }) => Effect.as(pay, DgenServer.reply("paid", state)))
})

const hostLayer = (options: DgenServer.HostOptions = {}, pay: Effect.Effect<void> = Effect.void) =>
  Cart.layerHost(behaviour, { lockTimeout: "1 minute", ...options }).pipe(
    Layer.provide(locked),
    Layer.provide(Layer.succeed(Payments, { pay }))
  )

/** Runs a host until `close` is called or the test ends. */
const host = (options?: DgenServer.HostOptions, pay?: Effect.Effect<void>) =>
  Effect.gen(function*() {
    const scope = yield* Scope.fork(yield* Effect.scope)
    yield* Effect.addFinalizer(() => Scope.close(scope, Exit.void))
    const context = yield* Layer.buildWithScope(Layer.fresh(hostLayer(options, pay)), scope)
    return { context, close: Scope.close(scope, Exit.void) }
  })

const readyMarkers = Effect.flatMap(CurrentTenant, ({ prefix }) => rowsUnder(ReadyMarkers.in(prefix, ["Cart"]).prefix))

const untilIdle = until(readyMarkers, (rows) => rows.length === 0)

const names = (rows: ReadonlyArray<Tuple.Tuple>) => [...new Set(rows.map((row) => row[0]))]

storeSuite((name, backend) => {
  const test = makeTests(backend, "hosting")
  const address = { tuid: ["cart", 7] }

  describe(`${name}: hosted servers`, () => {
    test(
      "a message from a process without a host creates and runs a hosted server",
      Effect.gen(function*() {
        yield* host()
        const items = yield* inTenant(yield* otherTenantLayer)(Effect.gen(function*() {
          const cart = yield* Cart.client(address)
          yield* cart.cast("Add", { sku: "ink" })
          return yield* cart.call("Items")
        }))
        assert.deepStrictEqual(items, ["of 7", "ink"])
      })
    )

    test(
      "a hosted server handles messages that were sent before any host was running",
      Effect.gen(function*() {
        const cart = yield* Cart.client(address)
        yield* cart.castAll([["Add", { sku: "ink" }], ["Add", { sku: "pen" }]])
        yield* host()
        assert.deepStrictEqual(yield* cart.call("Items"), ["of 7", "ink", "pen"])
      })
    )

    test(
      "a hosted server handles a message that it sends to itself",
      Effect.gen(function*() {
        yield* host()
        const cart = yield* Cart.client(address)
        yield* cart.cast("Later", { sku: "ink" })
        yield* until(cart.state, (state) => state?.items.includes("ink") === true)
        yield* untilIdle
      })
    )

    test(
      "an idle hosted server stores only its header, its state and its entry in the server list",
      Effect.gen(function*() {
        yield* host()
        const cart = yield* Cart.client(address)
        yield* inTenant(yield* otherTenantLayer)(
          Effect.flatMap(Cart.client(address), (other) => other.call("Put", { sku: "ink" }))
        )
        yield* untilIdle
        assert.deepStrictEqual(names(yield* scan(address.tuid)), ["header"])
        assert.strictEqual(yield* cart.queueLength, 0)
        assert.deepStrictEqual((yield* Tenant.transact(Cart.list())).items, [address.tuid])
      })
    )

    test(
      "a read-only call does not create a hosted server",
      Effect.gen(function*() {
        yield* host()
        const cart = yield* Cart.client(address)
        assert.deepStrictEqual(yield* cart.call("Items"), ["of 7"])
        const fromElsewhere = inTenant(yield* otherTenantLayer)(
          Effect.flatMap(Cart.client(address), (other) => other.call("Items"))
        )
        assert.deepStrictEqual(yield* fromElsewhere, ["of 7"])
        yield* untilIdle
        assert.deepStrictEqual(yield* scan(address.tuid), [])
        assert.deepStrictEqual((yield* Tenant.transact(Cart.list())).items, [])
      })
    )

    test(
      "hosted servers are listed in tuid order, with prefix filters and pagination",
      Effect.gen(function*() {
        yield* host()
        for (const tuid of [["b"], ["b", 1], ["b", 2], ["ba"], ["a", 9]]) {
          const cart = yield* Cart.client({ tuid })
          yield* cart.call("Put", { sku: "ink" })
        }
        const page = (options: Parameters<typeof Cart.list>[0]) => Tenant.transact(Cart.list(options))
        const list = (options: Parameters<typeof Cart.list>[0]) => Effect.map(page(options), ({ items }) => items)
        const { cursor, items } = yield* page({ limit: 2 })
        assert.deepStrictEqual(items, [["a", 9], ["b"]])
        assert.isUndefined((yield* page({ cursor, limit: 3 })).cursor)
        assert.deepStrictEqual(yield* list({}), [["a", 9], ["b"], ["b", 1], ["b", 2], ["ba"]])
        assert.deepStrictEqual(yield* list({ prefix: ["b"] }), [["b"], ["b", 1], ["b", 2]])
        assert.deepStrictEqual(yield* list({ cursor, limit: 2 }), [["b", 1], ["b", 2]])
        assert.deepStrictEqual(yield* list({ prefix: ["a"], cursor }), [])
        for (const options of [{ limit: 0 }, { limit: 1.5 }, { prefix: "b" as never }, { cursor: "garbled" }]) {
          const error = yield* Effect.flip(failWithDefect(list(options)))
          assert.strictEqual(error._tag, "InvalidOption")
        }
      })
    )

    test(
      "a killed hosted server leaves no row, and the next message starts from the initial state",
      Effect.gen(function*() {
        yield* host()
        const cart = yield* Cart.client(address)
        yield* cart.call("Put", { sku: "ink" })
        yield* cart.kill
        assert.deepStrictEqual(yield* scan(address.tuid), [])
        assert.deepStrictEqual((yield* Tenant.transact(Cart.list())).items, [])
        assert.deepStrictEqual(yield* cart.call("Items"), ["of 7"])
      })
    )

    test(
      "a locked hosted server keeps its ready marker and resumes when the lock is released",
      Effect.gen(function*() {
        const started = yield* Deferred.make<void>()
        const release = yield* Deferred.make<void>()
        yield* host({}, Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(release)))
        const cart = yield* Cart.client(address)
        const payment = yield* Effect.forkChild(cart.call("Pay"))
        yield* Deferred.await(started)
        yield* cart.cast("Add", { sku: "ink" })
        assert.lengthOf(yield* readyMarkers, 1)
        assert.isTrue(yield* cart.locked)
        yield* Deferred.succeed(release, undefined)
        assert.strictEqual(yield* Fiber.join(payment), "paid")
        yield* until(cart.state, (state) => state?.items.length === 2)
        yield* untilIdle
      })
    )

    test(
      "a hosted server waits for a lock permit at maxLocked without blocking other servers",
      Effect.gen(function*() {
        const started = yield* Deferred.make<void>()
        const release = yield* Deferred.make<void>()
        yield* host({ maxLocked: 1 }, Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(release)))
        const otherTenant = yield* otherTenantLayer
        const pay = (id: number) =>
          inTenant(otherTenant)(Effect.flatMap(Cart.client({ tuid: ["cart", id] }), (cart) => cart.call("Pay")))
        const first = yield* Effect.forkChild(pay(1))
        yield* Deferred.await(started)
        const second = yield* Effect.forkChild(pay(2))
        const cart = yield* Cart.client({ tuid: ["cart", 2] })
        yield* until(cart.queueLength, (length) => length === 1)
        const third = yield* Cart.client({ tuid: ["cart", 3] })
        yield* third.cast("Add", { sku: "ink" })
        yield* until(third.state, (state) => state !== undefined)
        assert.isFalse(yield* cart.locked)
        yield* Deferred.succeed(release, undefined)
        assert.deepStrictEqual([yield* Fiber.join(first), yield* Fiber.join(second)], ["paid", "paid"])
      })
    )

    test(
      "a message that is sent while the ready marker is being cleared is not lost",
      Effect.gen(function*() {
        const { prefix } = yield* CurrentTenant
        const readyPrefix = Buffer.from(ReadyMarkers.in(prefix, ["Cart"]).prefix)
        const cart = yield* Cart.client(address)
        let sent = 0
        const intercepted = yield* interceptedTenant({
          // Whenever a commit would clear the ready marker, a message arrives between the batch's reads and that
          // commit.
          before: (request) =>
            Effect.suspend(() => {
              const clearsReadyMarker = request.mutations.some((mutation) =>
                mutation.op === "clear" && readyPrefix.equals(Buffer.from(mutation.key).subarray(0, readyPrefix.length))
              )
              if (!clearsReadyMarker || sent >= 20) return Effect.void
              return Effect.orDie(cart.cast("Add", { sku: `${++sent}` }))
            })
        })
        yield* inTenant(intercepted)(host())
        yield* cart.cast("Add", { sku: "first" })
        yield* until(cart.state, (state) => state?.items.length === 22)
        yield* untilIdle
      })
    )

    test(
      "a message that is sent during a large batch does not make that batch run again",
      Effect.gen(function*() {
        const cart = yield* Cart.client(address)
        const skus = Array.from({ length: 40 }, (_, index) => `${index}`)
        yield* Tenant.transact(Effect.forEach(skus, (sku) => Cart.castTx("Add", { sku }, address)))
        let largeCommitCount = 0
        const intercepted = yield* interceptedTenant({
          before: ({ mutations }) =>
            Effect.suspend(() => {
              const isLarge = mutations.filter(({ op }) => op === "clear").length >= skus.length
              if (isLarge) largeCommitCount++
              return isLarge && largeCommitCount === 1 ? Effect.orDie(cart.cast("Add", { sku: "late" })) : Effect.void
            })
        })
        yield* inTenant(intercepted)(host({ consumeK: 100 }))
        const state = yield* until(cart.state, (state) => state?.items.includes("late") === true)
        assert.deepStrictEqual(state?.items, ["of 7", ...skus, "late"])
        assert.strictEqual(largeCommitCount, 1)
        yield* untilIdle
      })
    )

    test(
      "a cast activates a hosted server even if an earlier cast to it in the same batch was rolled back",
      Effect.gen(function*() {
        const release = yield* Deferred.make<void>()
        yield* host({ consumeK: 10 }, Deferred.await(release))
        const cart = yield* Cart.client(address)
        const caller = yield* inTenant(yield* otherTenantLayer)(Cart.client(address))
        yield* Effect.forkChild(caller.call("Pay"))
        yield* until(cart.locked, (isLocked) => isLocked)
        const failingCall = yield* Effect.forkChild(caller.call("TransferAndFail", { sku: "pen", to: 8 }))
        yield* until(cart.queueLength, (length) => length === 2)
        yield* cart.cast("Transfer", { sku: "ink", to: 8 })
        yield* Deferred.succeed(release, undefined)
        assert.strictEqual((yield* failureOf(failingCall))._tag, "Rejected")
        const other = yield* Cart.client({ tuid: ["cart", 8] })
        yield* until(other.state, (state) => state !== undefined)
        assert.deepStrictEqual((yield* other.state)!.items, ["of 8", "ink"])
        yield* untilIdle
      })
    )

    test(
      "hosts divide the servers among themselves, handle each message once, and take over from a host that shuts down",
      Effect.gen(function*() {
        const firstHost = yield* host()
        const other = yield* otherTenantLayer
        const secondHost = yield* inTenant(other)(host())
        const carts = yield* Effect.forEach(
          Array.from({ length: 50 }, (_, i) => i),
          (i) => Cart.client({ tuid: ["cart", i] })
        )
        yield* Effect.forEach(carts, (cart) => cart.cast("Add", { sku: "ink" }), { concurrency: "unbounded" })
        for (const cart of carts) yield* until(cart.state, (state) => state?.items.length === 2)
        yield* firstHost.close
        yield* Effect.forEach(carts, (cart) => cart.cast("Add", { sku: "pen" }), { concurrency: "unbounded" })
        for (const cart of carts) yield* until(cart.state, (state) => state?.items.length === 3)
        yield* secondHost.close
        yield* Effect.forEach(carts, (cart) => cart.cast("Add", { sku: "nib" }), { concurrency: "unbounded" })
        assert.lengthOf(yield* readyMarkers, 50)
        yield* host()
        for (const cart of carts) yield* until(cart.state, (state) => state?.items.length === 4)
        yield* untilIdle
      })
    )

    test(
      "if a host crashes while a server is locked, the next host breaks the lock and runs the server",
      Effect.gen(function*() {
        const { prefix } = yield* CurrentTenant
        const keys = yield* serverKeys(address.tuid, "Cart")
        const ready = ReadyMarkers.in(prefix, ["Cart"]).prefix
        const locked = yield* Deferred.make<void>()
        const crashingHost = yield* host(
          { shutdownGrace: 1 },
          Effect.andThen(Deferred.succeed(locked, undefined), Effect.never)
        )
        const caller = yield* inTenant(yield* otherTenantLayer)(Cart.client(address))
        const payment = yield* Effect.forkChild(caller.call("Pay", undefined, { timeout: "1 minute" }))
        yield* Deferred.await(locked)
        const snapshot = [...(yield* rowsUnder(keys.prefix)), ...(yield* rowsUnder(ready))]
        yield* crashingHost.close
        // Restores the rows as they were while the lock was held, to simulate a crash.
        yield* overwrite([
          { op: "clearRange", begin: keys.prefix, end: Ranges.endOf(keys.prefix) },
          { op: "clearRange", begin: ready, end: Ranges.endOf(ready) },
          ...snapshot.map(({ key, value }) => ({ op: "set" as const, key, value }))
        ])
        yield* host({ lockTimeout: "50 millis" })
        assert.strictEqual(yield* Fiber.join(payment), "paid")
        yield* untilIdle
      })
    )

    test(
      "a hosted server resumes immediately when an operator breaks the lock of an out-of-band message",
      Effect.gen(function*() {
        const { context } = yield* host({ shutdownGrace: 1 }, Effect.never)
        const cart = yield* Effect.provideContext(Cart.hosted(address), context)
        const payment = yield* Effect.forkChild(cart.priorityCall("Pay"))
        yield* until(cart.locked, (isLocked) => isLocked)
        yield* cart.cast("Add", { sku: "ink" })
        assert.isTrue(
          yield* inTenant(yield* otherTenantLayer)(Tenant.transact(Admin.servers.unlock("Cart", address.tuid)))
        )
        yield* atOnce(until(cart.state, (state) => state?.items.includes("ink") === true))
        assert.strictEqual((yield* failureOf(payment))._tag, "LockFenced")
        yield* untilIdle
      })
    )

    test(
      "the hosting process can send out-of-band messages until the host's scope closes",
      Effect.gen(function*() {
        const { close, context } = yield* host()
        const cart = yield* Effect.provideContext(Cart.hosted(address), context)
        yield* cart.priorityCast("Add", { sku: "ink" })
        yield* cart.info("Ping")
        assert.strictEqual(yield* cart.priorityCall("Put", { sku: "pen" }), 3)
        assert.strictEqual(yield* cart.call("Put", { sku: "nib" }), 4)
        yield* close
        const error = yield* Effect.flip(cart.info("Ping"))
        assert.strictEqual(error._tag, "ServerStopped")
      })
    )

    test(
      "invalid host options, oversized names, a definition that is not hosted and a duplicate host are rejected",
      Effect.gen(function*() {
        const build = (options: object) =>
          Effect.flip(Effect.scoped(Layer.build(Layer.fresh(hostLayer(options as never)))))
        for (
          const options of [
            { lockTimeout: Duration.infinity },
            { lockTimeout: undefined },
            { concurrency: 0 },
            { concurrency: 1.5 },
            { maxLocked: -1 },
            { maxActions: 0 },
            { heartbeatTimeout: "10 millis" },
            { heartbeatTimeout: Duration.infinity },
            { maxResident: Number.NaN },
            { idleTimeToLive: "soon" },
            { consume: false },
            { reset: true }
          ]
        ) {
          const error = yield* build(options)
          assert.strictEqual(error._tag, "InvalidOption", JSON.stringify(options))
        }
        const long = yield* Effect.flip(Cart.client({ tuid: ["cart", "x".repeat(2_000)] }))
        assert.strictEqual(long._tag, "InvalidTuid")
        const definition = { state: Schema.Int, messages: {} }
        assert.throws(() => DgenServer.Service<Cart>()("x".repeat(257), { ...definition, hosted: true }), /256/)
        const Started: any = DgenServer.Service<Cart>()("Started", definition)
        const startedHost: Layer.Layer<never, Error> = Started.layerHost(
          Started.behaviour({ init: Effect.succeed(0), handlers: {} })
        )
        assert.include((yield* Effect.flip(Layer.build(startedHost))).message, `"hosted" must be true`)
        yield* host()
        assert.strictEqual((yield* build({}))._tag, "InvalidOption")
      })
    )
  })
})
