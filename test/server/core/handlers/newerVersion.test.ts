/** Tests handlers that read what a newer application version has written, during the 30 seconds of a rolling deploy. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { DgenServer, MemoryBackend } from "effect-dgen"
import { harness, pass } from "../../../jobs/support.ts"
import { newerEvent, newerState } from "../../../support/newerVersion.ts"

const { timed } = harness(MemoryBackend.layer)

class Reader extends DgenServer.Service<Reader>()("Reader", {
  hosted: true,
  state: Schema.String,
  messages: { Pure: DgenServer.cast(), Locked: DgenServer.cast({ locks: true }) }
}) {}

const read = (error: unknown) =>
  Effect.flatMap(Clock.currentTimeMillis, (now) => now < 30_000 ? Effect.die(error) : Effect.void)

const send = Effect.fnUntraced(function*(tag: "Pure" | "Locked") {
  let lockedRuns = 0
  const behaviour = Reader.behaviour({
    init: Effect.succeed("new"),
    handlers: {
      Pure: () => Effect.as(read(newerEvent), DgenServer.noReply("handled")),
      Locked: (_, state) => DgenServer.lock(state)
    }
  })
  const locked = Reader.layerLocked({
    Locked: () => (lockedRuns++, Effect.as(read(newerState), DgenServer.noReply("handled")))
  })
  yield* Layer.build(Layer.provide(Reader.layerHost(behaviour, { deadLetterThreshold: 3, lockTimeout: 5_000 }), locked))
  const client = yield* Reader.client({ tuid: [1] })
  yield* Effect.andThen(client.cast(tag), pass("70 seconds"))
  return { state: yield* client.state, lockedRuns }
})

timed(
  "a message whose handler reads a newer event is blocked, and not dead-lettered",
  0,
  Effect.map(send("Pure"), ({ state }) => assert.strictEqual(state, "handled"))
)

timed(
  "a locked handler that reads a newer state runs again only after the deploy",
  0,
  Effect.map(send("Locked"), (result) => assert.deepStrictEqual(result, { state: "handled", lockedRuns: 2 }))
)
