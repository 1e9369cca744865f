/** Handlers have the services of where their layer was built, and know all the same what they run for. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Logger, References, Schedule, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { itVirtual } from "../support/itVirtual.ts"

class Subject extends DgenServer.Service<Subject>()("Lent", {
  state: Schema.Int,
  messages: {
    Action: DgenServer.cast(),
    Durable: DgenServer.cast(),
    Locked: DgenServer.cast({ locks: true }),
    Dead: DgenServer.cast(),
    Ask: DgenServer.call()
  },
  actions: { Once: Schema.Int, Surely: DgenServer.durable() }
}) {}

const behaviour = Subject.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Action: (_, state) => DgenServer.noReply(state, [Subject.action("Once", 1)]),
    Durable: (_, state) => DgenServer.noReply(state, [Subject.action("Surely")]),
    Locked: (_, state) => DgenServer.lock(state),
    Dead: () => Effect.die("poison"),
    Ask: (_, state) => DgenServer.reply(undefined, state)
  }
})

/** What an effect gives in the handler that a message leads to, of a server that is started here. */
const inHandler = <A, E>(
  name: string,
  tag: "Action" | "Durable" | "Locked" | "Dead",
  effect: Effect.Effect<A, E, Tenant.Tenant>
) =>
  Effect.scoped(Effect.gen(function*() {
    const seen = yield* Deferred.make<A, E>()
    const run = () => Effect.asVoid(Deferred.into(effect, seen))
    const handlers = Layer.mergeAll(
      Subject.layerActions({ Once: run, Surely: run }),
      Subject.layerLocked({ Locked: (_, state) => Effect.as(run(), DgenServer.noReply(state)) }),
      Subject.layerDeadLetter(run)
    )
    const server = yield* Effect.provide(
      Subject.start(behaviour, { tuid: [name], deadLetterThreshold: 1, restart: Schedule.forever }),
      yield* Effect.annotateLogs(Layer.build(handlers), { region: "north" })
    )
    yield* server.cast(tag)
    return yield* Deferred.await(seen)
  }))

const inMemory = Effect.provide([Layer.provide(Tenant.layer(["lending"]), MemoryBackend.layer), Logger.layer([])])

describe("a handler of a layer", () => {
  for (const tag of ["Action", "Durable", "Locked", "Dead"] as const) {
    itVirtual(
      `names its server in its lines, beside what is said where it was built: ${tag}`,
      () =>
        Effect.gen(function*() {
          const seen = yield* inHandler("one", tag, References.CurrentLogAnnotations)
          assert.deepInclude(seen, { region: "north", server: "Lent" })
          assert.include(String(seen.tuid), "one")
        }).pipe(inMemory)
    )
  }

  itVirtual("that was built in another server's action names its own server", () =>
    Effect.gen(function*() {
      const seen = yield* inHandler("outer", "Action", inHandler("inner", "Action", References.CurrentLogAnnotations))
      assert.include(String(seen.tuid), "inner")
    }).pipe(inMemory))

  itVirtual(
    "that was built in another server's action is refused the queue that waits for it",
    () =>
      Effect.gen(function*() {
        const call = Effect.flatMap(Subject.client({ tuid: ["inner"] }), (client) => client.call("Ask"))
        const error = yield* inHandler("outer", "Action", inHandler("inner", "Locked", Effect.flip(call)))
        assert.strictEqual(error._tag, "WouldDeadlock")
      }).pipe(inMemory)
  )
})
