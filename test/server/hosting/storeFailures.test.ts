/** Tests that a long restart schedule, which is meant for crashes, does not prolong a failure of the store. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schedule, Schema } from "effect"
import { BackendError, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { itVirtual } from "../../support/itVirtual.ts"
import { captureLogs, inTenant, interceptedTenant } from "../support.ts"

class Tally extends DgenServer.Service<Tally>()("Tally", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast() }
}) {}

const behaviour = Tally.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.noReply(count + 1) }
})

const away = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "injected by a test" }) })

itVirtual(
  "a server continues within a minute of an outage, although its restart delay is a day",
  () =>
    Effect.gen(function*() {
      let isAway = false
      const host = yield* interceptedTenant({ before: () => isAway ? Effect.fail(away) : Effect.void })
      yield* inTenant(host)(Layer.build(Tally.layerHost(behaviour, { restart: Schedule.spaced("1 day") })))
      const tally = yield* Tally.client({ tuid: ["a"] })
      isAway = true
      yield* tally.cast("Add")
      yield* Effect.sleep("40 seconds")
      isAway = false
      yield* Effect.sleep("1 minute")
      assert.strictEqual(yield* tally.state, 1)
    }).pipe(
      Effect.scoped,
      Effect.provide([Layer.provideMerge(Tenant.layer(["outage"]), MemoryBackend.layer), captureLogs().layer])
    )
)
