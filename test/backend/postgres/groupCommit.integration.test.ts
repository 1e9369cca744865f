// @module-tag own-postgres because a test makes all commits wait for a standby.
/** Requests that are committed together: their results, and the number of PostgreSQL commits that they cost. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Random } from "effect"
import { type Backend, PostgresBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { Client } from "pg"
import { vi } from "vitest"
import { addBytes } from "../../../src/internal/base/encoding/counters.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import * as User from "../../store/userTransaction/userClient.ts"
import {
  between,
  bytes,
  clear,
  commit,
  get,
  outcome,
  put,
  range,
  text,
  withDriver,
  write
} from "../../support/driver.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { seed } from "../../support/seed.ts"
import { backends, freshSchema, holdPartitionLock, run, server, untilRows } from "./support.ts"

const KEYS = [..."abcdefghijklmnop", "c\0", `g${"x".repeat(2_100)}`].sort()
const STAMP = "\0".repeat(10)

type Range = readonly [begin: string, end: string]

const pick = <A>(items: ReadonlyArray<A>) => Effect.map(Random.next, (n) => items[Math.floor(n * items.length)]!)

const randomRange = Effect.gen(function*() {
  const begin = yield* pick(KEYS)
  return [begin, yield* pick([`${begin}\0`, `${begin}\0`, `${begin}z`, KEYS[KEYS.indexOf(begin) + 2] ?? "z"])] as Range
})

const randomMutation = Effect.gen(function*() {
  const [key, [begin, end], value] = [
    yield* pick(KEYS),
    yield* randomRange,
    yield* pick(["\x01", "\xff\x01", "\xff\xff"])
  ]
  return yield* pick<Backend.Mutation>([
    put(key, value),
    clear(key),
    { op: "add", key: bytes(key), operand: bytes(value) },
    { op: "clearRange", ...between(begin, end) },
    { op: "versionstampedKey", key: bytes(key + STAMP), position: key.length, value: bytes(value) },
    { op: "versionstampedValue", key: bytes(key), position: 1, value: bytes(`<${STAMP}>`) }
  ])
})

/** Applies a mutation to a model of the store, and returns the range that it wrote. */
const apply = (model: Map<string, string>, mutation: Backend.Mutation, stamp: string): Range => {
  if (mutation.op === "clearRange") {
    const [begin, end] = [text(mutation.begin)!, text(mutation.end)!]
    for (const key of model.keys()) if (begin <= key && key < end) model.delete(key)
    return [begin, end]
  }
  const key = text(mutation.key)!.replace(/\0{10}$/, () => stamp)
  if (mutation.op === "clear") model.delete(key)
  else if (mutation.op === "add") model.set(key, text(addBytes(bytes(model.get(key) ?? ""), mutation.operand))!)
  else model.set(key, text(mutation.value)!.replace(STAMP, () => stamp))
  return [key, `${key}\0`]
}

const overlap = (reads: ReadonlyArray<Range>, writes: ReadonlyArray<Range>) =>
  reads.some(([begin, end]) => writes.some((written) => written[0] < end && begin < written[1]))

const countCommits = (schema: string) =>
  Effect.map(run(`SELECT count(*)::int FROM ${schema}.conflict_log`), ([{ count }]) => count as number)

describe("group commit on PostgreSQL", () => {
  it.live("groups of random requests with different snapshots are serializable in versionstamp order", () =>
    Effect.gen(function*() {
      const [local, remote] = yield* backends(2)
      const model = new Map<string, string>()
      const log: Array<Range> = []
      for (let round = 0; round < 40; round++) {
        yield* Effect.scoped(Effect.gen(function*() {
          const requests = []
          for (let snapshot = 0; snapshot < 3; snapshot++) {
            const begin = Effect.acquireRelease(local!.begin, (driver) => Effect.sync(() => driver.close()))
            const drivers = yield* Effect.replicateEffect(begin, 4)
            yield* Effect.forEach(drivers, (driver) => get(driver, "a"), { concurrency: "unbounded" })
            for (const driver of drivers) {
              const reads = yield* Effect.replicateEffect(randomRange, yield* pick([0, 1, 2]))
              requests.push({ driver, reads, since: log.length, mutation: yield* randomMutation })
            }
            const external = yield* randomMutation
            log.push(apply(model, external, text(yield* write(remote!, external))!))
          }
          const results = yield* Effect.forEach(
            requests,
            (request) =>
              Effect.match(
                commit(request.driver, [request.mutation], { reads: request.reads.map((r) => between(...r)) }),
                {
                  onFailure: (error) => ({ ...request, stamp: error.reason._tag }),
                  onSuccess: (stamp) => ({ ...request, stamp: text(stamp)! })
                }
              ),
            { concurrency: "unbounded" }
          )
          const rejected = results.filter(({ stamp }) => stamp === "Conflict")
          const applied = results.filter(({ stamp }) => stamp !== "Conflict").sort((a, b) => a.stamp < b.stamp ? -1 : 1)
          for (const { mutation, reads, since, stamp } of applied) {
            assert.isFalse(overlap(reads, log.slice(since)), `a conflict was missed, seed ${seed}`)
            log.push(apply(model, mutation, stamp))
          }
          // Within a group, a rejected write and every key that a versionstamped key could become also count.
          const attempted = results.map(({ mutation }): Range => [
            apply(new Map(), mutation, STAMP)[0],
            apply(new Map(), mutation, "\xff".repeat(10))[1]
          ])
          for (const { reads, since } of rejected) {
            assert.isTrue(overlap(reads, [...log.slice(since), ...attempted]), `a conflict had no cause, seed ${seed}`)
          }
        }))
        const rows = yield* withDriver(local!, (driver) => range(driver, "a", "zz"))
        assert.deepStrictEqual(new Map(rows), model, `seed ${seed}`)
      }
    }).pipe(Random.withSeed(seed)))

  it.live("groups without a rejection apply repeated writes of a key in order", () =>
    Effect.gen(function*() {
      const [backend] = yield* backends(1)
      const model = new Map<string, string>()
      for (let round = 0; round < 20; round++) {
        const mutations = yield* Effect.replicateEffect(randomMutation, 30)
        const stamps = yield* Effect.forEach(mutations, (one) => write(backend!, one, one), {
          concurrency: "unbounded"
        })
        mutations.forEach((one, i) => [one, one].forEach((mutation) => apply(model, mutation, text(stamps[i])!)))
        const rows = yield* withDriver(backend!, (driver) => range(driver, "a", "zz"))
        assert.deepStrictEqual(new Map(rows), model, `seed ${seed}`)
      }
    }).pipe(Random.withSeed(seed)))

  User.live(
    "the retry of a contended transaction sends no query that only fetches a version",
    () =>
      Effect.gen(function*() {
        const rival = Effect.setContext(Tenant.transact(User.set("row", 1)), yield* Effect.context<Tenant.Tenant>())
        const query = vi.spyOn(Client.prototype, "query")
        yield* Effect.addFinalizer(() => Effect.sync(() => query.mockRestore()))
        const attempts = yield* Tenant.transact(withAttempt(Effect.fnUntraced(function*(tx) {
          tx.hasTransactionalCalls = true
          for (const name of ["teller", "branch"]) {
            tx.contendFor({ prefixString: name, backoff: Tuple.pack([name], tx.keyspace.userPrefix) }, "write")
          }
          yield* Effect.andThen(User.get("row"), User.set("copy", 1))
          if (tx.attemptNumber === 1) yield* Effect.orDie(rival)
          return tx.attemptNumber
        })))
        assert.isAbove(attempts, 1)
        assert.notInclude(query.mock.calls.map(([sent]) => Object(sent).text).join(), "last_value")
      })
  )

  it.live("concurrent first transactions create their commit markers in one commit", () => {
    const schema = freshSchema()
    return Effect.gen(function*() {
      const before = yield* countCommits(schema)
      const set = (n: number) => Tenant.transact(Transaction.set([n], bytes("")))
      yield* Effect.forEach(Array(200).keys(), set, { concurrency: "unbounded" })
      assert.isBelow((yield* countCommits(schema)) - before, 20)
    }).pipe(Effect.provide(Layer.provide(Tenant.layer(["many"]), PostgresBackend.layer({ url: server.url, schema }))))
  })

  it.live("an enqueue shares its commit with a dequeue and a trim of the same queue's earlier items", () =>
    Effect.gen(function*() {
      // If the cached version expired, the dequeue would first read a version, and so miss the commit of the enqueue.
      yield* freezeTime
      const schema = freshSchema()
      const [backend] = yield* backends(1, schema)
      const push = write(backend!, { op: "versionstampedKey", key: bytes(`q${STAMP}`), position: 1, value: bytes("") })
      const head = between("q", `q${text(yield* push)}\0`)
      const before = yield* countCommits(schema)
      const dequeue = withDriver(
        backend!,
        (driver) => commit(driver, [{ op: "clearRange", ...head }], { reads: [head] })
      )
      yield* Effect.all([push, dequeue], { concurrency: "unbounded" })
      assert.strictEqual(yield* countCommits(schema), before + 1)
    }))

  it.live("a watch fires when a later request that was submitted with its own changes the key", () =>
    Effect.gen(function*() {
      const [backend] = yield* backends(1)
      const changes: ReadonlyArray<Backend.Mutation> = [put("w", "2"), { op: "clearRange", ...between("v", "x") }]
      for (const change of changes) {
        for (const own of ["w", "other"]) {
          yield* write(backend!, put("w", "0"))
          const fire = vi.fn<() => void>()
          const watches = [{ key: bytes("w"), fire, fail: () => {}, onCancel: undefined }]
          const watching = withDriver(backend!, (driver) => commit(driver, [put(own, "1")], { watches }))
          yield* Effect.all([watching, write(backend!, change)], { concurrency: "unbounded" })
          yield* write(backend!, put("a", ""))
          assert.lengthOf(fire.mock.calls, 1, `${change.op} after a write of ${own}`)
        }
      }
    }))

  it.live("a commit succeeds when its notification fails and the role's transactions default to SERIALIZABLE", () =>
    Effect.gen(function*() {
      yield* run(
        "CREATE ROLE odd_role SUPERUSER LOGIN; ALTER ROLE odd_role SET default_transaction_isolation = serializable; " +
          "CREATE SCHEMA odd; " +
          "CREATE FUNCTION odd.pg_notify(text, text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'refused'; END $$"
      )
      const schema = freshSchema()
      const [backend] = yield* backends(1, schema, server.url.replace("postgres@", "odd_role@"))
      yield* run(`ALTER FUNCTION ${schema}.notify_commit SET search_path = odd, pg_catalog`)
      const add = write(backend!, { op: "add", key: bytes("n"), operand: bytes("\x01") })
      yield* Effect.all([add, add], { concurrency: "unbounded" })
      assert.strictEqual(yield* withDriver(backend!, (driver) => get(driver, "n")), "\x02")
    }))

  it.live("a cancelled commit fails with CommitUnknown, because a cancellation can arrive after the commit", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const [backend] = yield* backends(1, schema)
      yield* write(backend!, put("a", "1"))
      yield* Effect.asVoid(holdPartitionLock(schema))
      const cancelled = yield* Effect.forkChild(outcome(write(backend!, put("a", "2"))))
      yield* untilRows("SELECT pg_cancel_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
      assert.strictEqual(yield* Fiber.join(cancelled), "CommitUnknown")
    }))

  it.live("a statement timeout does not end a commit's wait for a synchronous standby", () =>
    Effect.gen(function*() {
      const setStandbys = (names: string) =>
        Effect.all([
          run(`ALTER SYSTEM SET synchronous_standby_names = '${names}'`),
          run("SELECT pg_reload_conf()"),
          untilRows(`SELECT WHERE current_setting('synchronous_standby_names') = '${names}'`)
        ])
      yield* run("CREATE ROLE timed_role SUPERUSER LOGIN")
      const [backend] = yield* backends(1, freshSchema(), server.url.replace("postgres@", "timed_role@"))
      yield* run("ALTER ROLE timed_role SET statement_timeout = 500")
      yield* Effect.acquireRelease(setStandbys("absent"), () => setStandbys(""))
      const writer = yield* Effect.forkChild(outcome(write(backend!, put("a", "1"))))
      const isWaiting = untilRows(
        "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND now() - query_start > '1 second'"
      )
      assert.strictEqual(yield* Effect.race(Fiber.join(writer), Effect.as(isWaiting, "waiting")), "waiting")
    }))
})
