/** Loads of large rows make progress on a link that delivers only a part of them within a transaction's time limit. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema, Stream } from "effect"
import { Admin, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { remoteTenant } from "../../support/remoteLink.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { inTenant, makeTests, until } from "../support.ts"

const ITEMS = 50
const ITEM = "x".repeat(58_000)
const numbers = [...Array(ITEMS).keys()]

class Store extends DgenServer.Service<Store>()("Store", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int, items: Schema.Array(Schema.String) }),
  events: Schema.String,
  messages: {
    Fill: DgenServer.call({ payload: Schema.Array(Schema.String), transactional: true }),
    Count: DgenServer.call({ success: Schema.Int }),
    Fetch: DgenServer.call({ payload: Schema.Int, success: Schema.String }),
    Look: DgenServer.call({ payload: Schema.Int }),
    Note: DgenServer.cast({ payload: Schema.String })
  }
}) {}

const behaviour = Store.behaviour({
  init: Effect.succeed({ count: 0, items: [] }),
  handlers: {
    Fill: (items, state) => DgenServer.reply(undefined, { ...state, items }),
    Count: (_, state) => DgenServer.reply(state.items.length, state),
    Fetch: (length, state) => DgenServer.reply("x".repeat(length), state),
    Look: (n, state) => Effect.as(Transaction.get([n]), DgenServer.reply(undefined, state)),
    Note: (_, state) => DgenServer.noReply({ ...state, count: state.count + 1 })
  }
})

const address = { tuid: ["store"] }
const patiently = { timeout: "100 seconds" } as const
const host = Layer.build(Layer.fresh(Store.layerHost(behaviour)))

/** Builds a tenant layer whose attempts run out of time after 500 kB. */
const slowTenant = Effect.map(remoteTenant, ({ context, link }) => {
  Object.assign(link, { bytesPerAttempt: 500_000, millis: 100 })
  return inTenant(context)
})

/** Hosts the server behind the slow link, and waits until it has handled `count` notes. */
const awaitNotes = Effect.fnUntraced(function*(count: number) {
  const client = yield* Store.client(address)
  yield* (yield* slowTenant)(host)
  yield* Effect.repeat(Effect.delay(client.state, "1 second"), { until: (state) => state?.count === count, times: 100 })
  assert.strictEqual((yield* client.state)?.count, count)
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "slow link")

  describe(`${name}: a slow link`, () => {
    for (
      const [shape, items] of Object.entries({
        "large items": numbers.map(() => ITEM),
        "small items followed by large ones": [...Array<string>(1_000).fill("x"), ...numbers.map(() => ITEM)]
      })
    ) {
      test(
        `a state of ${shape} is loaded over several attempts, by a host and by a client`,
        Effect.gen(function*() {
          yield* Tenant.transact(behaviour.callTx("Fill", items, address))
          const slow = yield* slowTenant
          const client = yield* slow(Store.client(address))
          assert.deepStrictEqual((yield* client.state)?.items, items)
          yield* slow(host)
          assert.strictEqual(yield* client.call("Count", undefined, patiently), items.length)
        })
      )
    }

    for (
      const [shape, notes] of Object.entries({
        "many large messages": numbers.map(() => ITEM),
        "messages of several chunks": numbers.slice(0, 10).map(() => ITEM.repeat(5)),
        "a message that no attempt can read at once": [ITEM.repeat(ITEMS), ITEM]
      })
    ) {
      test(
        `a queue with ${shape} is consumed over a slow link`,
        Effect.andThen(
          Tenant.transact(Effect.forEach(notes, (note) => Store.castTx("Note", note, address))),
          awaitNotes(notes.length)
        )
      )
    }

    test(
      "a guest on a slow link leaves a large state to the host, and tries to read it only once",
      Effect.gen(function*() {
        yield* Tenant.transact(behaviour.callTx("Fill", numbers.map(() => ITEM), address))
        yield* host
        const { context, link } = yield* remoteTenant
        Object.assign(link, { bytesPerAttempt: 500_000, millis: 4_000 })
        yield* inTenant(context)(Layer.build(Store.layerInline(behaviour)))
        const client = yield* inTenant(context)(Store.client(address))
        assert.strictEqual(yield* client.call("Count", undefined, patiently), ITEMS)
        assert.strictEqual(yield* client.call("Count", undefined, { timeout: "3 seconds" }), ITEMS)
      })
    )

    test.slow(
      "a load that makes progress continues beyond the time limit for retries",
      Effect.gen(function*() {
        yield* Tenant.transact(behaviour.callTx("Fill", numbers.map(() => ITEM), address))
        const { context, link } = yield* remoteTenant
        Object.assign(link, { bytesPerAttempt: 500_000, millis: 5_000 })
        assert.lengthOf((yield* (yield* inTenant(context)(Store.client(address))).state)!.items, ITEMS)
      })
    )

    test(
      "many large timers are listed and fired over a slow link",
      Effect.gen(function*() {
        const client = yield* Store.client(address)
        for (const _ of numbers) yield* client.castLater("Note", ITEM, { delay: "1 second" })
        assert.lengthOf(yield* (yield* (yield* slowTenant)(Store.client(address))).timers, ITEMS)
        yield* awaitNotes(ITEMS)
      })
    )

    test.slow(
      "many large replies, and one that no attempt can read at once, arrive over a slow link",
      Effect.gen(function*() {
        const client = yield* (yield* slowTenant)(Store.client(address))
        const lengths = [...numbers.map(() => ITEM.length), 2_000_000]
        const calls = Effect.forEach(lengths, (length) => client.call("Fetch", length, patiently), {
          concurrency: ITEMS + 1
        })
        const hostLater = Effect.andThen(until(client.queueLength, (length) => length === lengths.length), host)
        const [replies] = yield* Effect.all([calls, hostLater], { concurrency: 2 })
        assert.deepStrictEqual(replies.map((reply) => reply.length), lengths)
      })
    )

    test(
      "a batch whose messages read more than a slow link delivers is handled in parts",
      Effect.gen(function*() {
        yield* Tenant.transact(Effect.forEach(numbers, (n) => Transaction.set([n], new Uint8Array(ITEM.length))))
        const slow = yield* slowTenant
        const client = yield* slow(Effect.provide(Store.hosted(address), yield* slow(host)))
        yield* Effect.forEach(numbers, (n) => client.call("Look", n, patiently), { concurrency: ITEMS })
      })
    )

    test.slow(
      "large events and queued messages are listed over a slow link",
      Effect.gen(function*() {
        yield* Tenant.transact(
          Effect.forEach(
            numbers,
            () => Effect.andThen(Store.emitTx(ITEM, address), Store.castTx("Note", ITEM, address))
          )
        )
        const slow = yield* slowTenant
        const events = (yield* slow(Store.client(address))).events()
        assert.lengthOf(yield* Stream.runCollect(Stream.take(events, ITEMS)), ITEMS)
        const page = yield* slow(Tenant.transact(Admin.servers.queue("Store", address.tuid, { limit: ITEMS })))
        assert.isTrue(page.items.length > 0 && page.cursor !== undefined)
      })
    )

    test(
      "many large jobs are listed and run over a slow link",
      Effect.gen(function*() {
        const Work = Jobs.make("work", { data: Schema.String, leaseTimeout: "1 hour" })
        yield* Tenant.transact(Effect.forEach(numbers, (n) => Work.add(n, ITEM)))
        const slow = yield* slowTenant
        assert.isNotEmpty((yield* slow(Tenant.transact(Work.list({ limit: ITEMS })))).items)
        yield* slow(Layer.build(Work.layerWorker(() => Effect.void, { concurrency: ITEMS })))
        const counts = Effect.delay(Tenant.transact(Work.counts), "1 second")
        const { finished } = yield* Effect.repeat(counts, { until: ({ finished }) => finished === ITEMS, times: 100 })
        assert.strictEqual(finished, ITEMS)
      })
    )

    test(
      "the leases of many large jobs are renewed over a slow link",
      Effect.gen(function*() {
        const Work = Jobs.make("work", { data: Schema.String, leaseTimeout: "3 seconds" })
        yield* Tenant.transact(Effect.forEach(numbers, (n) => Work.add(n, ITEM)))
        const { context, link } = yield* remoteTenant
        Object.assign(link, { bytesPerAttempt: 2_500_000, millis: 100 })
        let runs = 0
        const handler = () => Effect.suspend(() => (runs++, Effect.sleep("8 seconds")))
        yield* inTenant(context)(Layer.build(Work.layerWorker(handler, { concurrency: ITEMS })))
        const counts = Effect.delay(Tenant.transact(Work.counts), "1 second")
        const { finished } = yield* Effect.repeat(counts, { until: ({ finished }) => finished === ITEMS, times: 30 })
        assert.deepStrictEqual([finished, runs], [ITEMS, ITEMS])
      })
    )
  })
})
