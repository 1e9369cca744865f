/** Tests of the reuse of native transactions, which run on the fake and on a cluster. */
import { assert, it } from "@effect/vitest"
import { Deferred, Effect, Fiber } from "effect"
import type { Backend } from "effect-dgen"
import type { FdbModule } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { make } from "../../../src/internal/backend/foundationdb/layer.ts"
import {
  type FoundationDbSettings,
  MAX_POOLED_TRANSACTIONS
} from "../../../src/internal/backend/foundationdb/session.ts"
import { bytes, commit, get, outcome, point, put, text, withDriver, write } from "../../support/driver.ts"

/** Opens a backend with a new tenant, and counts the native transactions that it creates. */
export const openCounted = Effect.fnUntraced(function*(
  settings: FoundationDbSettings,
  importModule: () => Promise<FdbModule>
) {
  const fdb = yield* Effect.promise(importModule)
  const counts = { created: 0 }
  const open: FdbModule["open"] = (...args) => {
    const database = fdb.open(...args)
    const rawCreateTransaction = () => {
      counts.created++
      return database.rawCreateTransaction()
    }
    return { rawCreateTransaction, close: () => database.close() }
  }
  const backend = yield* make(settings, () => Promise.resolve({ ...fdb, open }))
  const path = [`test-${crypto.randomUUID()}`]
  const prefix = yield* Effect.acquireRelease(
    backend.directory.open(path),
    () => Effect.orDie(backend.directory.remove(path))
  )
  counts.created = 0
  return { backend, counts, key: `${text(prefix)}k` }
})

/** The session's periodic check for a restore also takes transactions. */
const PERIODIC_TRANSACTIONS = 20

export const defineReuseTests = (settings: FoundationDbSettings, importModule: () => Promise<FdbModule>): void => {
  const open = openCounted(settings, importModule)
  const read = (backend: Backend.Backend["Service"], key: string) => withDriver(backend, (driver) => get(driver, key))

  it.live("attempts that commit, only read or conflict need no new native transactions", () =>
    Effect.gen(function*() {
      const { backend, counts, key } = yield* open
      for (let round = 0; round < 3 * PERIODIC_TRANSACTIONS; round++) {
        const loser = withDriver(backend, (driver) =>
          get(driver, key).pipe(
            Effect.andThen(write(backend, put(key, `${round}`))),
            Effect.andThen(commit(driver, [put(key, "lost")], { reads: [point(key)] }))
          ))
        assert.strictEqual(yield* outcome(loser), "Conflict")
        assert.strictEqual(yield* read(backend, key), `${round}`)
      }
      assert.isAtMost(counts.created, PERIODIC_TRANSACTIONS)
    }))

  it.live("a reused transaction has neither the snapshot nor the writes or conflicts of its former attempt", () =>
    Effect.gen(function*() {
      const { backend, key } = yield* open
      const former = yield* backend.begin
      yield* get(former, key)
      yield* write(backend, put(key, "theirs"))
      const lost = commit(former, [put(`${key}2`, "lost")], { reads: [point(key)] })
      assert.strictEqual(yield* outcome(lost), "Conflict")
      former.close()
      yield* withDriver(backend, (driver) =>
        Effect.gen(function*() {
          assert.strictEqual(yield* get(driver, key), "theirs")
          yield* write(backend, put(key, "theirs again"))
          yield* commit(driver, [put(`${key}3`, "mine")])
        }))
      assert.isUndefined(yield* read(backend, `${key}2`))
    }))

  it.live("an attempt that has ended cannot read, write or close the transaction of the next one", () =>
    Effect.gen(function*() {
      const { backend, key } = yield* open
      yield* write(backend, put(key, "first"))
      const former = yield* backend.begin
      former.close()
      const next = yield* backend.begin
      former.markUrgent?.()
      assert.strictEqual(yield* outcome(commit(former, [put(key, "stale")])), "Closed")
      assert.strictEqual(yield* outcome(get(former, key)), "Closed")
      assert.strictEqual(yield* outcome(former.readVersion), "Closed")
      former.close()
      const other = yield* backend.begin
      assert.strictEqual(yield* get(next, key), "first")
      yield* commit(next, [put(`${key}2`, "next")])
      assert.strictEqual(yield* get(other, `${key}2`), "next")
    }))

  it.live("a transaction whose read has not ended is not reused", () =>
    Effect.gen(function*() {
      const { backend, counts, key } = yield* open
      const attempts = 3 * PERIODIC_TRANSACTIONS
      for (let attempt = 0; attempt < attempts; attempt++) {
        yield* Fiber.interrupt(yield* Effect.forkChild(read(backend, key), { startImmediately: true }))
      }
      assert.isAtLeast(counts.created, attempts)
    }))

  it.live("a watch fires after later attempts have begun and ended", () =>
    Effect.gen(function*() {
      const { backend, key } = yield* open
      const result = yield* Deferred.make<string>()
      const settle = (value: string) => void Deferred.doneUnsafe(result, Effect.succeed(value))
      const watch: Backend.WatchRequest = {
        key: bytes(key),
        fire: () => settle("fired"),
        fail: (error) => settle(error.message),
        onCancel: undefined
      }
      yield* withDriver(backend, (driver) => commit(driver, [], { watches: [watch] }))
      yield* read(backend, key)
      yield* write(backend, put(key, "changed"))
      assert.strictEqual(yield* Deferred.await(result), "fired")
    }))

  it.live("the pool keeps a limited number of transactions after a burst", () =>
    Effect.gen(function*() {
      const { backend, counts } = yield* open
      const excess = 100
      const burst = Effect.map(
        Effect.replicateEffect(backend.begin, MAX_POOLED_TRANSACTIONS + excess),
        (drivers) => drivers.forEach((driver) => driver.close())
      )
      yield* burst
      counts.created = 0
      yield* burst
      assert.isAtLeast(counts.created, excess)
      assert.isAtMost(counts.created, excess + PERIODIC_TRANSACTIONS)
    }))
}
