/** Tests a message whose state takes longer to encode than a transaction may last. The store's limit uses real time. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"

const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Backend.TRANSACTION_LIMIT_MILLIS + 100)

let slowChecks = 0

/** Stands for a change of several hundred thousand items. It blocks once per attempt. */
const Text = Schema.String.check(Schema.makeFilter(() => {
  if (slowChecks-- > 0) block()
  return true
}))

class Note extends DgenServer.Service<Note>()("Note", {
  hosted: true,
  state: Text,
  messages: { Set: DgenServer.call({ payload: Schema.String }) }
}) {}

const behaviour = Note.behaviour({
  init: Effect.succeed(""),
  handlers: {
    Set: (text) => {
      slowChecks = text === "slow" ? 1 : 0
      return DgenServer.reply(undefined, text)
    }
  }
})

it.live("a message whose state cannot be encoded within a transaction is dead-lettered", () =>
  Effect.gen(function*() {
    const client = yield* Note.client({ tuid: ["a"] })
    yield* Layer.build(Note.layerHost(behaviour))
    const set = (text: string) => client.call("Set", text, { timeout: "2 minutes" })
    yield* set("first")
    const error = yield* Effect.flip(set("slow"))
    assert.strictEqual(error._tag, "DeadLettered")
    assert.include(error.message, "encoding the changes takes more than")
    yield* set("last")
    assert.strictEqual(yield* client.state, "last")
  }).pipe(
    Effect.provide(Layer.merge(Layer.provide(Tenant.layer(["slow"]), MemoryBackend.layer), Logger.layer([])))
  ), 180_000)
