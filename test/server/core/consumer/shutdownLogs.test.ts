/** The fiber that closes a layer, such as that of `runMain`, lacks a logger that was provided to the layer. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Layer, Schema, Scope } from "effect"
import { DgenServer, MemoryBackend } from "effect-dgen"
import { idle } from "../../../support/idle.ts"
import { captureLogs, interceptedTenant, makeTests } from "../../support.ts"

const options = { state: Schema.Int, messages: { Add: DgenServer.cast() } }
class Started extends DgenServer.Service<Started>()("Started", options) {}
class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...options, hosted: true }) {}

const test = makeTests(MemoryBackend.layer, "shutdownLogs")

for (const kind of ["started", "hosted"]) {
  test(
    `the shutdown of a ${kind} server warns through the logger that its layer was given`,
    Effect.gen(function*() {
      const [commits, handled] = [yield* Latch.make(true), yield* Latch.make()]
      const tenant = yield* interceptedTenant({ before: () => commits.await })
      const Add = (_: unknown, count: number) => {
        commits.closeUnsafe()
        handled.openUnsafe()
        return DgenServer.noReply(count + 1)
      }
      const behaviour = { init: Effect.succeed(0), handlers: { Add } }
      const [logs, scope, tuid] = [captureLogs(), yield* Scope.make(), [1]]
      const start = Effect.gen(function*() {
        if (kind === "hosted") yield* Layer.build(Hosted.layerHost(Hosted.behaviour(behaviour)))
        else yield* Started.start(Started.behaviour(behaviour), { tuid })
      })
      yield* start.pipe(Scope.provide(scope), Effect.provide(logs.layer), Effect.provide(tenant))
      const client = yield* kind === "hosted" ? Hosted.client({ tuid }) : Started.client({ tuid })
      yield* client.cast("Add")
      yield* Effect.andThen(handled.await, idle)
      yield* Scope.close(scope, Exit.void)
      yield* commits.open
      assert.strictEqual(logs.count("a transaction was still running"), 1)
    })
  )
}
