/**
 * The PostgreSQL driver through the `Backend` interface: isolation and ordering between transactions of several layers.
 */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Fiber, type Scope } from "effect"
import type { Backend } from "effect-dgen"
import { partitionLockId } from "../../../src/internal/backend/postgres/common/partitions.ts"
import { channelName } from "../../../src/internal/backend/postgres/notifications/listener.ts"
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
  withDriver,
  write
} from "../../support/driver.ts"
import { withoutFallbackTimers } from "../../support/fallbackTimers.ts"
import { untilTrue } from "../../support/until.ts"
import { backends, freshSchema, run, session, untilRows } from "./support.ts"

type Service = Backend.Backend["Service"]

const live = (title: string, test: Effect.Effect<void, unknown, Scope.Scope>) =>
  it.live(title, () => Effect.scoped(test))

describe("the PostgreSQL driver", () => {
  live(
    "a transaction reads one snapshot, and conflicts when another layer changed a key that it read",
    Effect.gen(function*() {
      const [backendA, backendB] = yield* backends(2)
      yield* write(backendA!, put("a", "1"), put("b", "1"))
      yield* withDriver(backendA!, (reader) =>
        Effect.gen(function*() {
          assert.strictEqual(yield* get(reader, "a"), "1")
          yield* write(backendB!, put("a", "2"), put("b", "2"))
          assert.strictEqual(yield* get(reader, "b"), "1")
          assert.strictEqual(yield* outcome(commit(reader, [put("c", "1")], { reads: [point("a")] })), "Conflict")
        }))
      yield* withDriver(backendA!, (reader) => Effect.map(get(reader, "c"), (found) => assert.isUndefined(found)))
    })
  )

  live(
    "write skew and phantoms between layers cause a conflict",
    Effect.gen(function*() {
      const [backendA, backendB] = yield* backends(2)
      for (const reads of [[point("x"), point("y")], [between("w", "z")]]) {
        const skew = (backend: Service, key: string, other: Effect.Effect<unknown, unknown>) =>
          withDriver(backend, (driver) =>
            Effect.gen(function*() {
              yield* range(driver, "w", "z")
              yield* other
              return yield* outcome(commit(driver, [put(key, "1")], { reads }))
            }))
        let second = ""
        const first = yield* skew(
          backendA!,
          "x",
          Effect.map(skew(backendB!, "y", Effect.void), (found) => {
            second = found
          })
        )
        assert.deepStrictEqual([second, first], ["success", "Conflict"])
        yield* write(backendA!, clear("x"), clear("y"))
      }
    })
  )

  live(
    "each commit in a group is checked for conflicts with the commits before it",
    Effect.gen(function*() {
      const [backendA] = yield* backends(1)
      yield* write(backendA!, put("n", "0"))
      const ready = yield* Deferred.make<void>()
      let read = 0
      const attempts = yield* Effect.forEach(Array.from({ length: 6 }, (_, i) => i), (i) =>
        Effect.forkChild(
          withDriver(backendA!, (driver) =>
            Effect.gen(function*() {
              yield* get(driver, "n")
              read++
              yield* Deferred.await(ready)
              return yield* outcome(commit(driver, [put("n", String(i))], { reads: [point("n")] }))
            })),
          { startImmediately: true }
        ))
      yield* untilTrue(() => read === 6)
      yield* Deferred.succeed(ready, undefined)
      const outcomes = yield* Effect.forEach(attempts, Fiber.join)
      assert.strictEqual(outcomes.filter((tag) => tag === "success").length, 1)
    })
  )

  live(
    "concurrent atomic additions are all applied and never conflict",
    Effect.gen(function*() {
      const [backendA, backendB] = yield* backends(2)
      const add: Backend.Mutation = { op: "add", key: bytes("n"), operand: Uint8Array.of(1, 0) }
      yield* Effect.forEach(
        Array.from({ length: 300 }, (_, i) => i),
        (i) => write(i % 2 === 0 ? backendA! : backendB!, add),
        {
          concurrency: "unbounded"
        }
      )
      const value = yield* withDriver(backendA!, (driver) => driver.get(bytes("n")))
      assert.deepStrictEqual([...value!], [300 & 0xff, 300 >> 8])
    })
  )

  live(
    "commits become visible in version order, so a later read never finds a new key below an earlier one",
    Effect.gen(function*() {
      const all = yield* backends(4)
      const push: Backend.Mutation = {
        op: "versionstampedKey",
        key: bytes(`q/${"\0".repeat(10)}`),
        position: 2,
        value: bytes("m")
      }
      const end = { isDone: false }
      const readers = yield* Effect.forEach(all, (backend) =>
        Effect.forkChild(
          Effect.gen(function*() {
            let seen: ReadonlyArray<string> = []
            while (!end.isDone) {
              const rows = yield* withDriver(backend, (driver) => range(driver, "q/", "q0"))
              const now = rows.map(([key]) => key)
              assert.deepStrictEqual(now.slice(0, seen.length), seen)
              seen = now
            }
          })
        ))
      const stamps: Array<string> = []
      yield* Effect.forEach(
        Array.from({ length: 400 }, (_, i) => i),
        (i) =>
          Effect.map(write(all[i % all.length]!, push), (stamp) => {
            stamps.push(Buffer.from(stamp).toString("hex"))
          }),
        { concurrency: 16, discard: true }
      )
      end.isDone = true
      yield* Effect.forEach(readers, Fiber.join)
      const rows = yield* withDriver(all[0]!, (driver) => range(driver, "q/", "q0"))
      assert.strictEqual(rows.length, 400)
      assert.deepStrictEqual(
        rows.map(([key]) => Buffer.from(key.slice(2), "latin1").toString("hex")),
        [...stamps].sort()
      )
    })
  )

  live(
    "keys that are too long for an index support reads, range reads, atomic additions and clears",
    Effect.gen(function*() {
      const [backendA] = yield* backends(1)
      const noise = (seed: number, length: number) =>
        String.fromCharCode(...Array.from({ length }, (_, i) => (Math.imul(seed + i, 2_654_435_761) >>> 13) & 0xff))
      const keys = ["k", `k${noise(1, 2_500)}`, `k${noise(1, 2_500)}a`, `k${noise(1, 1_999)}`, `k${noise(2, 9_000)}`]
        .sort()
      yield* write(backendA!, ...keys.map((key) => put(key, key.slice(0, 5))))
      yield* write(backendA!, { op: "add", key: bytes(`k${noise(1, 2_500)}b`), operand: Uint8Array.of(7) })
      const found = (limit = Infinity, reverse = false) =>
        withDriver(
          backendA!,
          (driver) => Effect.map(range(driver, "k", "l", limit, reverse), (rows) => rows.map(([key]) => key))
        )
      const all = [...keys, `k${noise(1, 2_500)}b`].sort()
      assert.deepStrictEqual(yield* found(), all)
      assert.deepStrictEqual(yield* found(3, true), [...all].reverse().slice(0, 3))
      for (const key of keys) {
        assert.strictEqual(yield* withDriver(backendA!, (driver) => get(driver, key)), key.slice(0, 5))
      }
      yield* write(backendA!, { op: "clearRange", begin: bytes(keys[1]!), end: bytes(`${keys[3]!}\0`) })
      assert.deepStrictEqual(yield* found(), all.filter((key) => key < keys[1]! || key > keys[3]!))
    })
  )

  live(
    "a snapshot that is older than the conflict log fails with TransactionTooOld",
    Effect.gen(function*() {
      const schema = freshSchema()
      const [backendA] = yield* backends(1, schema)
      yield* write(backendA!, put("a", "1"))
      yield* withDriver(backendA!, (driver) =>
        Effect.gen(function*() {
          yield* get(driver, "a")
          yield* write(backendA!, put("b", "1"))
          yield* run(
            `DELETE FROM ${schema}.conflict_log WHERE version < (SELECT max(version) FROM ${schema}.conflict_log)`
          )
          assert.strictEqual(
            yield* outcome(commit(driver, [put("c", "1")], { reads: [point("a")] })),
            "TransactionTooOld"
          )
        }))
    })
  )

  live(
    "a commit that is terminated while waiting for the partition lock fails with CommitUnknown and is not applied",
    Effect.gen(function*() {
      const schema = freshSchema()
      const [backendA] = yield* backends(1, schema)
      const [{ store }] = yield* run(`SELECT store::text FROM ${schema}.meta`)
      const blocker = yield* session
      yield* blocker(`BEGIN; SELECT pg_advisory_xact_lock(${partitionLockId(store, "")})`)
      const lost = yield* Effect.forkChild(outcome(write(backendA!, put("a", "1"))))
      yield* untilRows("SELECT 1 FROM this_database.locks WHERE locktype = 'advisory' AND NOT granted")
      yield* run(
        "SELECT pg_terminate_backend(pid) FROM this_database.locks WHERE locktype = 'advisory' AND NOT granted"
      )
      assert.strictEqual(yield* Fiber.join(lost), "CommitUnknown")
      yield* blocker("COMMIT")
      yield* write(backendA!, put("b", "1"))
      yield* withDriver(backendA!, (driver) => Effect.map(get(driver, "a"), (found) => assert.isUndefined(found)))
    })
  )

  live(
    "an error in one commit does not fail the other commits of its group",
    Effect.gen(function*() {
      const schema = freshSchema()
      const [backendA] = yield* backends(1, schema)
      yield* run(
        `ALTER TABLE ${schema}.data ADD CONSTRAINT no_bad CHECK (value <> '\\x626164')`
      )
      const outcomes = yield* Effect.forEach(
        ["good", "bad", "fine"],
        (value) => outcome(write(backendA!, put(`k ${value}`, value))),
        { concurrency: "unbounded" }
      )
      assert.deepStrictEqual(outcomes, ["success", "Unavailable", "success"])
    })
  )

  describe("watches", () => {
    const armWatch = (backend: Service, key: string) =>
      Effect.gen(function*() {
        const fired = yield* Deferred.make<void>()
        const request: Backend.WatchRequest = {
          key: bytes(key),
          fire: () => void Effect.runSync(Deferred.succeed(fired, undefined)),
          fail: () => {},
          onCancel: undefined
        }
        yield* withDriver(
          backend,
          (driver) => Effect.andThen(get(driver, key), commit(driver, [], { watches: [request] }))
        )
        return fired
      })
    live(
      "a watch fires for another layer's commit, even after the listener's connection was lost",
      Effect.gen(function*() {
        const schema = freshSchema()
        const [backendA, backendB] = yield* backends(2, schema)
        for (const round of [1, 2, 3]) {
          const fired = yield* armWatch(backendA!, "w")
          yield* write(backendB!, put("other", String(round)))
          assert.isFalse(yield* Deferred.isDone(fired))
          yield* write(backendB!, put("w", String(round)))
          yield* Deferred.await(fired)
          const [{ store }] = yield* run(`SELECT store::text FROM ${schema}.meta`)
          yield* run(
            "SELECT pg_terminate_backend(pid) FROM this_database.sessions WHERE query LIKE " +
              `'LISTEN ${channelName(partitionLockId(store, ""))}'`
          )
        }
      })
    )
    live(
      "a watch fires for the last commit of a layer that closes immediately afterwards",
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        const schema = freshSchema()
        const [backendA] = yield* backends(1, schema)
        for (let round = 0; round < 5; round++) {
          const fired = yield* armWatch(backendA!, "w")
          yield* Effect.scoped(Effect.gen(function*() {
            const [backendB] = yield* backends(1, schema)
            // The first commit is notified immediately. The later ones are debounced.
            for (const key of ["a", "b", "w"]) yield* write(backendB!, put(key, String(round)))
          }))
          yield* Deferred.await(fired)
        }
      })
    )
    live(
      "a watch fires for a range clear that covers its key, and for a commit between the read and the arming",
      Effect.gen(function*() {
        const [backendA, backendB] = yield* backends(2)
        yield* write(backendA!, put("w1", "1"))
        const fired = yield* armWatch(backendA!, "w1")
        yield* write(backendB!, { op: "clearRange", begin: bytes("w"), end: bytes("x") })
        yield* Deferred.await(fired)
        for (const writer of [backendA!, backendB!]) {
          const late = yield* Deferred.make<void>()
          yield* withDriver(backendA!, (driver) =>
            Effect.gen(function*() {
              yield* get(driver, "late")
              yield* write(writer, put("late", "1"))
              yield* commit(driver, [], {
                watches: [{
                  key: bytes("late"),
                  fire: () => void Effect.runSync(Deferred.succeed(late, undefined)),
                  fail: () => {},
                  onCancel: undefined
                }]
              })
            }))
          yield* Deferred.await(late)
        }
      })
    )
  })
})
