/**
 * What an external commit does to this process's transactions. Each store has its own connection, so two stores on one
 * file behave like two processes, and a test controls how their steps interleave.
 */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Fiber, type Scope } from "effect"
import type { Backend } from "effect-dgen"
import * as path from "node:path"
import { vi } from "vitest"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import * as Directory from "../../../src/internal/backend/shared/directory.ts"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { between, bytes, clear, commit, get, outcome, point, put, range, text } from "../../support/driver.ts"
import { withDriver, write } from "../../support/driver.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { seed } from "../../support/seed.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { openConnection } from "./support.ts"

type Service = Backend.Backend["Service"]

const folder = temporaryFolder()
let files = 0

const twoProcesses = (
  title: string,
  test: (local: Service, other: Service) => Effect.gen.Return<void, unknown, Scope.Scope>
) =>
  it.live(title, () =>
    Effect.gen(function*() {
      const filename = path.join(folder, `${files++}.db`)
      const [local, other] = [yield* openConnection(filename), yield* openConnection(filename)]
      yield* write(other, put("a", "1"), put("b", "1"), put("c", "1"))
      yield* test(local, other)
    }))

const begin = (backend: Service) => Effect.acquireRelease(backend.begin, (driver) => Effect.sync(() => driver.close()))

const start = <A, E>(effect: Effect.Effect<A, E>) => Effect.forkChild(effect, { startImmediately: true })

const nextLoopIteration = Effect.callback<void>((resume) => void setImmediate(() => resume(Effect.void)))

const enqueue = (value: string): Backend.Mutation => ({
  op: "versionstampedKey",
  key: bytes(`q${"\0".repeat(10)}`),
  position: 1,
  value: bytes(value)
})

const read = (backend: Service, key: string) =>
  withDriver(backend, (driver) => Effect.tap(get(driver, key), () => commit(driver, [])))

describe("SqliteBackend transactions during external commits", () => {
  twoProcesses("an open transaction survives external commits to keys that it does not need", function*(local, other) {
    const driver = yield* begin(local)
    assert.strictEqual(yield* get(driver, "a"), "1")
    assert.deepStrictEqual(yield* range(driver, "q", "r"), [])
    yield* write(other, put("c", "2"), enqueue("theirs"))
    yield* write(local, put("d", "1"))
    assert.strictEqual(yield* get(driver, "b"), "1")
    assert.strictEqual(yield* outcome(commit(driver, [put("a", "2")], { reads: [point("a"), point("b")] })), "success")
  })

  twoProcesses(
    "an open transaction reads an externally changed key if its earlier reads still hold",
    function*(local, other) {
      const driver = yield* begin(local)
      assert.strictEqual(yield* get(driver, "a"), "1")
      yield* write(other, put("b", "2"))
      assert.strictEqual(yield* get(driver, "b"), "2")
      yield* write(other, put("a", "2"), put("c", "2"))
      assert.strictEqual(yield* outcome(get(driver, "c")), "TransactionTooOld")
    }
  )

  twoProcesses("a read-only transaction completes at its snapshot after an external commit", function*(local, other) {
    const driver = yield* begin(local)
    yield* get(driver, "a")
    yield* write(other, put("a", "2"))
    assert.strictEqual(yield* read(local, "a"), "2")
    const fired: Array<string> = []
    const watches = ["a", "b"].map((key) => ({
      key: bytes(key),
      fire: () => void fired.push(key),
      fail: () => {},
      onCancel: undefined
    }))
    assert.strictEqual(yield* outcome(commit(driver, [], { watches })), "success")
    assert.deepStrictEqual(fired, ["a"])
  })

  twoProcesses(
    "a consumer of a pending enqueue is not rerun when another process commits first",
    function*(local, other) {
      yield* freezeTime
      const first = yield* start(write(other, put("c", "2")))
      const enqueued = yield* start(write(local, enqueue("mine")))
      const keys = yield* withDriver(local, (driver) =>
        Effect.gen(function*() {
          const found = (yield* range(driver, "q", "r")).map(([key]) => key)
          yield* commit(driver, found.map(clear), { reads: found.map(point) })
          return found
        }))
      yield* Fiber.join(first)
      assert.deepStrictEqual(keys, [`q${text(yield* Fiber.join(enqueued))}`])
    }
  )

  twoProcesses("a snapshot read of a commit that is later rejected fails its transaction", function*(local, other) {
    const first = yield* start(write(other, put("a", "2")))
    const copy = (from: string, to: string, reads: ReadonlyArray<Backend.KeyRange>) =>
      outcome(
        withDriver(
          local,
          (driver) => Effect.flatMap(get(driver, from), (value) => commit(driver, [put(to, `${value}+`)], { reads }))
        )
      )
    const outcomes = yield* Effect.all([copy("a", "b", [point("a")]), copy("b", "x", []), copy("c", "y", [])], {
      concurrency: "unbounded"
    })
    yield* Fiber.join(first)
    assert.deepStrictEqual(outcomes, ["Conflict", "Conflict", "success"])
  })

  twoProcesses("no log entry appears below one that was read, even after a failed flush", function*(local, other) {
    const advance = yield* freezeTime
    yield* read(local, "a")
    const spy = vi.spyOn(SqliteFile.prototype, "beginWrite").mockImplementationOnce(() => {
      throw new Error("the disk is full")
    })
    assert.notStrictEqual(yield* outcome(write(local, put("a", "2"))), "success")
    spy.mockRestore()
    advance(1_000)
    yield* start(write(other, enqueue("theirs")))
    yield* start(write(local, enqueue("mine")))
    const follow = withDriver(
      local,
      (driver) => Effect.tap(range(driver, "q", "r"), (rows) => commit(driver, [put("cursor", rows.at(-1)![0])]))
    )
    const seen = yield* Effect.retry(follow, { times: 1 })
    assert.deepStrictEqual(seen.map(([, value]) => value), ["theirs", "mine"])
  })

  twoProcesses("a reader does not wait for the sync of commits whose keys it did not read", function*(local, other) {
    skipUnless("Linux")
    const syncs: Array<(failure: null) => void> = []
    const spy = vi.spyOn(SqliteFile.prototype, "sync").mockImplementation((done) => void syncs.push(done))
    yield* Effect.addFinalizer(() =>
      Effect.sync(() => {
        spy.mockRestore()
        for (const done of syncs) done(null)
      })
    )
    yield* start(write(other, put("b", "2")))
    yield* start(write(local, put("c", "2")))
    const isImmediate = (key: string) =>
      Effect.map(start(read(local, key)), (fiber) => fiber.pollUnsafe() !== undefined)
    assert.isTrue(yield* isImmediate("a"))
    while (syncs.length < 2) yield* nextLoopIteration
    assert.deepStrictEqual(yield* Effect.forEach(["a", "b", "c"], isImmediate), [true, false, false])
  })

  it.live(
    `random transactions of three processes are strictly serializable (seed ${seed})`,
    () =>
      Effect.gen(function*() {
        for (const isContended of [true, false]) {
          const advance = yield* freezeTime
          const filename = path.join(folder, `${files++}.db`)
          const processes = yield* Effect.forEach([0, 1, 2], () => openConnection(filename))
          const history: History = { committed: [], acknowledged: "" }
          yield* Effect.forEach(Array.from({ length: 12 }, (_, i) => i), (fiber) => {
            const random = new SeededRandom(seed, fiber)
            const next = Effect.suspend(() => {
              if (!isContended) advance(1_000)
              return Effect.ignore(randomTransaction(processes[fiber % 3]!, random, history))
            })
            return Effect.repeat(next, { times: 100 })
          }, { concurrency: "unbounded" })
          assertSerializable(history, yield* withDriver(processes[0]!, (driver) => range(driver, "a", "z")))
        }
      })
  )
})

type Rows = ReadonlyArray<readonly [string, string]>

interface Committed {
  /** The newest versionstamp that was acknowledged before the transaction began. */
  readonly after: string
  readonly stamp: string
  readonly reads: ReadonlyArray<{ readonly begin: string; readonly end: string; readonly rows: Rows }>
  readonly mutations: ReadonlyArray<Backend.Mutation>
}

interface History {
  readonly committed: Array<Committed>
  acknowledged: string
}

const randomTransaction = (backend: Service, random: SeededRandom, history: History) =>
  withDriver(backend, (driver) =>
    Effect.gen(function*() {
      const after = history.acknowledged
      const key = () => String.fromCharCode(97 + random.between(0, 11))
      const reads: Array<Committed["reads"][number]> = []
      for (let i = random.between(0, 3); i > 0; i--) {
        const begin = random.chance(0.2) ? "q" : key()
        const end = begin === "q"
          ? "r"
          : random.chance(0.8)
          ? `${begin}\0`
          : String.fromCharCode(begin.charCodeAt(0) + 2)
        reads.push({ begin, end, rows: yield* range(driver, begin, end) })
        while (random.chance(0.3)) yield* nextLoopIteration
      }
      const value = () => String.fromCharCode(random.between(0, 3))
      const kinds: ReadonlyArray<() => Backend.Mutation> = [
        () => put(key(), value()),
        () => clear(reads.at(-1)?.rows[0]?.[0] ?? key()),
        () => ({ op: "add", key: bytes(key()), operand: Uint8Array.of(1) }),
        () => ({ op: "clearRange", ...random.chance(0.5) ? between("q", "r") : between("c", "e") }),
        () => ({ op: "versionstampedValue", key: bytes(key()), value: new Uint8Array(10), position: 0 }),
        () => enqueue(value())
      ]
      const mutations = Array.from({ length: random.between(0, 2) }, () => kinds[random.between(0, 5)]!())
      const conflicts = reads.map(({ begin, end }) => between(begin, end))
      const stamp = text(yield* commit(driver, mutations, { reads: conflicts }))!
      if (mutations.length > 0 && stamp > history.acknowledged) history.acknowledged = stamp
      history.committed.push({ after, stamp, reads, mutations })
    }))

/** Replays the writers in versionstamp order, and finds a state for each read-only transaction. */
const assertSerializable = ({ committed }: History, finalRows: Rows) => {
  const rowsOf = (state: ReadonlyMap<string, string>, begin: string, end: string) =>
    [...state].filter(([key]) => begin <= key && key < end).sort(([a], [b]) => a < b ? -1 : 1)
  const matches = (state: ReadonlyMap<string, string>, { reads }: Committed) =>
    reads.every(({ begin, end, rows }) => JSON.stringify(rowsOf(state, begin, end)) === JSON.stringify(rows))
  const writers = committed.filter(({ mutations }) => mutations.length > 0).sort((a, b) => a.stamp < b.stamp ? -1 : 1)
  const states = [{ stamp: "", rows: new Map<string, string>() }]
  for (const writer of writers) {
    const { stamp } = writer
    const rows = new Map(states.at(-1)!.rows)
    assert.isTrue(stamp > writer.after && stamp > states.at(-1)!.stamp, "versionstamps follow real time")
    assert.isTrue(matches(rows, writer), "a writer's reads hold at its commit")
    for (const mutation of writer.mutations) {
      if (mutation.op === "clearRange") {
        for (const [key] of rowsOf(rows, text(mutation.begin)!, text(mutation.end)!)) rows.delete(key)
        continue
      }
      const key = text(mutation.key)!
      if (mutation.op === "clear") rows.delete(key)
      else if (mutation.op === "set") rows.set(key, text(mutation.value)!)
      else if (mutation.op === "add") rows.set(key, String.fromCharCode((rows.get(key)?.charCodeAt(0) ?? 0) + 1 & 0xff))
      else if (mutation.op === "versionstampedKey") rows.set(`q${stamp}`, text(mutation.value)!)
      else rows.set(key, stamp)
    }
    states.push({ stamp, rows })
  }
  assert.isAbove(writers.length, 100)
  assert.deepStrictEqual(rowsOf(states.at(-1)!.rows, "a", "z") as Rows, finalRows)
  for (const reader of committed.filter(({ mutations }) => mutations.length === 0)) {
    const hasState = states.some(({ rows, stamp }) => stamp >= reader.after && matches(rows, reader))
    assert.isTrue(hasState, "a read-only transaction saw one recent state")
  }
}

twoProcesses(
  "a removal by another process refuses the commits in its directory, and fires its watches",
  function*(local, other) {
    const prefix = Buffer.from(yield* Directory.make(local.begin).open(["removed"])).toString("latin1")
    yield* write(local, put(`${prefix}a`, "1"))
    const fired = Deferred.makeUnsafe<void>()
    const fire = () => void Deferred.doneUnsafe(fired, Effect.void)
    const watches = [{ key: bytes(`${prefix}absent`), fire, fail: () => {}, onCancel: undefined }]
    yield* withDriver(
      local,
      (driver) => driver.commit({ mutations: [], readConflicts: [], writeConflicts: [], watches }, () => {})
    )
    yield* Directory.make(other.begin).remove(["removed"])
    // The first write is pending when its process learns of the removal, unless a file event arrives first.
    const late = Effect.map(Effect.flip(write(local, put(`${prefix}a`, "2"))), ({ reason }) => reason._tag)
    assert.include(["Conflict", "Closed"], yield* late)
    assert.strictEqual(yield* late, "Closed")
    yield* Deferred.await(fired)
  }
)
