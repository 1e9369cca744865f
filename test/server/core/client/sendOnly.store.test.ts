/** Tests that a client from `DgenClient` sends as the client of the server's own definition does. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema } from "effect"
import { Admin, DgenClient, DgenServer, Protocol, Tenant } from "effect-dgen"
import * as util from "node:util"
import { storeSuite } from "../../../support/storeSuite.ts"
import { inTenant, makeTests, otherTenantLayer } from "../../support.ts"

const protocol = Protocol.make("Till", {
  tuid: Schema.Tuple([Schema.FiniteFromString]),
  messages: {
    Add: Protocol.cast({ payload: Schema.Int }),
    Pay: Protocol.cast({ payload: { card: Schema.Redacted(Schema.String), name: Schema.String } }),
    Take: Protocol.call({ success: Schema.Int, error: Schema.Literal("empty") })
  }
})
const options = { hosted: true, state: Schema.Int, maxQueueLength: 4 } as const

class Till extends DgenServer.Service<Till>()(protocol, options) {}
const host = Till.layerHost(Till.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (amount, total) => DgenServer.noReply(total + amount),
    Pay: (_, total) => DgenServer.noReply(total),
    Take: (_, total) => total === 0 ? Effect.fail("empty" as const) : DgenServer.reply(total, 0)
  }
}))

const Sender = DgenClient.make(protocol, options)

storeSuite((name, backend) => {
  const live = makeTests(backend, "sendOnly")
  describe(`${name}: DgenClient`, () => {
    live(
      "the calls and casts of a DgenClient reach a host in another process, once for each idempotency key",
      Effect.gen(function*() {
        yield* inTenant(yield* otherTenantLayer)(Layer.build(host))
        const till = yield* Sender.client({ tuid: [7] })
        yield* till.cast("Add", 1, { idempotencyKey: "first" })
        yield* till.castAll([["Add", 1, { idempotencyKey: "first" }], ["Add", 10]])
        const take = till.call("Take", { idempotencyKey: "take", timeout: "1 minute" })
        assert.deepStrictEqual([yield* take, yield* take], [11, 11])
        assert.strictEqual(yield* Effect.flip(till.call("Take", { timeout: "1 minute" })), "empty")
        yield* till.cast("Add", 5)
        assert.strictEqual(yield* (yield* Till.client({ tuid: [7] })).call("Take", { timeout: "1 minute" }), 5)
      })
    )
    live(
      "a DgenClient rejects invalid arguments, and respects the limit of the queue",
      Effect.gen(function*() {
        const till = yield* Sender.client({ tuid: [7] })
        const tagOf = (effect: Effect.Effect<unknown, any, any>) => Effect.map(Effect.flip(effect), ({ _tag }) => _tag)
        assert.throws(() => DgenClient.make(protocol, { ...options, maxQueueLength: 0 }), /Till: maxQueueLength/)
        assert.strictEqual(yield* tagOf(Sender.client({ tuid: ["7" as never] })), "InvalidTuid")
        assert.strictEqual(yield* tagOf(till.cast("Add", 0.5)), "InvalidPayload")
        assert.strictEqual(yield* tagOf(till.call("Take", { timeout: 0 })), "InvalidOption")
        yield* Effect.replicateEffect(till.cast("Add", 1), 4)
        assert.strictEqual(yield* tagOf(till.cast("Add", 1)), "QueueFull")
      }) as Effect.Effect<void>
    )
    live(
      "the tools hide a secret that a DgenClient sends before any host has run",
      Effect.gen(function*() {
        yield* (yield* Sender.client({ tuid: [7] })).cast("Pay", { card: Redacted.make("4111"), name: "Ada" })
        const shown = util.inspect(yield* Tenant.transact(Admin.servers.queue("Till", ["7"])), { depth: 20 })
        assert.include(shown, "Ada")
        assert.notInclude(shown, "'4111'")
      })
    )
  })
})
