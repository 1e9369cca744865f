/** Tests the conversions of byte arrays, which treat short arrays, long arrays and views differently. */
import { assert, describe, it } from "vitest"
import * as Bytes from "../../../src/internal/base/encoding/bytes.ts"

describe("conversions of bytes", () => {
  for (const length of [0, 1, 64, 65, 1_024, 5_000]) {
    it(`a view of ${length} bytes converts to latin1, hexadecimal and the compact form, and back`, () => {
      const bytes = Uint8Array.from({ length: length + 6 }, (_, index) => 255 - index).subarray(3, 3 + length)
      const latin1 = String.fromCharCode(...bytes)
      const hex = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("")
      assert.deepStrictEqual([Bytes.toLatin1(bytes), Bytes.toHex(bytes)], [latin1, hex])
      assert.strictEqual(Bytes.sliceToLatin1(bytes, length >> 1, length), latin1.slice(length >> 1))
      assert.strictEqual(Bytes.toLatin1(Bytes.intern(bytes.slice())), latin1)
      assert.deepStrictEqual(Bytes.fromHex(hex), bytes)
      assert.deepStrictEqual(Bytes.fromCompact(Bytes.toCompact(bytes)), bytes)
    })
  }
})
