import { assert, describe, it } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { StateSamples } from "effect-dgen/testing"
import * as fs from "node:fs"
import * as path from "node:path"
import { race } from "../../support/races.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { toV2, toV3, V1, V2, V3 } from "./cart.ts"

const folder = path.join(import.meta.dirname, "./fixtures/cart")
const messages = { Read: DgenServer.cast() }

class CartV1 extends DgenServer.Service<CartV1>()("Cart", { state: V1, messages }) {}
class CartV3 extends DgenServer.Service<CartV3>()("Cart", {
  state: DgenServer.versions(V1).to(V2, toV2).to(V3, toV3),
  messages
}) {}

describe("state samples", () => {
  it.effect("state samples of three versions are decoded by the current definition", () =>
    Effect.gen(function*() {
      const samples = yield* StateSamples.check(CartV3, { folder })
      assert.deepStrictEqual(samples.map(({ state, version }) => [version, state]), [
        [1, { items: { ink: 1, pen: 1 }, total: 2, owner: null }],
        [2, { items: { ink: 1, pen: 2 }, total: 3, owner: null }],
        [3, { items: { ink: 1, pen: 2 }, total: 3, owner: "ada" }]
      ])
    }))

  it.effect("a state sample is written in the newest version and can be read back", () =>
    Effect.gen(function*() {
      const tempFolder = temporaryFolder()
      const state = { items: { "é/\u0000": 1 }, total: 1, owner: null }
      const file = yield* StateSamples.write(CartV3, { folder: tempFolder, state })
      assert.strictEqual(path.basename(file), "version-3.json")
      const missing = yield* Effect.flip(StateSamples.check(CartV3, { folder: tempFolder }))
      assert.include(missing.message, "no sample of version 1")
      yield* StateSamples.write(CartV1, { folder: tempFolder, state: { lines: [] } })
      fs.copyFileSync(path.join(folder, "version-2.json"), path.join(tempFolder, "version-2.json"))
      const samples = yield* StateSamples.check(CartV3, { folder: tempFolder })
      assert.deepStrictEqual(samples.at(-1)?.state, state)
    }))

  it.effect("the error for an undecodable state sample names its file", () =>
    Effect.gen(function*() {
      const tempFolder = temporaryFolder()
      class Narrow extends DgenServer.Service<Narrow>()("Cart", {
        state: Schema.Struct({ lines: Schema.Array(Schema.Int) }),
        messages
      }) {}
      fs.copyFileSync(path.join(folder, "version-1.json"), path.join(tempFolder, "version-1.json"))
      const error = yield* Effect.flip(StateSamples.check(Narrow, { folder: tempFolder }))
      assert.strictEqual(error._tag, "SampleError")
      assert.include(error.message, "version-1.json")
      fs.writeFileSync(path.join(tempFolder, "version-1.json"), "{")
      assert.include((yield* Effect.flip(StateSamples.check(Narrow, { folder: tempFolder }))).message, "version-1.json")
      yield* Effect.flip(StateSamples.write(Narrow, { folder: tempFolder, state: { lines: ["ink"] } }))
    }))
})

race("the message that migrates a state cannot grow it beyond the limit", function*() {
  const messages = { Pad: DgenServer.call({ payload: Schema.Int, transactional: true }) }
  const pad = (state: Schema.String, length: number) => {
    class Text extends DgenServer.Service<Text>()("Text", { hosted: true, state, messages }) {}
    const text = Text.behaviour({
      init: Effect.succeed(""),
      handlers: { Pad: (length, text) => DgenServer.reply(undefined, text.padEnd(length)) }
    })
    return Tenant.transact(text.callTx("Pad", length, { tuid: ["a"] }))
  }
  yield* pad(Schema.String, 1)
  const newer = DgenServer.versions(Schema.String).to(Schema.String, (text) => text) as never
  assert.include((yield* Effect.flip(pad(newer, DgenServer.STATE_LIMIT_BYTES + 1))).message, "it would grow to")
})
