/**
 * Conformance tests that call the driver directly, for the parts of its contract that the transaction layer would hide.
 * A driver is the part of a backend that reads and commits raw keys. For example, polls would cover for a driver that
 * never fires a watch.
 *
 * The terms are FoundationDB's. A *watch* fires when its key changes. A commit fails if one of its *read conflicts*,
 * which are key ranges, was written since its snapshot. A *versionstamp* is the increasing id of a commit, which the
 * store writes over a placeholder in a key or a value.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import assert from "node:assert/strict"
import { Backend, type CommitRequest, type DriverTransaction, type Mutation } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import { writeConflictsOf } from "../../backend/shared/directory.ts"
import { concat } from "../../base/encoding/bytes.ts"
import { viewAt } from "../../base/encoding/fixedWidth.ts"
import { keyAfter, singleKeyRange } from "../../base/encoding/singleKey.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { assertFails, bytes, group, OtherProcess } from "./harness.ts"

const keyOf = (name: string) => Effect.map(CurrentTenant, ({ userPrefix }) => Tuple.pack([name], userPrefix))

const begin = Effect.flatMap(
  Backend,
  (backend) => Effect.acquireRelease(backend.begin, (driver) => Effect.sync(() => driver.close()))
)

const commit = (driver: DriverTransaction, mutations: ReadonlyArray<Mutation>, rest?: Partial<CommitRequest>) =>
  driver.commit(
    { mutations, readConflicts: [], writeConflicts: writeConflictsOf(mutations), watches: [], ...rest },
    () => {}
  )

const write = (...mutations: ReadonlyArray<Mutation>) =>
  Effect.scoped(Effect.flatMap(begin, (driver) => commit(driver, mutations)))

const read = (key: Uint8Array) =>
  Effect.map(Effect.scoped(Effect.flatMap(begin, (driver) => driver.get(key))), (value) => value && bytes(...value))

const readRange = (from: Uint8Array, to: Uint8Array) =>
  Effect.scoped(Effect.flatMap(begin, (driver) => driver.getRange(from, to, { limit: Infinity, reverse: false })))

/** Begins a transaction and takes its snapshot, by reading a key that no test writes. */
const beginSnapshot = Effect.tap(begin, (driver) => Effect.flatMap(keyOf("absent"), (key) => driver.get(key)))

/** Sets a watch, and returns an effect that waits for the driver to fire it. No poll can stand in for the driver. */
const watch = Effect.fnUntraced(function*(key: Uint8Array) {
  const fired = yield* Deferred.make<void>()
  const driver = yield* begin
  yield* driver.get(key)
  const fire = () => {
    Deferred.doneUnsafe(fired, Effect.void)
  }
  const fail = (error: unknown) => {
    Deferred.doneUnsafe(fired, Effect.die(error))
  }
  yield* commit(driver, [], { watches: [{ key, fire, fail, onCancel: undefined }] })
  const orElse = () => Effect.sync(() => assert.fail("the driver did not fire the watch within 30 seconds"))
  // @effect-diagnostics-next-line returnEffectInGen:off
  return Effect.timeoutOrElse(Deferred.await(fired), { duration: "30 seconds", orElse })
}, Effect.scoped)

export const driverReads = group("driver contract", (test) => {
  test("the mutations of a commit apply in order, and an addition wraps at the length of its operand", function*() {
    const key = yield* keyOf("n")
    yield* write(
      { op: "set", key, value: bytes(9) },
      { op: "clearRange", begin: key, end: keyAfter(key) },
      { op: "add", key, operand: bytes(255, 255) },
      { op: "add", key, operand: bytes(3, 1) }
    )
    assert.deepStrictEqual(yield* read(key), bytes(2, 1))
    yield* write({ op: "add", key, operand: bytes(1) })
    assert.deepStrictEqual(yield* read(key), bytes(3))
  })
  test("a range includes its beginning and excludes its end, and a limit applies in the direction of the read", function*() {
    const keys = yield* Effect.forEach(["a", "b", "c", "d"], keyOf)
    yield* write(...keys.map((key, index): Mutation => ({ op: "set", key, value: bytes(index) })))
    const driver = yield* begin
    const values = (options: { readonly limit: number; readonly reverse: boolean }) =>
      Effect.map(driver.getRange(keys[0]!, keys[3]!, options), (rows) => rows.map(({ value }) => value[0]))
    assert.deepStrictEqual(yield* values({ limit: Infinity, reverse: false }), [0, 1, 2])
    assert.deepStrictEqual(yield* values({ limit: 2, reverse: false }), [0, 1])
    assert.deepStrictEqual(yield* values({ limit: 2, reverse: true }), [2, 1])
  })
  test("keys and values can contain any byte, and keys sort as unsigned bytes", function*() {
    const prefix = yield* keyOf("k")
    const suffixes = [bytes(), bytes(0), bytes(0, 0), bytes(127), bytes(128), bytes(254), bytes(255), bytes(255, 0)]
    yield* write(...suffixes.map((value): Mutation => ({ op: "set", key: concat(prefix, value), value })))
    const rows = yield* readRange(prefix, yield* keyOf("l"))
    assert.deepStrictEqual(rows.map(({ key }) => bytes(...key.subarray(prefix.length))), suffixes)
    assert.deepStrictEqual(rows.map(({ value }) => bytes(...value)), suffixes)
  })
  test("a read and a clear cover every row of a long range, and not its end", function*() {
    const [prefix, end] = [yield* keyOf("k"), yield* keyOf("l")]
    const keys = [...Array.from({ length: 1_100 }, (_, index) => Tuple.pack([index], prefix)), end]
    yield* write(...keys.map((key): Mutation => ({ op: "set", key, value: bytes(1) })))
    assert.strictEqual((yield* readRange(prefix, end)).length, 1_100)
    yield* write({ op: "clearRange", begin: prefix, end })
    assert.strictEqual((yield* readRange(prefix, end)).length, 0)
    assert.deepStrictEqual(yield* read(end), bytes(1))
  })
  test("an empty value differs from an absent one", function*() {
    yield* write({ op: "set", key: yield* keyOf("empty"), value: bytes() })
    assert.deepStrictEqual(yield* read(yield* keyOf("empty")), bytes())
    assert.strictEqual(yield* read(yield* keyOf("absent")), undefined)
  })
})

export const driverCommits = group("driver contract", (test) => {
  test("a commit's versionstamp has ten bytes, and exceeds every earlier read version", function*() {
    const readVersion = yield* (yield* begin).readVersion
    const stamp = yield* write({ op: "set", key: yield* keyOf("k"), value: bytes(1) })
    assert.strictEqual(stamp.length, 10)
    assert.ok(viewAt(stamp, 0).getBigUint64(0) > readVersion)
  })
  test("a read-only commit does not conflict", function*() {
    const key = yield* keyOf("k")
    const reader = yield* begin
    yield* reader.get(key)
    yield* write({ op: "set", key, value: bytes(1) })
    yield* commit(reader, [], { readConflicts: [singleKeyRange(key)] })
  })
  test("a commit fails and writes nothing if any of its read conflicts was written since its snapshot, read or not", function*() {
    const keys = yield* Effect.forEach(["a", "b", "c"], keyOf)
    const [mine, other] = [yield* keyOf("mine"), yield* keyOf("other")]
    const readConflicts = keys.map((key) => singleKeyRange(key))
    for (const key of keys) {
      const driver = yield* beginSnapshot
      yield* write({ op: "set", key, value: bytes(1) })
      yield* write({ op: "set", key: other, value: bytes(1) })
      const late = commit(driver, [{ op: "set", key: mine, value: bytes(1) }], { readConflicts })
      yield* assertFails("Conflict", late)
      assert.strictEqual(yield* read(mine), undefined)
    }
  })
  test("the final key of a versionstamped write has the returned versionstamp, and conflicts with a read of its range", function*() {
    const [prefix, end] = [yield* keyOf("k"), yield* keyOf("l")]
    const reader = yield* beginSnapshot
    const key = concat(prefix, new Uint8Array(10))
    const stamped: Mutation = { op: "versionstampedKey", key, position: prefix.length, value: bytes(1) }
    const stamp = yield* commit(yield* begin, [stamped], { writeConflicts: [] })
    assert.deepStrictEqual(yield* read(concat(prefix, stamp)), bytes(1))
    // The range excludes the placeholder.
    const readConflicts = [{ begin: keyAfter(key), end }]
    const late = commit(reader, [{ op: "set", key: end, value: bytes(1) }], { readConflicts })
    yield* assertFails("Conflict", late)
  })
  test("the driver fires every watch of a key, for each kind of mutation that changes it", function*() {
    const key = yield* keyOf("w")
    const mutations: ReadonlyArray<Mutation> = [
      { op: "set", key, value: bytes(1) },
      { op: "clearRange", begin: yield* keyOf("v"), end: yield* keyOf("x") },
      { op: "add", key, operand: bytes(1) },
      { op: "versionstampedValue", key, value: new Uint8Array(10), position: 0 },
      { op: "clear", key }
    ]
    for (const mutation of mutations) {
      const fired = [yield* watch(key), yield* watch(key)]
      yield* write(mutation)
      yield* Effect.all(fired)
    }
  })
})

export const sharedStore = group("several processes", (test) => {
  const otherProcess = Effect.flatten(OtherProcess)
  test("an acknowledged commit is visible to the next transaction of another process", function*() {
    const [key, other] = [yield* keyOf("k"), yield* otherProcess]
    for (const value of [bytes(1), bytes(2), bytes(3)]) {
      yield* write({ op: "set", key, value })
      assert.deepStrictEqual(yield* Effect.provideContext(read(key), other), value)
    }
  })
  test("a commit conflicts with another process's write of a key that it read", function*() {
    const [key, other] = [yield* keyOf("k"), yield* otherProcess]
    const driver = yield* begin
    yield* driver.get(key)
    yield* Effect.provideContext(write({ op: "set", key, value: bytes(1) }), other)
    const late = commit(driver, [{ op: "set", key, value: bytes(2) }], { readConflicts: [singleKeyRange(key)] })
    yield* assertFails("Conflict", late)
    assert.deepStrictEqual(yield* read(key), bytes(1))
  })
  test("of two simultaneous commits from two processes that read and write one key, at most one succeeds", function*() {
    const [key, other] = [yield* keyOf("k"), yield* otherProcess]
    for (let round = 0; round < 5; round++) {
      const drivers = [yield* beginSnapshot, yield* Effect.provideContext(beginSnapshot, other)]
      const set: Mutation = { op: "set", key, value: bytes(round) }
      const results = yield* Effect.forEach(
        drivers,
        (driver) => Effect.isSuccess(commit(driver, [set], { readConflicts: [singleKeyRange(key)] })),
        { concurrency: "unbounded" }
      )
      assert.ok(results.includes(false), "both commits succeeded")
    }
  })
  test("the driver fires a watch when another process changes its key", function*() {
    const [key, other] = [yield* keyOf("w"), yield* otherProcess]
    const fired = yield* watch(key)
    yield* Effect.provideContext(write({ op: "set", key, value: bytes(1) }), other)
    yield* fired
  })
})
