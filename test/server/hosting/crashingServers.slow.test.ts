/** Tests a host with more crashing servers than it has watches for their messages. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schedule, Schema } from "effect"
import { Admin, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { idle } from "../../support/idle.ts"
import { untilTrue } from "../../support/until.ts"
import { atOnce } from "../../support/within.ts"
import { makeTests } from "../support.ts"

class Crashing extends DgenServer.Service<Crashing>()("Crashing", {
  hosted: true,
  state: Schema.Int,
  messages: { Crash: DgenServer.cast(), Ping: DgenServer.call() }
}) {}

class Started extends DgenServer.Service<Started>()("Started", {
  state: Schema.Int,
  messages: { Crash: DgenServer.cast(), Ping: DgenServer.call() }
}) {}

makeTests(MemoryBackend.layer, "crashing servers")(
  "an operator ends the restart delay of a hosted server that has no watch, and that of a started server beside it",
  Effect.gen(function*() {
    let runs = 0
    const behaviour = Crashing.behaviour({
      init: Effect.succeed(0),
      handlers: { Crash: () => Effect.die(runs++), Ping: (_, state) => DgenServer.reply(undefined, state) }
    })
    yield* Layer.build(Crashing.layerHost(behaviour, { restart: Schedule.spaced("1 hour") }))
    for (const ids of [Array.from({ length: 1_000 }, (_, i) => i), ["last"]]) {
      const expected = runs + ids.length
      yield* Tenant.transact(Effect.forEach(ids, (id) => Crashing.castTx("Crash", { tuid: [id] })))
      yield* Effect.andThen(untilTrue(() => runs === expected), idle)
    }
    const { id } = (yield* Tenant.transact(Admin.servers.get("Crashing", ["last"]))).failingMessage!
    yield* Tenant.transact(Admin.messages.retry("Crashing", ["last"], id))
    yield* Effect.andThen(atOnce(untilTrue(() => runs === 1_002)), idle)
    yield* Tenant.transact(Admin.messages.remove("Crashing", ["last"], id))
    yield* (yield* Crashing.client({ tuid: ["last"] })).call("Ping")
    assert.strictEqual(runs, 1_002)

    // No host notifies a started server, so it needs its watch even now.
    const started = yield* Started.start(
      Started.behaviour({
        init: Effect.succeed(0),
        handlers: { Crash: () => Effect.die("bug"), Ping: (_, state) => DgenServer.reply(undefined, state) }
      }),
      { tuid: ["started"], restart: Schedule.spaced("1 hour") }
    )
    yield* Effect.andThen(started.cast("Crash"), idle)
    const { failingMessage } = yield* Tenant.transact(Admin.servers.get("Started", ["started"]))
    yield* Tenant.transact(Admin.messages.remove("Started", ["started"], failingMessage!.id))
    yield* started.call("Ping")
  })
)
