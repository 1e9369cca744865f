/** An attempt reads nothing from the store twice (rule G3). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch } from "effect"
import { TestClock } from "effect/testing"
import type { DriverTransaction, KeyValue } from "../../../src/Backend.ts"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { allReads, CallbackRead } from "../../../src/internal/base/runtime/eager.ts"
import { ReadCache } from "../../../src/internal/store/transaction/cache/readCache.ts"
import { seed } from "../../support/seed.ts"

const key = (n: number) => Uint8Array.of(n)

/** A cache over the given rows. `requests` lists what reached the store, and `gate` delays the responses. */
const makeCache = (rows: ReadonlyArray<KeyValue>, gate: Effect.Effect<void> = Effect.yieldNow) => {
  const requests: Array<string> = []
  const compare = Buffer.compare
  const select = (begin: Uint8Array, end: Uint8Array, { limit, reverse }: { limit: number; reverse: boolean }) => {
    const found = rows.filter((row) => compare(begin, row.key) <= 0 && compare(row.key, end) < 0)
    return (reverse ? found.reverse() : found).slice(0, limit)
  }
  const respond = <A>(request: string, result: A) =>
    Effect.suspend(() => {
      requests.push(request)
      return Effect.as(gate, result)
    })
  const driver: DriverTransaction = {
    readVersion: respond("version", 7n),
    get: (key) => respond(`${key}`, rows.find((row) => compare(row.key, key) === 0)?.value),
    getRange: (begin, end, options) => respond(`${begin} to ${end}`, select(begin, end, options)),
    commit: () => Effect.die("not used"),
    close: () => {}
  }
  return { cache: new ReadCache(driver, 0), requests, select }
}

const rowsOf = (numbers: ReadonlyArray<number>, bytes = 1) =>
  numbers.map((n) => ({ key: key(n), value: new Uint8Array(bytes).fill(n) }))

const range = (from: number, to: number, limit = Infinity, reverse = false) => ({
  begin: key(from),
  end: key(to),
  limit,
  reverse
})

describe("a group of reads from a driver with callbacks", () => {
  /** Starts a fiber that reads the keys 0 to 2, of which two are in a nested group. */
  const start = (onSend = () => {}) => {
    const responders: Array<(exit: Exit.Exit<Uint8Array>) => void> = []
    const read = new CallbackRead<Uint8Array, never>((respond) => {
      onSend()
      responders.push(respond)
    })
    const cache = new ReadCache({ get: () => read } as unknown as DriverTransaction, 0)
    const group = allReads([cache.get(key(0)), allReads([cache.get(key(1)), cache.get(key(2))])])
    assert.isEmpty(responders)
    return { cache, responders, fiber: Effect.runFork(group) }
  }

  it("is sent at once, and its results keep their order", () => {
    const { fiber, responders } = start()
    assert.lengthOf(responders, 3)
    for (const n of [2, 0, 1]) responders[n]!(Exit.succeed(key(n)))
    assert.deepStrictEqual<unknown>(fiber.pollUnsafe(), Exit.succeed([key(0), [key(1), key(2)]]))
  })

  it("fails if one of its reads fails or throws", () => {
    const { fiber, responders } = start()
    responders.forEach((respond, n) => respond(n === 1 ? Exit.die("refused") : Exit.succeed(key(n))))
    assert.isTrue(Exit.hasDies(fiber.pollUnsafe()!))
    assert.isTrue(Exit.hasDies(start(() => assert.fail()).fiber.pollUnsafe()!))
  })

  it("continues for other readers after an interruption, until the cache is closed", () => {
    const { cache, fiber, responders } = start()
    const [answered, unanswered] = [Effect.runFork(cache.get(key(2))), Effect.runFork(cache.get(key(1)))]
    fiber.interruptUnsafe()
    responders[2]!(Exit.succeed(key(2)))
    cache.close()
    assert.deepStrictEqual(answered.pollUnsafe(), Exit.succeed(key(2)))
    assert.isTrue(Exit.hasInterrupts(unanswered.pollUnsafe()!))
  })
})

describe("the read cache", () => {
  it.effect("a key, a range and the version are read once, also by concurrent readers", () =>
    Effect.gen(function*() {
      const { cache, requests } = makeCache(rowsOf([1, 5]))
      const reads = () => [cache.get(key(1)), cache.get(key(2)), cache.getRange(range(4, 9)), cache.version]
      yield* Effect.all([...reads(), ...reads()], { concurrency: "unbounded" })
      yield* Effect.all(reads())
      assert.deepStrictEqual(requests, ["1", "2", "4 to 9", "version"])
    }))

  it.effect("a prefetch reads each unknown key once, and other readers share its results", () =>
    Effect.gen(function*() {
      const { cache, requests } = makeCache(rowsOf([1, 2, 5]))
      yield* cache.get(key(1))
      const prefetch = allReads([...[1, 2, 2, 3].map((n) => cache.get(key(n))), cache.getRange(range(4, 9))])
      const readers = [cache.get(key(2)), cache.get(key(3)), cache.getRange(range(4, 9))]
      const [, ...results] = yield* Effect.all([prefetch, ...readers], { concurrency: "unbounded" })
      assert.deepStrictEqual(results, [key(2), undefined, rowsOf([5])])
      assert.deepStrictEqual(requests, ["1", "2", "3", "4 to 9"])
    }))

  it.effect("a range answers the keys and ranges that it covers, and only the rest of a range is read", () =>
    Effect.gen(function*() {
      const { cache, requests } = makeCache(rowsOf([2, 4, 6, 8]))
      yield* cache.getRange(range(0, 9, 2))
      assert.deepStrictEqual([yield* cache.get(key(3)), yield* cache.get(key(4))], [undefined, key(4)])
      assert.deepStrictEqual(yield* cache.getRange(range(1, 4, 5, true)), rowsOf([2]))
      assert.deepStrictEqual(yield* cache.getRange(range(0, 9)), rowsOf([2, 4, 6, 8]))
      assert.deepStrictEqual(requests, ["0 to 9", "4,0 to 9"])
    }))

  it.effect("a read continues for its other readers if the first one is interrupted", () =>
    Effect.gen(function*() {
      const gate = Latch.makeUnsafe()
      const { cache, requests } = makeCache(rowsOf([1]), gate.await)
      const start = () => Effect.forkChild(cache.get(key(1)), { startImmediately: true })
      const [first, second] = [yield* start(), yield* start()]
      yield* Fiber.interrupt(first)
      yield* gate.open
      assert.deepStrictEqual(yield* Fiber.join(second), key(1))
      assert.deepStrictEqual(requests, ["1"])
    }))

  it.effect("the cache forgets its rows when they exceed its size, and after a transaction's time limit", () =>
    Effect.gen(function*() {
      const numbers = Array.from({ length: 250 }, (_, n) => n)
      const { cache, requests } = makeCache(rowsOf(numbers, 100_000))
      cache.context = yield* Effect.context<never>()
      for (const n of [...numbers, 249, 0]) yield* cache.get(key(n))
      yield* TestClock.adjust("6 seconds")
      yield* cache.get(key(249))
      assert.deepStrictEqual(requests.slice(250), ["0", "249"])
    }))

  it.effect(`random reads return what the store holds, and a repeated one is not sent (seed ${seed})`, () =>
    Effect.gen(function*() {
      const random = new SeededRandom(seed)
      for (let round = 0; round < 200; round++) {
        const rows = rowsOf(Array.from({ length: 30 }, (_, n) => n).filter(() => random.chance(0.4)))
        const { cache, requests, select } = makeCache(rows, Effect.void)
        for (let step = 0; step < 12; step++) {
          const from = random.between(0, 29)
          const limit = random.chance(0.3) ? Infinity : random.between(1, 4)
          const read = range(from, from + random.between(1, 12), limit, random.chance(0.5))
          const expected = select(read.begin, read.end, read)
          assert.deepStrictEqual(yield* cache.getRange(read), expected)
          const count = requests.length
          assert.deepStrictEqual(yield* cache.getRange(read), expected)
          assert.strictEqual(requests.length, count)
          const n = random.between(0, 29)
          assert.deepStrictEqual(yield* cache.get(key(n)), rows.find((row) => row.key[0] === n)?.value)
        }
      }
    }))
})
