/** A packed state is changed in one pass over its bytes, with the same result as changing its rows. */
import { assert, describe, it } from "@effect/vitest"
import { Tuple } from "effect-dgen"
import { CodecError } from "../../../src/internal/base/encoding/codecError.ts"
import { NO_ROWS, repack, type RowChange, unpackState } from "../../../src/internal/server/state/packedState.ts"
import { pack } from "../../../src/internal/server/state/packs.ts"
import { makeRandom } from "../../support/seed.ts"

const PREFIX = "prefix"

const bytesOf = (text: string) => new Uint8Array(Buffer.from(text))
const textOf = (bytes: Uint8Array) => Buffer.from(bytes).toString()
const set = (key: string, value: string): RowChange => ({ key: bytesOf(PREFIX + key), value: bytesOf(value) })

describe("a packed state", () => {
  it("random sets and clears leave a pack with the rows that they leave in a map", () => {
    const random = makeRandom()
    const below = (limit: number) => Math.floor(random.next() * limit)
    // The long part makes shared prefixes, keys and values exceed what MessagePack counts in one byte.
    const parts = ["a", "b", "c", "b".repeat(150)]
    const anyText = () => Array.from({ length: 1 + below(3) }, () => parts[below(parts.length)]).join("")
    const rows = new Map<string, string>()
    let packed = NO_ROWS
    for (let round = 0; round < 300; round++) {
      const changes: Array<RowChange> = []
      for (let count = below(3); count > 0; count--) {
        const [begin, end] = [anyText(), below(3) === 0 ? anyText() : undefined]
        changes.push({ key: bytesOf(PREFIX + begin), end: end === undefined ? end : bytesOf(PREFIX + end) })
        if (end !== undefined && end <= begin) changes.pop()
        for (const key of rows.keys()) {
          if (end === undefined ? key === begin : begin <= key && key < end) rows.delete(key)
        }
      }
      for (const key of new Set(Array.from({ length: 1 + below(4) }, anyText))) {
        rows.set(key, below(5) === 0 ? "" : anyText())
        changes.push(set(key, rows.get(key)!))
      }
      packed = repack(packed, changes, PREFIX.length)
      const found = unpackState(packed).map(({ key, value }) => [textOf(key), textOf(value)])
      assert.deepStrictEqual(found, [...rows].sort(([a], [b]) => a < b ? -1 : 1))
    }
  })

  it("changing a pack keeps a row whose id was cut out of its value", () => {
    const item = { key: Tuple.pack([2, "the id", 0]), value: bytesOf("(the id)") }
    const { value } = pack([item], new Uint8Array(0)).packs[0]!
    assert.notInclude(textOf(value), "(the id)")
    const rows = unpackState(repack(value, [set("z", "1")], PREFIX.length))
    assert.deepStrictEqual(rows.map((row) => textOf(row.value)), ["(the id)", "1"])
  })

  it("reading a pack that has a row twice fails", () => {
    assert.throws(() => unpackState(repack(NO_ROWS, [set("a", "1"), set("a", "2")], PREFIX.length)), CodecError)
  })

  it("changing a pack that is cut off anywhere fails", () => {
    const packed = repack(NO_ROWS, [set("a", "1"), set("ab", "2")], PREFIX.length)
    for (let length = 1; length < packed.length; length++) {
      assert.throws(() => repack(packed.slice(0, length), [set("c", "3")], PREFIX.length), CodecError)
    }
  })
})
