/** Fuzzes the decoders. Each must either reject its input or return a value that round-trips. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Result, Schema } from "effect"
import { Tuple } from "effect-dgen"
import type { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { packValue, unpackValue } from "../../../src/internal/base/encoding/codec.ts"
import { packStampedTuple } from "../../../src/internal/base/encoding/tuple/writer.ts"
import * as Envelopes from "../../../src/internal/queue/envelope.ts"
import * as Replies from "../../../src/internal/server/core/replies/replyCodec.ts"
import type { Definition, Message } from "../../../src/internal/server/definition/model/model.ts"
import { Agendas, EMPTY } from "../../../src/internal/server/storage/agenda/row.ts"
import * as Header from "../../../src/internal/server/storage/rows/header.ts"
import * as Chunks from "../../../src/internal/store/transaction/operations/chunks.ts"
import { makeRandom, seed } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { mutateBytes, mutateList, randomBytes, randomValue } from "./bytes.ts"

const RUNS = byTier({ quick: 2_000, full: 20_000 })

const fuzzDecoder = (
  title: string,
  stream: number,
  validInputs: ReadonlyArray<Uint8Array>,
  shapes: ReadonlyArray<ReadonlyArray<unknown>>,
  check: (bytes: Uint8Array) => boolean
) =>
  it(`${title} (seed ${seed})`, () => {
    const random = makeRandom(stream)
    const pick = <A>(list: ReadonlyArray<A>): A => list[random.between(0, list.length - 1)]!
    const generators: ReadonlyArray<(random: SeededRandom) => Uint8Array> = [
      () => randomBytes(random, 60),
      () => mutateBytes(random, pick(validInputs)),
      () => packValue(shapes.length === 0 ? randomValue(random) : mutateList(random, pick(shapes))),
      () => packValue(randomValue(random))
    ]
    let accepted = 0
    for (const valid of validInputs) assert.isTrue(check(valid))
    for (let run = 0; run < RUNS; run++) {
      const bytes = pick(generators)(random)
      try {
        if (check(bytes)) accepted++
      } catch (cause) {
        throw new Error(`run ${run}, bytes ${Buffer.from(bytes).toString("hex")}`, { cause })
      }
    }
    // If no input was accepted, the run tested only rejections.
    assert.isAbove(accepted, 0)
  })

const hasIncomplete = (element: Tuple.Element): boolean =>
  Array.isArray(element)
    ? element.some(hasIncomplete)
    : element instanceof Tuple.Versionstamp && !element.isComplete

const stamp = new Tuple.Versionstamp(Uint8Array.of(0, 0, 0, 0, 0, 0, 1, 0, 0, 7), 3)

describe("decoder fuzzing", () => {
  const tuples: ReadonlyArray<Tuple.Tuple> = [
    [],
    ["text\0ä💩", Uint8Array.of(0, 255), 1, -70_000, 2n ** 80n, -(2n ** 80n), null, true, 0.5, [null, ["x"], []]],
    [stamp, 0, 1, Tuple.Uuid.fromString("6e7af6ad-ac22-4f5c-a302-6f5d1c0bd4a1"), new Tuple.Float(1.5)]
  ]
  fuzzDecoder(
    "fuzzed bytes either decode to a tuple that round-trips or are rejected",
    1,
    tuples.map((tuple) => Tuple.pack(tuple)),
    [],
    (bytes) => {
      const read = Tuple.unpackResult(bytes)
      if (Result.isFailure(read)) return false
      const written = hasIncomplete(read.success)
        ? packStampedTuple(read.success).bytes
        : Tuple.pack(read.success)
      assert.deepStrictEqual(Buffer.from(written), Buffer.from(bytes))
      return true
    }
  )

  const data = [null, [1, -1, 0.5, "text", { a: [true], b: {} }], Uint8Array.of(1, 2)]
  fuzzDecoder(
    "fuzzed bytes either decode to a MessagePack value that round-trips or are rejected",
    2,
    data.map(packValue),
    [data],
    (bytes) => {
      const read = unpackValue(bytes)
      if (Result.isFailure(read)) return false
      assert.deepStrictEqual(Result.getOrThrow(unpackValue(packValue(read.success))), read.success)
      return true
    }
  )

  it("packValue and unpackValue have the same depth limit", () => {
    const deep = (depth: number) => {
      let value: unknown = []
      for (let i = 1; i < depth; i++) value = i % 2 === 0 ? [value] : { a: value }
      return value
    }
    assert.isTrue(Result.isSuccess(unpackValue(packValue(deep(500)))))
    assert.throws(() => packValue(deep(501)))
    for (let depth = 499; depth < 503; depth++) {
      const read = unpackValue(Uint8Array.from({ length: depth }, (_, i) => i === depth - 1 ? 0x90 : 0x91))
      assert.strictEqual(Result.isSuccess(read), depth <= 500)
      if (Result.isSuccess(read)) packValue(read.success)
    }
  })

  const caller = { instance: new Uint8Array(20).fill(7), id: 12, millis: 1_700_000_000_000 }
  const trace = { traceId: "t", spanId: "s", sampled: true }
  const envelopes: ReadonlyArray<Envelopes.Envelope> = [
    { tag: "Add", payload: { by: 1 }, caller, trace, millis: 5, id: "00" },
    { tag: "Add", payload: null, caller: undefined, trace: undefined, millis: 0, id: undefined }
  ]
  const envelopeShapes = [
    [1, "Add", { by: 1 }, [caller.instance, 12, 13], ["t", "s", true], 5, "id"],
    [1, "Add", null, null, null, 5, null]
  ]
  fuzzDecoder(
    "fuzzed bytes either decode to an envelope that round-trips or are rejected",
    3,
    envelopes.map(Envelopes.encode),
    envelopeShapes,
    (bytes) => {
      const read = Envelopes.decode(bytes)
      if (Result.isFailure(read)) return false
      assert.deepStrictEqual(Result.getOrThrow(Envelopes.decode(Envelopes.encode(read.success))), read.success)
      // Any message that decodes can take the lock.
      assert.strictEqual(Envelopes.tryDecode(Envelopes.asLocked(bytes, "locked"))?.id, "locked")
      return true
    }
  )

  const token = new Uint8Array(20).fill(9)
  const version = "v".repeat(22)
  const lock: Header.ServerLock = { token, millis: 5, tag: "Slow", kind: "call", attempts: 0 }
  const headers: ReadonlyArray<Header.ServerHeader> = [
    { version, lock: undefined, stateVersion: 1 },
    { version, lock, stateVersion: 1 },
    { version, lock, stateVersion: 1, packedState: "\x93\0\xc4\x02\x15\x01\xc4\0" },
    {
      version,
      lock: { ...lock, kind: "cast", attempts: undefined },
      stateVersion: 3
    }
  ]
  const headerShapes = [[1, [token, 5, "Slow", "call", null]], [3, null]]
  const checkHeader = (bytes: Uint8Array): boolean => {
    const read = Header.decode(bytes)
    if (Result.isFailure(read)) return false
    assert.deepStrictEqual(Result.getOrThrow(Header.decode(Header.encode(read.success))), read.success)
    const { attempts, token } = read.success.lock ?? lock
    assert.strictEqual(token.length, 20)
    assert.isTrue(attempts === undefined || (Number.isSafeInteger(attempts) && attempts >= 0))
    return true
  }
  fuzzDecoder(
    "fuzzed bytes either decode to a header that round-trips or are rejected",
    4,
    headers.map(Header.encode),
    [],
    checkHeader
  )
  fuzzDecoder(
    "fuzzed bytes after a valid version either decode to a header or are rejected",
    5,
    [packValue(headerShapes[0])],
    headerShapes,
    (bytes) => checkHeader(Buffer.concat([Buffer.from(version), bytes]))
  )

  const timer = { id: "a", generation: token, due: 5, version: 7n, index: 0, recurrence: undefined, message: token }
  fuzzDecoder(
    "fuzzed bytes either decode to an agenda or are rejected",
    41,
    [Agendas.value.encode({ ...EMPTY, indexedMillis: 5, timers: [timer], fired: [timer] })],
    [],
    (bytes) => Agendas.value.decode(bytes) !== undefined
  )

  const definition: Definition = {
    name: "Vault",
    hosted: false,
    maxQueueLength: Infinity,
    idempotencyRetentionMillis: 1,
    history: 0,
    maxTimers: 1,
    hasDurableActions: false,
    indexes: [],
    lockingTags: [],
    hasTransactionalCalls: false,
    previousVersions: [],
    events: undefined,
    state: Schema.Int,
    messages: new Map(),
    actions: new Map()
  }
  const message: Message = {
    tag: "Read",
    kind: "call",
    locks: false,
    transactional: false,
    payload: undefined,
    success: Schema.Struct({ at: Schema.Date, items: Schema.Array(Schema.Union([Schema.Int, Schema.String])) }),
    error: Schema.Union([Schema.Literal("no"), Schema.Uint8Array])
  }
  const replies = [
    Replies.encode(message, Exit.succeed({ at: new Date(0), items: [1, "a"] })).bytes,
    Replies.encode(message, Exit.fail("no")).bytes,
    Replies.crashed("reason"),
    Replies.stopped("reason"),
    Replies.deadLettered(3, "reason"),
    Replies.killed,
    Replies.keyReused("k")
  ]
  const replyShapes = replies.map((bytes) => Result.getOrThrow(unpackValue(bytes)) as ReadonlyArray<unknown>)
  fuzzDecoder("fuzzed bytes decode to either a valid reply or a known error", 6, replies, replyShapes, (bytes) => {
    const read = Replies.decode({ definition, keys: { tuid: ["Vault"] } }, message, bytes)
    if (Exit.isSuccess(read)) {
      const again = Replies.decode(
        { definition, keys: { tuid: ["Vault"] } },
        message,
        Replies.encode(message, read).bytes
      )
      assert.deepStrictEqual(again, read)
      return true
    }
    const error: any = Effect.runSync(Effect.flip(read))
    if (error === "no" || error instanceof Uint8Array) return true
    assert.include([
      "HandlerCrashed",
      "ServerStopped",
      "DeadLettered",
      "ServerKilled",
      "IdempotencyKeyReused",
      "MessageExpired",
      "MessageRemoved"
    ], error._tag)
    assert.strictEqual(typeof error.message, "string")
    return true
  })
})

describe("hostile values", () => {
  it("packing a hostile value does not leak bytes from earlier or re-entrant calls", () => {
    packValue("a secret of another caller ".repeat(50))
    const fakeLength = Object.defineProperty(Uint8Array.of(1, 2), "length", { value: 500 })
    assert.deepStrictEqual(packValue([fakeLength]), packValue([Uint8Array.of(1, 2)]))
    assert.deepStrictEqual(Tuple.pack([1], fakeLength), Tuple.pack([1], Uint8Array.of(1, 2)))
    const reentrant = {
      get a() {
        packValue("meanwhile")
        return 1
      }
    }
    assert.deepStrictEqual(packValue([reentrant, "after"]), packValue([{ a: 1 }, "after"]))
  })
})

describe("corrupt chunk rows", () => {
  it(`assembling corrupt chunks uses each row once and returns no value without a key (seed ${seed})`, () => {
    const random = makeRandom(7)
    const prefix = Tuple.pack(["q"])
    const numbers = [0, 1, 2, 3, -1, 0.5, 1.5, 1e300, 2 ** 40, NaN, Infinity, "1", null]
    const pick = () => numbers[random.between(0, random.chance(0.7) ? 3 : numbers.length - 1)]!
    for (let run = 0; run < RUNS / 4; run++) {
      const rows = Array.from({ length: random.between(0, 8) }, () => {
        const at = new Tuple.Versionstamp(Uint8Array.of(0, 0, 0, 0, 0, 0, 0, 0, 0, random.between(0, 2)), 0)
        const valid = Tuple.pack([at, pick(), pick()], prefix)
        const key = random.chance(0.3)
          ? Buffer.concat([prefix, mutateBytes(random, valid.subarray(prefix.length))])
          : valid
        return { key: new Uint8Array(key), value: random.bytes(3) }
      }).sort((a, b) => Tuple.compareBytes(a.key, b.key))
      const whole = Chunks.assemble(rows)
      assert.deepStrictEqual(whole.flatMap(({ keys }) => keys), rows.map(({ key }) => key))
      for (const { bytes, keys } of whole) {
        assert.isAbove(keys.length, 0)
        assert.strictEqual(bytes.length, keys.length * 3)
      }
    }
  })

  it("a value that has lost any of its chunks is one damaged value and does not affect its neighbours", () => {
    const rows: Array<{ key: Uint8Array; value: Uint8Array }> = []
    const values = [0, 2 * Chunks.CHUNK_BYTES + 1, Chunks.CHUNK_BYTES].map((length) => new Uint8Array(length).fill(7))
    values.forEach((bytes, i) => Chunks.split(Tuple.pack([i]), bytes, (key, value) => rows.push({ key, value })))
    assert.lengthOf(rows, 5)
    assert.deepStrictEqual(Chunks.assemble(rows).map(Chunks.bytesIfIntact), values)
    assert.lengthOf(Chunks.assemble(rows.slice(0, 3), "partial"), 1)
    for (const lost of [1, 2, 3]) {
      assert.deepStrictEqual(
        Chunks.assemble(rows.toSpliced(lost, 1)).map(({ problem }) => problem),
        [undefined, "it has 2 of 3 chunks", undefined]
      )
    }
  })
})
