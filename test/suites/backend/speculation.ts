/** What every driver that takes guesses does with wrong ones. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, type Scope } from "effect"
import { type Backend, Tuple } from "effect-dgen"
import * as Bytes from "../../../src/internal/encoding/bytes.ts"
import { CurrentAttempt } from "../../../src/internal/transaction/service.ts"
import { speculate } from "../../../src/internal/transaction/speculation.ts"
import { between, bytes, commit, get, outcome, point, put, range, withDriver, write } from "../../support/driver.ts"

type Service = Backend.Backend["Service"]
type Driver = Backend.DriverTransaction

export const stored = (backend: Service, key: string) => withDriver(backend, (driver) => get(driver, key))

/** A transaction that guesses, and reads, that "a" is 1 and that nothing begins with "q". */
export const withSpeculativeReads = <A, E>(backend: Service, end: (driver: Driver) => Effect.Effect<A, E>) =>
  withDriver(backend, (driver) =>
    Effect.gen(function*() {
      assert.isTrue(driver.speculativeReads!.assume(point("a"), bytes("1")))
      assert.isTrue(driver.speculativeReads!.assume(between("q", "r"), undefined))
      assert.deepStrictEqual([yield* get(driver, "a"), yield* range(driver, "q", "r")], ["1", []])
      return yield* end(driver)
    }))

/** Guesses that a user's key is absent, as an inline call guesses an empty queue, and tells whether the read agrees. */
export const speculateAbsent = (key: Tuple.Tuple) =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const packed = Tuple.pack(key, tx.keyspace.userPrefix)
    speculate(tx, Bytes.singleKeyRange(packed), undefined)
    assert.strictEqual(tx.hasSpeculated, tx.maySpeculate)
    return Effect.map(tx.get(packed), (value) => value === undefined)
  })

export const commitWrite = (driver: Driver) => outcome(commit(driver, [put("out", "1")], { reads: [point("a")] }))

/** Defines the tests, on two layers of one store. */
export const misspeculationTests = (
  live: (title: string, test: () => Effect.gen.Return<void, unknown, Scope.Scope>) => void,
  twoBackends: Effect.Effect<ReadonlyArray<Service>, unknown, Scope.Scope>
) => {
  const watch = () => ({ key: bytes("a"), fire: () => {}, fail: () => {}, onCancel: undefined })
  const ends: Record<string, (driver: Driver) => Effect.Effect<string>> = {
    "writes": commitWrite,
    "writes nothing": (driver) => outcome(commit(driver, [])),
    "arms a watch": (driver) => outcome(commit(driver, [put("out", "1")], { watches: [watch()] })),
    "reads on": (driver) => outcome(get(driver, "b")),
    "gives a read up, and writes": (driver) =>
      Effect.forkChild(get(driver, "b"), { startImmediately: true }).pipe(
        Effect.flatMap(Fiber.interrupt),
        Effect.andThen(commitWrite(driver))
      )
  }
  const empty: Backend.Mutation = { op: "clearRange", begin: bytes("a"), end: bytes("z") }
  for (const [title, end] of Object.entries(ends)) {
    live(`and ${title} is refused unless it was right`, function*() {
      const [first, second] = yield* twoBackends
      for (const change of [put("a", "2"), empty, put("q1", ""), put("q".repeat(3_000), ""), undefined]) {
        yield* write(second!, empty, put("a", "1"), change ?? put("r", ""))
        // it knows a version after the change: no conflict gives it away
        yield* write(first!, put("b", ""))
        assert.strictEqual(yield* withSpeculativeReads(first!, end), change === undefined ? "success" : "Conflict")
        if (change !== undefined) assert.isUndefined(yield* stored(second!, "out"))
      }
    })
  }
}
