/** Which requests share a call of the SQL procedure `commit`, and what it is told. These tests need no server. */
import { assert, it } from "@effect/vitest"
import type { Backend } from "effect-dgen"
import {
  type CommitInput,
  mergeArguments,
  requestArguments,
  speculationArguments,
  takeGroup
} from "../../../src/internal/backend/postgres/commits/commitGroup.ts"
import { toReadWriteSet, toVersionstamp } from "../../../src/internal/backend/postgres/common/writeSet.ts"
import { singleKeyRange } from "../../../src/internal/base/encoding/singleKey.ts"
import { between, bytes, clear, point, put, text } from "../../support/driver.ts"
import { add, append, applyAll, clearRange, randomOperations } from "../../support/mapStore.ts"
import { makeRandom, seed } from "../../support/seed.ts"

const request = (
  mutations: Array<Backend.Mutation>,
  readConflicts: Array<Backend.KeyRange> = [],
  watchedKeys: Array<string> = []
) => {
  const rwSet = toReadWriteSet({ mutations, readConflicts, writeConflicts: [], watches: [] })
  return { mutations, readConflicts, rwSet, readVersion: 1n, watchedKeys, changedKeys: new Array<string>() }
}

/** Turns the parallel arrays of some parameters into rows. */
const rowsOf = (...columns: Array<ReadonlyArray<unknown>>): Array<Array<any>> =>
  columns[0]!.map((_, i) => columns.map((column) => column[i] instanceof Uint8Array ? text(column[i]) : column[i]))

/** The writes of the procedure. One statement makes those of each kind, so it must get no key twice. */
const mutationsOf = (group: ReadonlyArray<CommitInput>) => {
  const [args, { overwritten, sum_keys, sums }] = [requestArguments(group), mergeArguments(group)]
  const writes = rowsOf(args.write_keys, args.write_values).filter((_, i) => !overwritten.includes(i + 1))
  const adds = sums.length > 0 ? rowsOf(sum_keys, sums) : rowsOf(args.add_keys, args.add_operands)
  for (const rows of [writes, adds]) assert.strictEqual(new Set(rows.map(([key]) => key)).size, rows.length)
  return [
    ...rowsOf(args.clear_begins, args.clear_ends).map(([begin, end]) => clearRange(begin, end)),
    ...writes.map(([key, value]) => value === undefined ? clear(key) : put(key, value)),
    ...adds.map(([key, operand]) => add(key, operand.charCodeAt(0)))
  ]
}

const writesTo = (read: Backend.KeyRange) => (mutation: Backend.Mutation) => {
  const { begin, end } = mutation.op === "clearRange" ? mutation : point(text(mutation.key)!)
  return text(begin)! < text(read.end)! && text(read.begin)! < text(end)!
}

it(`a group has the effect of its requests in order, and no request with an outdated read (seed ${seed})`, () => {
  const random = makeRandom()
  const { bounds, key, mutation, some } = randomOperations(random, "abcdefgh")
  const stored = new Map(Array.from("abcdefg", (letter) => [letter, letter]))
  const read = () => random.chance(0.5) ? point(key()) : between(...bounds())
  for (let round = 0; round < 300; round++) {
    const requests = some(2, 6, () => request(some(1, 3, mutation), some(0, 1, read)))
    const waiting = [...requests]
    const { group, rejected } = takeGroup(waiting, 10, 2n)
    assert.sameMembers([...group, ...rejected, ...waiting], requests)
    const applied: Array<Backend.Mutation> = []
    for (const taken of requests.slice(0, requests.length - waiting.length)) {
      const isOutdated = taken.readConflicts.some((range) => applied.some(writesTo(range)))
      assert.strictEqual(rejected.includes(taken), isOutdated)
      if (!isOutdated) applied.push(...taken.mutations)
    }
    assert.deepStrictEqual(applyAll(stored, mutationsOf(group)), applyAll(stored, applied))
  }
})

const [watcher, appender] = [request([put("x", "")], [], ["a"]), request([append("q")])]

it.each(
  [
    ["writes a watched key", "waits", watcher, request([put("a", "")])],
    ["clears a watched key", "waits", watcher, request([clearRange("a", "b")])],
    ["can overwrite an appended key", "waits", appender, request([put("q1", "")])],
    ["has read a log that has grown", "is rejected", appender, request([clear("x")], [between("q", "r")])],
    [
      "adds a longer number",
      "waits",
      request([add("n")]),
      request([{ op: "add", key: bytes("n"), operand: bytes("12") }])
    ]
  ] as const
)("a request that %s in a group %s", (_, fate, first, second) => {
  const expected = { group: [first], rejected: fate === "waits" ? [] : [second] }
  assert.deepStrictEqual(takeGroup([first, second], 10, 2n), expected)
})

it("a request learns which of its watched keys the earlier requests of its group write", () => {
  const later = request([put("x", "")], [], ["a", "b", "c"])
  takeGroup([request([put("a", ""), clearRange("b", "c")]), later], 10, 2n)
  assert.deepStrictEqual(later.changedKeys, ["a", "b"])
})

it("the procedure gets every read, assumption and write, with the number of its request", () => {
  const stamped = { op: "versionstampedValue", key: bytes("v"), value: new Uint8Array(12), position: 2 } as const
  const reads = [singleKeyRange(bytes("a")), between("b", "c")]
  const group = [request([append("q"), append("q"), add("n")]), {
    ...request([clearRange("x", "y"), stamped], reads),
    speculativeReads: [{ range: point("s"), value: bytes("assumed") }]
  }]
  const args = requestArguments(group)
  assert.deepStrictEqual(rowsOf(args.read_requests, args.read_keys), [[2, "a"]])
  assert.deepStrictEqual(rowsOf(args.range_requests, args.range_begins, args.range_ends), [[2, "b", "c"]])
  assert.deepStrictEqual(rowsOf(args.write_requests, args.write_stamps), [[1, 2], [1, 2], [2, -3]])
  assert.deepStrictEqual([args.add_requests, args.clear_requests, mergeArguments(group).overwritten], [[1], [2], [1]])
  assert.deepStrictEqual(rowsOf(...Object.values(speculationArguments(group))), [[2, "s", "s\0", "assumed"]])
})

it("a range clear removes the appended keys within it, and is refused if that depends on their versionstamps", () => {
  const { rwSet } = request([append("a"), append("b"), append("c"), clearRange("b", "c")])
  assert.deepStrictEqual<unknown>(rwSet.versionstampedKeys, [append("a"), append("c")])
  for (const part of [clearRange("b", "b1"), clearRange("b1", "c")]) {
    assert.throws(() => request([append("b"), part]), /cannot clear a range/)
  }
})

it("a request locks each directory that it uses, and may read only one", () => {
  const { rwSet } = request([clearRange("\x15Ba", "\x15Bz"), put("\x15Ca", ""), append("\x15D")], [point("\x15Aa")])
  assert.deepStrictEqual(rwSet.partitions, ["\x15A", "\x15B", "\x15C", "\x15D"])
  assert.throws(() => request([], [point("\x15Aa"), point("\x15Ba")]), /director/)
})

it("a versionstamp consists of the version and the request's index in its group", () => {
  assert.deepStrictEqual(toVersionstamp(0x0102030405060708n, 0x090a), Uint8Array.of(1, 2, 3, 4, 5, 6, 7, 8, 9, 10))
})
