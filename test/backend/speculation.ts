/** Shared tests of incorrect speculative reads, for every driver that supports speculation. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, type Scope } from "effect"
import { type Backend, Tuple } from "effect-dgen"
import { singleKeyRange } from "../../src/internal/base/encoding/singleKey.ts"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { speculate } from "../../src/internal/store/transaction/reads/speculation.ts"
import { between, bytes, commit, get, outcome, point, put, range, withDriver, write } from "../support/driver.ts"

type Service = Backend.Backend["Service"]
type Driver = Backend.DriverTransaction

export const stored = (backend: Service, key: string) => withDriver(backend, (driver) => get(driver, key))

/** Runs a transaction that speculatively reads "a" as 1 and the range of "q" as empty, and then runs `end`. */
export const withSpeculativeReads = <A, E>(backend: Service, end: (driver: Driver) => Effect.Effect<A, E>) =>
  withDriver(backend, (driver) =>
    Effect.gen(function*() {
      assert.isTrue(driver.speculativeReads!.assume(point("a"), bytes("1")))
      assert.isTrue(driver.speculativeReads!.assume(between("q", "r"), undefined))
      assert.deepStrictEqual([yield* get(driver, "a"), yield* range(driver, "q", "r")], ["1", []])
      return yield* end(driver)
    }))

/**
 * Speculates that a user key is absent, as an inline call speculates that the queue is empty. Returns whether the read
 * reports the key as absent.
 */
export const speculateAbsent = (key: Tuple.Tuple) =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const packed = Tuple.pack(key, tx.keyspace.userPrefix)
    speculate(tx, singleKeyRange(packed), undefined)
    assert.strictEqual(tx.hasSpeculated, tx.maySpeculate)
    return Effect.map(tx.get(packed), (value) => value === undefined)
  })

export const commitWrite = (driver: Driver) => outcome(commit(driver, [put("out", "1")], { reads: [point("a")] }))

/** Declares the tests. `twoBackends` must return two backends on the same store. */
export const misspeculationTests = (
  live: (title: string, test: () => Effect.gen.Return<void, unknown, Scope.Scope>) => void,
  twoBackends: Effect.Effect<ReadonlyArray<Service>, unknown, Scope.Scope>
) => {
  const watch = () => ({ key: bytes("a"), fire: () => {}, fail: () => {}, onCancel: undefined })
  const ends: Record<string, (driver: Driver) => Effect.Effect<string>> = {
    "writes": commitWrite,
    "writes nothing": (driver) => outcome(commit(driver, [])),
    "sets a watch": (driver) => outcome(commit(driver, [put("out", "1")], { watches: [watch()] })),
    "reads another key": (driver) => outcome(get(driver, "b")),
    "interrupts a read and writes": (driver) =>
      Effect.forkChild(get(driver, "b"), { startImmediately: true }).pipe(
        Effect.flatMap(Fiber.interrupt),
        Effect.andThen(commitWrite(driver))
      )
  }
  const empty: Backend.Mutation = { op: "clearRange", begin: bytes("a"), end: bytes("z") }
  for (const [title, end] of Object.entries(ends)) {
    live(
      `a transaction that reads speculatively and then ${title} conflicts unless the speculation was correct`,
      function*() {
        const [first, second] = yield* twoBackends
        for (const change of [put("a", "2"), empty, put("q1", ""), put("q".repeat(3_000), ""), undefined]) {
          yield* write(second!, empty, put("a", "1"), change ?? put("r", ""))
          // This write gives the backend a version after the change, so an ordinary conflict cannot reveal the change.
          yield* write(first!, put("b", ""))
          assert.strictEqual(yield* withSpeculativeReads(first!, end), change === undefined ? "success" : "Conflict")
          if (change !== undefined) assert.isUndefined(yield* stored(second!, "out"))
        }
      }
    )
  }
}
