/**
 * Tests an older host that receives a message from a newer application version. Only that message's server is blocked.
 */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { storeSuite } from "../../support/storeSuite.ts"
import { inTenant, makeTests, otherTenantLayer, until } from "../support.ts"

const state = Schema.Struct({ items: Schema.Array(Schema.String) })
const Add = DgenServer.cast({ payload: Schema.String })

class Old extends DgenServer.Service<Old>()("Basket", { state, hosted: true, messages: { Add } }) {}

class New extends DgenServer.Service<New>()("Basket", {
  state,
  hosted: true,
  messages: { Add, Clear: DgenServer.cast() }
}) {}

const oldHost = Old.layerHost(Old.behaviour({
  init: Effect.succeed({ items: [] }),
  handlers: { Add: (item, { items }) => DgenServer.noReply({ items: [...items, item] }) }
}))

const newHost = New.layerHost(New.behaviour({
  init: Effect.succeed({ items: [] }),
  handlers: {
    Add: (item, { items }) => DgenServer.noReply({ items: [...items, item] }),
    Clear: () => DgenServer.noReply({ items: ["cleared"] })
  }
}))

const tuid = (basket: number) => ({ tuid: ["basket", basket] })

storeSuite((name, backend) => {
  const test = makeTests(backend, "hosted deploys")

  describe(`${name}: hosts of two application versions`, () => {
    test(
      "an older host leaves an undecodable message queued for a newer host, records no attempt, and keeps running other servers",
      Effect.gen(function*() {
        yield* Layer.build(Layer.fresh(oldHost))
        const otherTenant = yield* otherTenantLayer
        const newer = yield* inTenant(otherTenant)(New.client(tuid(1)))
        yield* newer.castAll([["Add", "ink"], ["Clear"], ["Add", "pen"]])
        const second = yield* Old.client(tuid(2))
        yield* second.cast("Add", "nib")
        yield* until(second.state, (found) => found?.items.length === 1)
        const first = yield* Old.client(tuid(1))
        yield* until(first.state, (found) => found?.items.length === 1)
        assert.strictEqual(yield* first.queueLength, 2)
        assert.deepStrictEqual((yield* Tenant.transact(DgenQueue.peekDeadLetters(Old.queue(tuid(1))))).items, [])
        yield* inTenant(otherTenant)(Layer.build(Layer.fresh(newHost)))
        yield* until(first.state, (found) => found?.items.length === 2)
        assert.deepStrictEqual((yield* first.state)!.items, ["cleared", "pen"])
      })
    )
  })
})
