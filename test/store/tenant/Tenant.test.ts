/** Tests the tenant layer's enqueue batching and its per-process keys. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Layer, References, Schema, Scope } from "effect"
import { Backend, BackendError, DgenServer, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { TestClock } from "effect/testing"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { libraryPrefix } from "../../../src/internal/store/keys/layout.ts"
import { Process, Records } from "../../../src/internal/store/keys/processTables.ts"
import { EnqueueBatcher } from "../../../src/internal/store/messaging/enqueueBatcher.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import * as Tuple from "../../../src/Tuple.ts"
import { interceptCommits } from "../../support/commits.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { until } from "../../support/until.ts"

class Log extends DgenServer.Service<Log>()("Log", {
  state: Schema.Array(Schema.String),
  messages: { Add: DgenServer.cast({ payload: Schema.String }), Count: DgenServer.call({ success: Schema.Int }) }
}) {}

const log = Log.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: (item, state) => DgenServer.noReply([...state, item]),
    Count: (_, state) => DgenServer.reply(state.length, state)
  }
})

/** Returns a backend that counts commits with writes, and yields before each commit as a disk-based backend does. */
const countingBackend = (commits: { count: number }) =>
  Layer.effect(
    Backend.Backend,
    Effect.map(Backend.Backend, (backend) => ({
      ...backend,
      begin: Effect.map(backend.begin, (driver) => ({
        ...driver,
        commit: (request: Backend.CommitRequest, accepted: () => void) =>
          Effect.suspend(() => {
            if (request.mutations.length > 0) commits.count++
            return Effect.andThen(Effect.yieldNow, driver.commit(request, accepted))
          })
      }))
    }))
  ).pipe(Layer.provide(MemoryBackend.layer))

const inTenant = (backend: Layer.Layer<Backend.Backend>) =>
  Effect.provide(Tenant.layer(["tenant"]).pipe(Layer.provideMerge(backend)))

describe("enqueue batching", () => {
  itVirtual("concurrent enqueues share transactions and keep their order", () => {
    const commits = { count: 0 }
    return Effect.gen(function*() {
      const client = yield* Log.client()
      const items = Array.from({ length: 200 }, (_, i) => `item ${i}`)
      commits.count = 0
      yield* Effect.forEach(items, (item) => client.cast("Add", item), { concurrency: "unbounded", discard: true })
      assert.isBelow(commits.count, 10)
      const server = yield* Log.start(log, { tuid: ["Log"] })
      assert.strictEqual(yield* server.call("Count"), 200)
      assert.deepStrictEqual(yield* server.state, items)
    }).pipe(Effect.scoped, inTenant(countingBackend(commits)))
  })

  itVirtual("a cast is enqueued wherever the scheduler suspends its sender", () =>
    Effect.gen(function*() {
      const client = yield* Log.client()
      const cast = client.cast("Add", "x")
      const rounds = 60
      for (let round = 0; round < rounds; round++) {
        yield* Effect.all([cast, cast, cast], { concurrency: "unbounded" })
        yield* Effect.flatMap(
          Effect.forkChild(Effect.provideService(cast, References.MaxOpsBeforeYield, round + 3)),
          (sender) => Effect.timeout(Fiber.join(sender), "1 second")
        )
      }
      assert.strictEqual(yield* client.queueLength, 4 * rounds)
    }).pipe(inTenant(countingBackend({ count: 0 }))))

  itVirtual("an enqueue that the store rejects does not fail the others in its batch", () =>
    Effect.gen(function*() {
      const { backend, prefix } = yield* CurrentTenant
      const batcher = yield* EnqueueBatcher.make({
        backend,
        prefix,
        userPrefix: prefix,
        services: Context.empty(),
        commitMarkers: undefined
      })
      const key = (name: string) => Tuple.pack(["pushed", name], prefix)
      const write = (name: string) =>
        batcher.enqueue(1, (tx) => tx.set(key(name), new Uint8Array(name === "long" ? 100_001 : 1)))
      const exits = yield* Effect.forEach(
        ["first", "second", "long", "third"],
        (name) => Effect.exit(write(name)),
        { concurrency: "unbounded" }
      )
      assert.deepStrictEqual(exits.map(Exit.isSuccess), [true, true, false, true])
      const error = yield* Effect.flip(exits[2]!)
      assert.isTrue(BackendError.isBackendError(error) && error.reason._tag === "EntryTooLarge")
      const driver = yield* backend.begin
      for (const name of ["first", "second", "third"]) assert.isDefined(yield* driver.get(key(name)))
      driver.close()
    }).pipe(Effect.scoped, inTenant(countingBackend({ count: 0 }))))

  itVirtual(
    "waiting enqueues fail with Closed and write nothing when the layer's scope closes",
    () =>
      Effect.gen(function*() {
        const { backend, prefix } = yield* CurrentTenant
        const scope = yield* Scope.fork(yield* Effect.scope)
        const batcher = yield* EnqueueBatcher.make({
          backend,
          prefix,
          userPrefix: prefix,
          services: Context.empty(),
          commitMarkers: undefined
        }).pipe(Scope.provide(scope))
        const key = Tuple.pack(["late"], prefix)
        const first = yield* Effect.forkChild(batcher.enqueue(1, () => {}), { startImmediately: true })
        const late = yield* Effect.forkChild(Effect.flip(batcher.enqueue(1, (tx) => tx.set(key, new Uint8Array(1)))), {
          startImmediately: true
        })
        yield* Scope.close(scope, Exit.void)
        yield* Fiber.join(first)
        assert.strictEqual((yield* Fiber.join(late)).reason._tag, "Closed")
        assert.strictEqual((yield* Effect.flip(batcher.enqueue(1, () => {}))).reason._tag, "Closed")
        const driver = yield* backend.begin
        assert.isUndefined(yield* driver.get(key))
        driver.close()
      }).pipe(Effect.scoped, inTenant(countingBackend({ count: 0 })))
  )

  itVirtual(
    "a layer that closes during the slow enqueue of a call that timed out leaves no waiting marker",
    () =>
      Effect.gen(function*() {
        const store = yield* Backend.Backend
        let isOpen = true
        const delays: Array<number> = []
        const delayed = interceptCommits(store, (_, commit) => Effect.delay(commit, delays.pop() ?? 0), {
          includesReadOnly: true
        })
        const closed = new BackendError.BackendError({ reason: new BackendError.Closed({ message: "closed" }) })
        const begin = Effect.suspend(() => isOpen ? delayed.begin : Effect.fail(closed))
        yield* Effect.gen(function*() {
          const client = yield* Log.client({ tuid: ["log"] })
          delays.push(500)
          assert.strictEqual((yield* Effect.flip(client.call("Count", undefined, { timeout: 10 })))._tag, "CallTimeout")
        }).pipe(
          Effect.provide(Layer.fresh(Tenant.layer(["late"]))),
          Effect.provideService(Backend.Backend, { ...store, begin })
        )
        isOpen = false
        yield* Effect.sleep("1 second")
        const keys = new ServerKeys(yield* store.directory.open(["late"]), ["log"], { name: "Log", hosted: false })
        const driver = yield* store.begin
        const count = (prefix: Uint8Array) => {
          const range = Tuple.range([], prefix)
          return Effect.map(
            driver.getRange(range.begin, range.end, { limit: 9, reverse: false }),
            (rows) => rows.length
          )
        }
        assert.deepStrictEqual([yield* count(keys.items), yield* count(keys.waiting)], [1, 0])
        driver.close()
      }).pipe(Effect.provide(MemoryBackend.layer))
  )
})

const DAY_MILLIS = 24 * 60 * 60_000

/** The keys of the library's per-process rows. */
const processRows = Effect.gen(function*() {
  const { backend, prefix } = yield* CurrentTenant
  const driver = yield* backend.begin
  const { begin, end } = Tuple.range(["p"], libraryPrefix(prefix))
  const rows = yield* driver.getRange(begin, end, { limit: Infinity, reverse: false })
  driver.close()
  return rows.map((row) => Tuple.unpack(row.key, libraryPrefix(prefix).length).slice(1))
})

/** Returns an instance id for the tenant layer of another process. */
const instanceId = (...bytes: ReadonlyArray<number>) => Uint8Array.from({ length: 20 }, (_, i) => bytes[i] ?? 0)

/** Writes the rows that a crashed process leaves behind: its record and undelivered replies. */
const writeCrashedProcess = (instance: Uint8Array, heartbeatMillis: number) =>
  Effect.gen(function*() {
    const { backend, prefix } = yield* CurrentTenant
    const driver = yield* backend.begin
    const record = { hostname: "crashed", pid: 1, startedMillis: 0, renewedMillis: heartbeatMillis }
    const rows = [
      { key: Records.in(prefix, [instance]).prefix, value: Records.value.encode(record) },
      ...[1, 2, 3].map((n) => ({
        key: Tuple.pack(["reply", n, 0, 1], Process.prefix(prefix, [instance])),
        value: new Uint8Array(1)
      }))
    ]
    yield* driver.commit({
      mutations: rows.map((row) => ({ op: "set" as const, ...row })),
      readConflicts: [],
      writeConflicts: [],
      watches: []
    }, () => {})
    driver.close()
  })

describe("process registration", () => {
  it.effect("a tenant layer deletes the rows of processes whose last heartbeat is older than the longest call timeout", () =>
    Effect.gen(function*() {
      yield* TestClock.setTime(100 * DAY_MILLIS)
      for (let i = 0; i < 250; i++) yield* writeCrashedProcess(instanceId(1, i), 98 * DAY_MILLIS)
      yield* writeCrashedProcess(instanceId(2), 100 * DAY_MILLIS - 60_000)
      assert.lengthOf(yield* processRows, 251 * 4)
      // After each heartbeat, a live layer checks 100 other processes.
      const live = Effect.gen(function*() {
        yield* TestClock.adjust("11 minutes")
        const client = yield* Log.client()
        yield* Effect.exit(
          client.call("Count", undefined, { timeout: 1 }).pipe(Effect.raceFirst(TestClock.adjust("1 second")))
        )
      })
      yield* Effect.repeat(live, { times: 5 })
      const { instance } = yield* CurrentTenant
      const left = (yield* processRows).map((row) => Buffer.from(row[0] as Uint8Array).toString("hex"))
      assert.deepStrictEqual(
        [...new Set(left)].sort(),
        [instanceId(2), instance].map((bytes) => Buffer.from(bytes).toString("hex")).sort()
      )
      yield* TestClock.adjust("26 hours")
      yield* live
      const later = (yield* processRows).map((row) => Buffer.from(row[0] as Uint8Array).toString("hex"))
      assert.deepStrictEqual([...new Set(later)], [Buffer.from(instance).toString("hex")])
    }).pipe(Effect.scoped, inTenant(MemoryBackend.layer)))

  itVirtual(
    "a tenant layer keeps its process keys while it is open and deletes them when it closes",
    () =>
      Effect.gen(function*() {
        const client = yield* Log.client()
        const inner = yield* Scope.fork(yield* Effect.scope)
        const { path } = yield* CurrentTenant
        const layer = yield* Layer.build(Layer.fresh(Tenant.layer(path))).pipe(Scope.provide(inner))
        const other = yield* Effect.provideContext(Log.client(), layer)
        const waiting = yield* Effect.forkChild(Effect.exit(other.call("Count")))
        yield* until(client.queueLength, (length) => length === 1)
        assert.lengthOf(yield* processRows, 1)
        yield* Scope.close(inner, Exit.void)
        assert.isTrue(Exit.isFailure(yield* Fiber.join(waiting)))
        assert.lengthOf(yield* processRows, 0)
      }).pipe(Effect.scoped, inTenant(MemoryBackend.layer))
  )
})

describe("tenant path validation", () => {
  itVirtual(
    "an empty or invalid tenant path fails with an InvalidArgument that names Tenant.layer",
    () =>
      Effect.gen(function*() {
        for (const path of [[], [""], "text", [7], ["\ud800"]]) {
          const error = yield* Effect.flip(
            Tenant.transact(Transaction.get(["a"])).pipe(
              Effect.provide(Tenant.layer(path as any).pipe(Layer.provide(MemoryBackend.layer)))
            )
          )
          assert.strictEqual(error.reason._tag, "InvalidArgument")
          assert.include(error.message, "Tenant.layer")
        }
      })
  )
})
