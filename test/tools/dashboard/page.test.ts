/** Tests the dashboard's built static assets. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { gzipSync } from "node:zlib"
import * as Assets from "../../../src/internal/tools/dashboard/assets.ts"

const MAX_COMPRESSED_BYTES = 200_000

describe("dashboard assets", () => {
  it.effect("the dashboard's assets total less than 200 kB compressed", () =>
    Effect.gen(function*() {
      const assets = Object.entries(yield* Assets.load)
      const bytes = assets.reduce((sum, [, { text }]) => sum + gzipSync(text).length, 0)
      assert.isAbove(bytes, 10_000)
      assert.isBelow(bytes, MAX_COMPRESSED_BYTES)
    }))

  it.effect("the dashboard's assets reference no external resources", () =>
    Effect.gen(function*() {
      for (const [name, { text }] of Object.entries(yield* Assets.load)) {
        // XML namespaces and licence links are allowed, because browsers do not fetch them.
        const addresses = text.match(/(?:https?:)?\/\/[\w-]+\.[\w.]+\S{0,40}/g) ?? []
        const external = addresses.filter((address) => !/\/\/(www\.w3\.org|github\.com\/leeoniya)/.test(address))
        assert.deepStrictEqual(external, [], name)
        assert.notMatch(text, /@import|url\((?!["']?data:)/, name)
      }
    }))
})
