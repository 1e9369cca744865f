import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Effect, Equal } from "effect"
import * as Subspace from "../../src/Subspace.ts"
import * as Tuple from "../../src/Tuple.ts"
import { byte, tuple } from "./arbitrary.ts"
import { catchTupleError, hex, runs } from "./support.ts"

describe("Subspace", () => {
  it.effect.prop(
    "a subspace packs a tuple after its prefix and unpacks it again",
    { prefix: tuple, key: tuple },
    ({ prefix, key }) =>
      Effect.sync(() => {
        const subspace = Subspace.make(prefix)
        const packed = subspace.pack(key)
        assert.strictEqual(hex(packed), hex(Tuple.pack([...prefix, ...key])))
        assert.isTrue(subspace.contains(packed))
        assert.deepStrictEqual(subspace.unpack(packed), Tuple.unpack(Tuple.pack(key)))
        assert.strictEqual(hex(Subspace.make().sub(...prefix).pack(key)), hex(packed))
      }),
    runs(500)
  )

  it.effect.prop("a subspace contains exactly the keys that begin with its prefix", {
    prefix: Arbitrary.array(byte, { maxLength: 4 }),
    key: Arbitrary.array(byte, { maxLength: 6 })
  }, ({ prefix, key }) =>
    Effect.sync(() => {
      const subspace = Subspace.make(Uint8Array.from(prefix))
      const inside = Uint8Array.from([...prefix, ...key])
      assert.isTrue(subspace.contains(inside))
      for (let i = 0; i < prefix.length; i++) {
        const other = inside.slice()
        other[i]! ^= 1
        assert.isFalse(subspace.contains(other))
        assert.isFalse(subspace.contains(inside.slice(0, i)))
      }
    }), runs(500))

  it("a subspace copies a byte prefix, so later changes to the original have no effect", () => {
    const bytes = Buffer.from([1, 2])
    const subspace = Subspace.make(bytes)
    bytes.fill(9)
    assert.deepStrictEqual(subspace.prefix, Uint8Array.of(1, 2))
    assert.strictEqual(hex(subspace.pack([true])), "010227")
  })

  it("a subspace without a prefix contains all keys", () => {
    assert.lengthOf(Subspace.make().prefix, 0)
    assert.isTrue(Subspace.make().contains(new Uint8Array(0)))
    assert.deepStrictEqual(Subspace.make().range(), Tuple.range([]))
  })

  it("a subspace contains its nested subspaces and is not changed by creating them", () => {
    const users = Subspace.make(["users"])
    const ann = users.sub("ann", 1)
    assert.deepStrictEqual(ann.prefix, Tuple.pack(["users", "ann", 1]))
    assert.deepStrictEqual(users.prefix, Tuple.pack(["users"]))
    assert.isTrue(users.contains(ann.pack(["x"])))
    assert.isFalse(ann.contains(users.sub("ann", 2).pack(["x"])))
    assert.deepStrictEqual(users.unpack(ann.pack(["x"])), ["ann", 1, "x"])
  })

  it("a subspace does not contain the keys of a name that continues its own with a NUL byte or a null", () => {
    const pairs = [["a", "a\0"], [["org", 1], ["org", 1, null]], [Uint8Array.of(1), Uint8Array.of(1, 0)]] as const
    for (const [name, other] of pairs) {
      const key = Tuple.pack([other, "field"])
      assert.isFalse(Subspace.make([name]).contains(key))
      assert.strictEqual(catchTupleError(() => Subspace.make([name]).unpack(key)).reason, "OutsideSubspace")
    }
  })

  it("a subspace returns the range of all its keys, or of the keys under a tuple", () => {
    const users = Subspace.make(["users"])
    assert.deepStrictEqual(users.range(), Tuple.range(["users"]))
    assert.deepStrictEqual(users.range(["ann", 1]), Tuple.range(["users", "ann", 1]))
  })

  it("unpack rejects keys outside the subspace and keys that are not packed tuples", () => {
    const subspace = Subspace.make(["a"])
    for (const key of [Subspace.make(["b"]).pack([1]), new Uint8Array(0), Uint8Array.of(2, 0x61)]) {
      const error = catchTupleError(() => subspace.unpack(key))
      assert.strictEqual(error.reason, "OutsideSubspace")
      assert.match(error.message, /does not begin with the subspace's prefix/)
    }
    const malformed = catchTupleError(() => subspace.unpack(Uint8Array.of(...subspace.prefix, 0xfe)))
    assert.strictEqual(malformed.reason, "MalformedBytes")
    assert.strictEqual(malformed.offset, 3)
    assert.strictEqual(catchTupleError(() => subspace.contains("a" as never)).reason, "InvalidArgument")
    assert.strictEqual(catchTupleError(() => subspace.unpack(undefined as never)).reason, "InvalidArgument")
  })

  it("packVersionstamped returns the position of the versionstamp in the whole key", () => {
    const { bytes, position } = Subspace.make(["q"]).packVersionstamped([Tuple.Versionstamp.incomplete(1)])
    assert.strictEqual(hex(bytes), "027100" + "33" + "ff".repeat(10) + "0001")
    assert.strictEqual(position, 4)
  })

  it("a subspace rejects prefixes and elements that cannot be packed", () => {
    assert.strictEqual(catchTupleError(() => Subspace.make("a" as never)).reason, "InvalidArgument")
    assert.strictEqual(
      catchTupleError(() => Subspace.make([Tuple.Versionstamp.incomplete()])).reason,
      "IncompleteVersionstamp"
    )
    const error = catchTupleError(() => Subspace.make().sub("a", undefined as never))
    assert.strictEqual(error.reason, "UnsupportedElement")
    assert.deepStrictEqual(error.path, [1])
  })

  it("subspaces are compared by value and recognised by isSubspace", () => {
    assert.isTrue(Equal.equals(Subspace.make(["a"]), Subspace.make().sub("a")))
    assert.isFalse(Equal.equals(Subspace.make(["a"]), Subspace.make(["b"])))
    assert.isTrue(Subspace.isSubspace(Subspace.make()))
    assert.isFalse(Subspace.isSubspace({ prefix: new Uint8Array(0) }))
  })
})
