/** Follows the steps of docs/how-to/encryption.md that retire a key. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema, SchemaGetter, Stream } from "effect"
import { Deployment, DgenServer } from "effect-dgen"
import { memoryTest } from "../jobs/queues.ts"

/** A state whose field only the same key decodes. */
const withKey = (key: string) => {
  const decrypt = (stored: string) => {
    if (!stored.startsWith(key)) throw new Error("wrong key")
    return stored.slice(key.length)
  }
  const iban = Schema.String.pipe(Schema.decodeTo(Schema.String, {
    decode: SchemaGetter.transform(decrypt),
    encode: SchemaGetter.transform((text: string) => key + text)
  }))
  return Schema.Struct({ iban })
}

const messages = { Keep: DgenServer.call({}), Rewrite: DgenServer.call({}) }

/** The first release has one key. A later one has the key of its old state version, and then the new key. */
const release = (first: string, second?: string) => {
  const versions = DgenServer.versions(withKey(first))
  const state = second === undefined ? versions : versions.to(withKey(second), (state) => state)
  class Payee extends DgenServer.Service<Payee>()("Payee", { hosted: true, state, messages }) {}
  const host = Payee.layerHost(Payee.behaviour({
    init: Effect.succeed({ iban: "GB00" }),
    handlers: {
      Keep: (_, state) => DgenServer.reply(undefined, state),
      Rewrite: (_, state) => DgenServer.reply(undefined, { ...state })
    }
  }))
  const call = (tag: "Keep" | "Rewrite", tuid: ReadonlyArray<any>) =>
    Effect.flatMap(Payee.client({ tuid }), (client) => client.call(tag))
  return {
    create: Effect.provide(Effect.forEach([1, 2], (id) => call("Rewrite", [id])), Layer.fresh(host)),
    callAll: (tag: "Keep" | "Rewrite") =>
      Effect.provide(Stream.runForEach(Payee.listAll(), (tuid) => call(tag, tuid)), Layer.fresh(host)),
    countFindings: Effect.map(
      Deployment.check(host),
      ({ findings }) => findings.reduce((sum, { count }) => sum + count, 0)
    )
  }
}

memoryTest("a check without the old key finds each state until a handler has returned a copy of it", function*() {
  const [withBoth, withoutOld] = [release("old", "new"), release("dropped", "new")]
  yield* release("old").create
  yield* withBoth.callAll("Keep")
  assert.strictEqual(yield* withoutOld.countFindings, 2)
  yield* withBoth.callAll("Rewrite")
  assert.strictEqual(yield* withoutOld.countFindings, 0)
})
