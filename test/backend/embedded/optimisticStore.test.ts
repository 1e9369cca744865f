import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { TestClock } from "effect/testing"
import { OptimisticStore } from "../../../src/internal/backend/embedded/optimisticStore.ts"
import { NO_WRITES } from "../../../src/internal/backend/embedded/resolvedWrites.ts"
import { VersionStore } from "../../../src/internal/backend/embedded/versionStore.ts"
import { make, makeStore } from "../../../src/internal/backend/memory/memory.ts"
import {
  between,
  bytes,
  clear,
  commit,
  get,
  outcome,
  point,
  put,
  range,
  text,
  withDriver,
  write
} from "../../support/driver.ts"
import { seed } from "../../support/seed.ts"

/** Returns a seeded generator of integers below a limit (mulberry32). */
const seededRandom = (from: number) => {
  let state = from
  return (limit: number): number => {
    state = (state + 0x6d2b79f5) | 0
    let t = Math.imul(state ^ (state >>> 15), 1 | state)
    t = (t + Math.imul(t ^ (t >>> 7), 61 | t)) ^ t
    return ((t ^ (t >>> 14)) >>> 0) % limit
  }
}

it("a version store returns each of several pending commits that were added with no read in between", () => {
  const versions = new VersionStore({ get: () => undefined, range: () => [] }, 0)
  for (const version of [1, 2]) {
    versions.addPending(version, { ...NO_WRITES, writes: new Map([["a", bytes(`${version}`)]]) })
  }
  assert.deepStrictEqual([0, 1, 2].map((version) => text(versions.get("a", version))), [undefined, "1", "2"])
})

describe("OptimisticStore", () => {
  it.live("a transaction without writes waits for the pending commit that it has read", () =>
    Effect.gen(function*() {
      const store = new OptimisticStore({
        base: { get: () => undefined, range: () => [] },
        version: 0,
        onPreCommit: () => {}
      })
      const backend = yield* make(store)
      yield* Effect.forkChild(write(backend, put("a", "1")), { startImmediately: true })
      const read = withDriver(backend, (driver) => Effect.tap(get(driver, "a"), () => commit(driver, [])))
      const reader = yield* Effect.forkChild(read, { startImmediately: true })
      const early = reader.pollUnsafe()
      for (const pending of store.markApplied()) pending.done(undefined)
      assert.deepStrictEqual([early, yield* Fiber.join(reader)], [undefined, "1"])
    }))

  it.effect("a transaction reads from one snapshot while other transactions commit", () =>
    Effect.scoped(Effect.gen(function*() {
      const store = makeStore()
      const backend = yield* make(store)
      yield* write(backend, put("a", "1"), put("b", "1"), put("c", "1"))
      yield* withDriver(backend, (old) =>
        Effect.gen(function*() {
          assert.strictEqual(yield* get(old, "a"), "1")
          yield* write(backend, put("b", "2"), clear("c"), put("d", "2"))
          yield* withDriver(backend, (middle) =>
            Effect.gen(function*() {
              assert.strictEqual(yield* get(middle, "b"), "2")
              yield* write(backend, put("b", "3"), put("c", "3"))
              assert.deepStrictEqual(yield* range(middle, "a", "z"), [["a", "1"], ["b", "2"], ["d", "2"]])
            }))
          assert.deepStrictEqual(yield* range(old, "a", "z"), [["a", "1"], ["b", "1"], ["c", "1"]])
          assert.deepStrictEqual(yield* range(old, "a", "z", 2, true), [["c", "1"], ["b", "1"]])
        }))
      assert.strictEqual(store.retainedCount, 0)
    })))

  it.effect(`snapshot reads match a model that copies every version (seed ${seed})`, () =>
    Effect.scoped(Effect.gen(function*() {
      const random = seededRandom(seed)
      const store = makeStore()
      const backend = yield* make(store)
      const key = () => String.fromCharCode(97 + random(12))
      let now = new Map<string, string>()
      const open: Array<{
        readonly driver: typeof backend extends { begin: Effect.Effect<infer D, any> } ? D : never
        readonly copy: ReadonlyMap<string, string>
      }> = []
      for (let step = 0; step < 3_000; step++) {
        const choice = random(10)
        if (choice < 2 && open.length < 8) {
          const driver = yield* backend.begin
          yield* driver.readVersion
          open.push({ driver, copy: new Map(now) })
        } else if (choice === 2 && open.length > 0) {
          open.splice(random(open.length), 1)[0]!.driver.close()
        } else if (choice < 6) {
          const next = new Map(now)
          const mutations = Array.from({ length: 1 + random(3) }, () => {
            const chosenKey = key()
            const kind = random(5)
            if (kind === 0) {
              const end = key()
              for (const k of next.keys()) {
                if (chosenKey <= k && k < end) next.delete(k)
              }
              return { op: "clearRange" as const, ...between(chosenKey, end) }
            }
            if (kind === 1) {
              next.delete(chosenKey)
              return clear(chosenKey)
            }
            next.set(chosenKey, String(step))
            return put(chosenKey, String(step))
          })
          yield* write(backend, ...mutations)
          now = next
        } else if (open.length > 0) {
          const { copy, driver } = open[random(open.length)]!
          const begin = key()
          const end = key()
          const limit = 1 + random(6)
          const reverse = random(2) === 1
          const expected = [...copy].filter(([k]) => begin <= k && k < end).sort(([a], [b]) => a < b ? -1 : 1)
          if (reverse) expected.reverse()
          assert.deepStrictEqual(yield* range(driver, begin, end, limit, reverse), expected.slice(0, limit))
          assert.strictEqual(yield* get(driver, begin), copy.get(begin))
        }
      }
      for (const { driver } of open) driver.close()
      assert.strictEqual(store.retainedCount, 0)
    })))

  for (
    const [title, reads, writes, expected] of [
      ["the key that it read", [point("a")], [put("a", "2")], "Conflict"],
      ["a key that it did not read", [point("a")], [put("b", "2")], "success"],
      ["the successor of the key that it read", [point("a")], [put("a\0", "2")], "success"],
      ["a key inside the range that it read", [between("a", "c")], [put("b", "2")], "Conflict"],
      ["the exclusive end key of the range that it read", [between("a", "c")], [put("c", "2")], "success"],
      ["the first key of the range that it read", [between("a", "c")], [put("a", "2")], "Conflict"],
      [
        "a range that contains the key that it read",
        [point("b")],
        [{
          op: "clearRange" as const,
          ...between("a", "c")
        }],
        "Conflict"
      ],
      [
        "a range that ends at the key that it read",
        [point("c")],
        [{ op: "clearRange" as const, ...between("a", "c") }],
        "success"
      ],
      [
        "a range that overlaps the range that it read",
        [between("a", "c")],
        [{
          op: "clearRange" as const,
          ...between("b", "d")
        }],
        "Conflict"
      ],
      ["the same value to the key that it read", [point("a")], [put("a", "1")], "Conflict"],
      ["a key that it read without declaring a read conflict", [], [put("a", "2")], "success"]
    ] as const
  ) {
    it.effect(`a transaction ends with ${expected} when another commit writes ${title}`, () =>
      Effect.scoped(Effect.gen(function*() {
        const backend = yield* make(makeStore())
        yield* write(backend, put("a", "1"))
        const seen = yield* withDriver(backend, (driver) =>
          Effect.gen(function*() {
            yield* get(driver, "a")
            yield* write(backend, ...writes)
            return yield* outcome(commit(driver, [put("x", "1")], { reads }))
          }))
        assert.strictEqual(seen, expected)
      })))
  }

  it.effect("read-only transactions never conflict, and neither do writes committed before the snapshot", () =>
    Effect.scoped(Effect.gen(function*() {
      const backend = yield* make(makeStore())
      const reader = yield* backend.begin
      yield* reader.readVersion
      yield* write(backend, put("a", "1"))
      const seen = yield* withDriver(
        backend,
        (driver) => Effect.andThen(get(driver, "a"), outcome(commit(driver, [put("b", "1")], { reads: [point("a")] })))
      )
      assert.strictEqual(seen, "success")
      assert.strictEqual(yield* outcome(commit(reader, [], { reads: [point("a")] })), "success")
      reader.close()
    })))

  it.effect("a versionstamped key conflicts with a range read that covers it", () =>
    Effect.scoped(Effect.gen(function*() {
      const backend = yield* make(makeStore())
      const key = Buffer.from("q/0123456789")
      const seen = yield* withDriver(backend, (driver) =>
        Effect.gen(function*() {
          yield* range(driver, "q/", "q0")
          yield* write(backend, { op: "versionstampedKey", key, position: 2, value: key })
          return yield* outcome(commit(driver, [put("x", "1")], { reads: [between("q/", "q0")] }))
        }))
      assert.strictEqual(seen, "Conflict")
    })))

  it.effect("a transaction expires after five seconds, and the store drops the versions that it needed", () =>
    Effect.scoped(Effect.gen(function*() {
      const store = makeStore()
      const backend = yield* make(store)
      yield* write(backend, put("a", "1"))
      const driver = yield* backend.begin
      assert.strictEqual(yield* get(driver, "a"), "1")
      yield* TestClock.adjust(5_000)
      yield* write(backend, put("a", "2"))
      assert.isAbove(store.retainedCount, 0)
      assert.strictEqual(yield* get(driver, "a"), "1")
      yield* TestClock.adjust(1)
      yield* write(backend, put("a", "3"))
      assert.strictEqual(store.retainedCount, 0)
      assert.strictEqual(yield* outcome(get(driver, "a")), "TransactionTooOld")
      assert.strictEqual(yield* outcome(commit(driver, [put("b", "1")])), "TransactionTooOld")
      driver.close()
    })))

  it.effect("the store retains only the versions that the oldest open reader needs", () =>
    Effect.scoped(Effect.gen(function*() {
      const store = makeStore()
      const backend = yield* make(store)
      let previous = yield* backend.begin
      yield* previous.readVersion
      let maxRetained = 0
      for (let i = 0; i < 500; i++) {
        yield* write(backend, put(`k${i}`, "v"), put("same", String(i)))
        const next = yield* backend.begin
        yield* next.readVersion
        previous.close()
        previous = next
        maxRetained = Math.max(maxRetained, store.retainedCount)
      }
      assert.isBelow(maxRetained, 20)
      previous.close()
    })))

  it.effect("a watch fires once, when the value differs from the one that its transaction saw", () =>
    Effect.scoped(Effect.gen(function*() {
      const backend = yield* make(makeStore())
      yield* write(backend, put("a", "1"))
      let fired = 0
      const watch = { key: Buffer.from("a"), fire: () => void fired++, fail: () => {}, onCancel: undefined }
      yield* withDriver(backend, (driver) => commit(driver, [], { watches: [watch] }))
      yield* write(backend, put("a", "1"), put("b", "1"))
      assert.strictEqual(fired, 0)
      yield* write(backend, put("a", "2"))
      yield* write(backend, put("a", "3"))
      assert.strictEqual(fired, 1)
      const late = { key: Buffer.from("a"), fire: () => void fired++, fail: () => {}, onCancel: undefined }
      yield* withDriver(backend, (driver) =>
        Effect.gen(function*() {
          assert.strictEqual(text(yield* driver.get(late.key)), "3")
          yield* write(backend, put("a", "4"))
          yield* commit(driver, [], { watches: [late] })
        }))
      assert.strictEqual(fired, 2)
    })))

  it.effect("closing the backend's scope fails watches and new transactions with Closed", () =>
    Effect.gen(function*() {
      let failure: string | undefined
      const backend = yield* Effect.scoped(Effect.gen(function*() {
        const openBackend = yield* make(makeStore())
        const watch = {
          key: Buffer.from("a"),
          fire: () => {},
          fail: (error: { readonly reason: { readonly _tag: string } }) => void (failure = error.reason._tag),
          onCancel: undefined
        }
        yield* withDriver(openBackend, (driver) => commit(driver, [], { watches: [watch] }))
        return openBackend
      }))
      assert.strictEqual(failure, "Closed")
      assert.strictEqual(yield* outcome(backend.begin), "Closed")
    }))
})
