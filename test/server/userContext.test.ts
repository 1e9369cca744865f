/**
 * Checks that handlers get the services of the context that built their layer, and the identity of the server they run
 * for.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Logger, References, Schedule, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { itVirtual } from "../support/itVirtual.ts"

class Subject extends DgenServer.Service<Subject>()("Subject", {
  state: Schema.Int,
  messages: {
    Action: DgenServer.cast(),
    Durable: DgenServer.cast(),
    Locked: DgenServer.cast({ locks: true }),
    Dead: DgenServer.cast(),
    Ask: DgenServer.call()
  },
  actions: { Once: Schema.Int, Reliable: DgenServer.durable() }
}) {}

const behaviour = Subject.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Action: (_, state) => DgenServer.noReply(state, [Subject.action("Once", 1)]),
    Durable: (_, state) => DgenServer.noReply(state, [Subject.action("Reliable")]),
    Locked: (_, state) => DgenServer.lock(state),
    Dead: () => Effect.die("poison"),
    Ask: (_, state) => DgenServer.reply(undefined, state)
  }
})

/** Starts a server, sends it the message `tag`, and returns the result of `effect` in the resulting handler. */
const inHandler = <A, E>(
  name: string,
  tag: "Action" | "Durable" | "Locked" | "Dead",
  effect: Effect.Effect<A, E, Tenant.Tenant>
) =>
  Effect.scoped(Effect.gen(function*() {
    const seen = yield* Deferred.make<A, E>()
    const run = () => Effect.asVoid(Deferred.into(effect, seen))
    const handlers = Layer.mergeAll(
      Subject.layerActions({ Once: run, Reliable: run }),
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

const inMemory = Effect.provide([Layer.provide(Tenant.layer(["context"]), MemoryBackend.layer), Logger.layer([])])

describe("the context of layer-provided handlers", () => {
  for (const tag of ["Action", "Durable", "Locked", "Dead"] as const) {
    itVirtual(
      `a handler's logs have both its server's annotations and those of its layer's context (${tag})`,
      () =>
        Effect.gen(function*() {
          const seen = yield* inHandler("one", tag, References.CurrentLogAnnotations)
          assert.deepInclude(seen, { region: "north", server: "Subject" })
          assert.include(String(seen.tuid), "one")
        }).pipe(inMemory)
    )
  }

  itVirtual(
    "a handler whose layer was built in another server's action logs its own tuid",
    () =>
      Effect.gen(function*() {
        const seen = yield* inHandler("outer", "Action", inHandler("inner", "Action", References.CurrentLogAnnotations))
        assert.include(String(seen.tuid), "inner")
      }).pipe(inMemory)
  )

  itVirtual(
    "a locked handler built in another server's action gets WouldDeadlock when it calls its own server",
    () =>
      Effect.gen(function*() {
        const call = Effect.flatMap(Subject.client({ tuid: ["inner"] }), (client) => client.call("Ask"))
        const error = yield* inHandler("outer", "Action", inHandler("inner", "Locked", Effect.flip(call)))
        assert.strictEqual(error._tag, "WouldDeadlock")
      }).pipe(inMemory)
  )
})
