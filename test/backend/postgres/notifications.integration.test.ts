/** How watches learn of commits, and how many queries that costs. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Exit, Layer } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { fork } from "node:child_process"
import { once } from "node:events"
import * as net from "node:net"
import * as path from "node:path"
import { Client } from "pg"
import { afterEach, beforeEach, vi } from "vitest"
import { partitionLockId } from "../../../src/internal/backend/postgres/common/partitions.ts"
import { channelName } from "../../../src/internal/backend/postgres/notifications/listener.ts"
import { CommitNotifier } from "../../../src/internal/backend/postgres/notifications/notifier.ts"
import { PartitionWatches, WatchRegistry } from "../../../src/internal/backend/postgres/notifications/watches.ts"
import { CurrentWork } from "../../../src/internal/base/scheduling/workClass.ts"
import { between, bytes, commit, get, outcome, point, put, withDriver, write } from "../../support/driver.ts"
import { withoutFallbackTimers, withoutListenerChecks, withoutTimersFrom } from "../../support/fallbackTimers.ts"
import { containing } from "../../support/matchers.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { until, untilTrue } from "../../support/until.ts"
import { increment } from "./counter.ts"
import { untilListening } from "./listening.ts"
import { backends, freshSchema, run, server, session, untilRows } from "./support.ts"

type Service = Backend.Backend["Service"]

/** Reads a key and watches it. Returns a `Deferred` that completes when the watch fires. */
const watch = (backend: Service, key: string, isSubscription = false) => {
  const fired = Deferred.makeUnsafe<void>()
  const fire = () => void Deferred.doneUnsafe(fired, Exit.void)
  const watches = [{ key: bytes(key), fire, fail: () => {}, onCancel: undefined, isSubscription }]
  return Effect.as(
    withDriver(backend, (driver) => Effect.andThen(get(driver, key), commit(driver, [], { watches }))),
    fired
  )
}

/** Returns the text of every query that is sent from now on. */
const recordQueries = Effect.map(
  Effect.acquireRelease(
    Effect.sync(() => vi.spyOn(Client.prototype, "query")),
    (spy) => Effect.sync(() => spy.mockRestore())
  ),
  (spy) => () => spy.mock.calls.map(([query]) => (query as unknown as { readonly text: string }).text)
)

/** Builds a writer and a reader, and waits until the reader receives notifications. */
const writerAndReader = Effect.fnUntraced(
  function*(schema = freshSchema(), withoutTimers: typeof withoutFallbackTimers = withoutFallbackTimers) {
    yield* withoutTimers
    const [writer, reader] = yield* backends(2, schema)
    const fired = yield* untilListening(watch(reader!, "first"))
    yield* Effect.andThen(write(writer!, put("first", "")), Deferred.await(fired))
    const [{ store }] = yield* run(`SELECT store FROM ${schema}.meta`)
    return { writer: writer!, reader: reader!, lockId: partitionLockId(store, ""), queries: yield* recordQueries }
  }
)

/** Opens a session that is not a backend layer's, and collects the payloads that it receives on a partition's channel. */
const listenAsOutsider = Effect.fnUntraced(function*(lockId: bigint) {
  const outsider = yield* session
  const payloads: Array<string> = []
  outsider.client.on("notification", ({ payload }) => payloads.push(payload!))
  yield* outsider(`LISTEN ${channelName(lockId)}`)
  return { outsider, payloads }
})

const awaitedWrite = (backend: Service, ...mutations: ReadonlyArray<Backend.Mutation>) =>
  withDriver(
    backend,
    (driver) =>
      driver.commit({ mutations, readConflicts: [], writeConflicts: [], watches: [], isAwaited: true }, () => {})
  )

describe("PostgreSQL notifications", () => {
  it.live("an awaited commit fires another layer's watch without any further query, and so does a range clear", () =>
    Effect.gen(function*() {
      // After a pause, a timer would roll back the reader's idle connection. A read during that rollback would open another
      // connection, whose setup queries would be counted.
      const withoutTimers = Effect.andThen(withoutTimersFrom(100), withoutListenerChecks)
      const { queries, reader, writer } = yield* writerAndReader(freshSchema(), withoutTimers)
      const untouched = yield* watch(reader, "untouched")
      const clearRange = (begin: string, end: string) => ({ op: "clearRange" as const, ...between(begin, end) })
      for (let round = 0; round < 20; round++) {
        const fired = yield* watch(reader, "w")
        yield* awaitedWrite(writer, clearRange("a", "b"), round % 2 === 0 ? put("w", "") : clearRange("v", "x"))
        yield* Deferred.await(fired)
      }
      assert.isFalse(yield* Deferred.isDone(untouched))
      // A snapshot is rolled back by a separate query only after a pause, which a busy machine can cause.
      assert.isAtMost(queries().filter((text) => text === "ROLLBACK").length, 5)
      assert.lengthOf(queries().filter((text) => text !== "ROLLBACK"), 1 + 2 * 20)
    }))

  it.live("a watch fires for a commit with too many keys for a notification, and for the last of a series", () =>
    Effect.gen(function*() {
      const { reader, writer } = yield* writerAndReader()
      const many = Array.from({ length: 3_000 }, (_, n) => put(`key ${n}`, ""))
      const [large, last] = [yield* watch(reader, "key 2999"), yield* watch(reader, "key 30")]
      yield* Effect.andThen(write(writer, ...many.slice(31)), Deferred.await(large))
      assert.isFalse(yield* Deferred.isDone(last))
      for (const mutation of many.slice(0, 31)) yield* write(writer, mutation)
      yield* Deferred.await(last)
    }))

  it.live("a writer notifies of every commit of a series once the watch of a subscription has fired in another layer", () =>
    Effect.gen(function*() {
      const { lockId, reader, writer } = yield* writerAndReader()
      // Only a layer that has watches listens. It must listen now, because a stopped clock allows one announcement.
      yield* untilListening(watch(writer, "untouched"))
      const { payloads } = yield* listenAsOutsider(lockId)
      // With a stopped clock, the interval between the notifications of a series never ends.
      yield* Effect.acquireRelease(
        Effect.sync(() => vi.spyOn(performance, "now").mockReturnValue(performance.now())),
        (spy) => Effect.sync(() => spy.mockRestore())
      )
      const countNotified = Effect.gen(function*() {
        payloads.length = 0
        yield* Effect.replicateEffect(write(writer, put("series", "")), 10)
        yield* Effect.andThen(run(`NOTIFY ${channelName(lockId)}, 'end'`), untilTrue(() => payloads.includes("end")))
        return payloads.filter((payload) => payload.split(" ").length === 5).length
      })
      assert.isBelow(yield* countNotified, 10)
      const fired = yield* watch(reader, "state", true)
      yield* Effect.andThen(write(writer, put("state", "")), Deferred.await(fired))
      yield* until(countNotified, (count) => count === 10)
    }))

  it.live("a writer that has no watches, and so hears of no subscribers, notifies of every change of a state", () =>
    Effect.gen(function*() {
      const { writer } = yield* writerAndReader()
      const tenant = yield* Layer.build(Layer.provide(Tenant.layer(["app"]), Layer.succeed(Backend.Backend, writer)))
      const shouldNotify = yield* Effect.acquireRelease(
        Effect.sync(() => vi.spyOn(CommitNotifier.prototype, "shouldNotify")),
        (spy) => Effect.sync(() => spy.mockRestore())
      )
      // A new request would make the writer watch the pause of its tenant.
      yield* Effect.provide(Effect.replicateEffect(Tenant.transact(increment), 20), tenant).pipe(
        Effect.provideService(CurrentWork, { gate: { isOpen: false } })
      )
      assert.deepStrictEqual(shouldNotify.mock.calls.filter(([isAwaited]) => isAwaited).length, 20)
    }))

  it.live("a watch fires for the last commit of a series whose writer is killed before it notifies", () =>
    Effect.gen(function*() {
      skipUnless("signals")
      const schema = freshSchema()
      yield* withoutTimersFrom(10_000)
      const [reader] = yield* backends(1, schema)
      const fired = yield* watch(reader!, "watched")
      const child = fork(path.join(import.meta.dirname, "killedWriterChild.ts"), [server.url, schema])
      assert.deepStrictEqual(yield* Effect.promise(() => once(child, "exit")), [null, "SIGKILL"])
      yield* Deferred.await(fired)
    }))

  it.live("a notification reveals no key, and a forged notification does not stop later watches", () =>
    Effect.gen(function*() {
      const { lockId, reader, writer } = yield* writerAndReader()
      const { outsider, payloads } = yield* listenAsOutsider(lockId)
      const secret = awaitedWrite(writer, { op: "clearRange", ...between("secret", "secret2") }, put("secret", ""))
      yield* Effect.andThen(Effect.replicateEffect(secret, 2), untilTrue(() => payloads.length === 2))
      const [first, second] = payloads.map((payload) => Buffer.from(payload.split(" ")[3]!, "base64"))
      assert.isFalse(first!.includes("secret") || first!.includes(second!.subarray(-8)))
      const fired = yield* watch(reader, "w")
      for (const forged of ["x", "1 2 x", `9 9 ${first!.toString("base64")}`]) {
        yield* outsider(`NOTIFY ${channelName(lockId)}, '${lockId} ${forged}'`)
      }
      yield* Effect.andThen(write(writer, put("w", "")), Deferred.await(fired))
    }))

  it.live("a notification that is replayed with other versions neither hides a commit nor stops later commits", () =>
    Effect.gen(function*() {
      const { lockId, reader, writer } = yield* writerAndReader()
      const { outsider, payloads } = yield* listenAsOutsider(lockId)
      yield* Effect.andThen(awaitedWrite(writer, put("a", "")), untilTrue(() => payloads.length === 1))
      const [, , version, ...rest] = payloads[0]!.split(" ")
      const next = BigInt(version!) + 1n
      const fired = yield* watch(reader, "w")
      for (const versions of [`${version} ${next}`, `${next} ${2n ** 64n}`]) {
        yield* outsider(`NOTIFY ${channelName(lockId)}, '${lockId} ${versions} ${rest.join(" ")}'`)
      }
      yield* Effect.andThen(awaitedWrite(writer, put("w", "")), Deferred.await(fired))
      yield* withDriver(reader, (driver) => commit(driver, [put("b", "")], { reads: [point("b")] }))
    }))

  it.live("a layer whose notifications stop arriving does not keep using the last notified version", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const { reader, writer } = yield* writerAndReader(schema)
      yield* Effect.acquireRelease(
        Effect.sync(() => vi.spyOn(PartitionWatches.prototype, "recordNotification").mockImplementation(() => {})),
        (spy) => Effect.sync(() => spy.mockRestore())
      )
      yield* Effect.replicateEffect(awaitedWrite(writer, put("a", "")), 2)
      yield* run(`DELETE FROM ${schema}.conflict_log WHERE version < (SELECT max(version) FROM ${schema}.conflict_log)`)
      const attempt = outcome(withDriver(reader, (driver) => commit(driver, [put("b", "")], { reads: [point("b")] })))
      assert.deepStrictEqual(yield* Effect.replicateEffect(attempt, 2), ["TransactionTooOld", "success"])
    }))

  it.live("a client that stalls before the end of its commit query does not hold the partition's lock", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const SYNC_BYTES = 5
      let resume = () => {}
      const isStalled = containing("stalled")
      const proxy = net.createServer((client) => {
        const upstream = net.connect(server.port, "127.0.0.1")
        upstream.pipe(client).on("close", () => upstream.destroy())
        client.on("data", (chunk: Buffer) => {
          if (!isStalled(chunk)) return void upstream.write(chunk)
          upstream.write(chunk.subarray(0, -SYNC_BYTES))
          resume = () => upstream.write(chunk.subarray(-SYNC_BYTES))
        })
      })
      yield* Effect.acquireRelease(
        Effect.callback<void>((done) => void proxy.listen(0, "127.0.0.1", () => done(Effect.void))),
        () => Effect.sync(() => proxy.close())
      )
      const url = server.url.replace(String(server.port), String((proxy.address() as net.AddressInfo).port))
      const [[stalling], [other]] = [yield* backends(1, schema, url), yield* backends(1, schema)]
      yield* Effect.forkChild(write(stalling!, put("stalled", "")))
      yield* untilRows(`SELECT FROM ${schema}.data WHERE key = 'stalled'`)
      yield* write(other!, put("a", ""))
      resume()
    }))
})

describe("PostgreSQL polling and notification intervals", () => {
  beforeEach(() => void vi.useFakeTimers())
  afterEach(() => void vi.useRealTimers())

  it("a layer without watches recovers from a failover that lost commits, and does not fire every new watch", async () => {
    for (const lostCommits of [1n, 1_000n]) {
      let newestVersion = 0n
      const registry = new WatchRegistry({
        readChanges: (_, since) => Promise.resolve({ newestVersion, events: since > newestVersion ? undefined : [] }),
        schema: "store",
        execute: () => Promise.resolve([]),
        listener: {
          addPartition: () => {},
          removePartition: () => {},
          isListening: () => true,
          check: () => {},
          announceSubscribers: () => {}
        }
      })
      const fire = vi.fn<() => void>()
      const arm = () => registry.arm({ key: bytes("a"), fire, fail: () => {}, onCancel: undefined }, newestVersion)
      arm()
      await vi.advanceTimersByTimeAsync(0)
      const watches = registry.of("")!
      for (let version = 1n; version <= 1n + lostCommits; version++) {
        watches.record({ previousVersion: version - 1n, version, summary: undefined })
      }
      newestVersion = 1n
      watches.poll() // The listener has reconnected.
      arm()
      fire.mockClear()
      arm()
      await vi.advanceTimersByTimeAsync(0)
      assert.lengthOf(fire.mock.calls, 0)
      watches.recordNotification({ previousVersion: 1n, version: 2n, summary: undefined })
      assert.lengthOf(fire.mock.calls, 1)
    }
  })

  it("a layer skips notifications only in a series of its own commits that nothing awaits, and then requests a poll", async () => {
    const requestPoll = vi.fn<() => Promise<void>>(() => Promise.resolve())
    const notifier = new CommitNotifier(requestPoll)
    let version = 0n
    const commits = (count: number, isAwaited = false) =>
      Array.from({ length: count }, () => {
        const notifies = notifier.shouldNotify(isAwaited)
        notifier.recordCommit(version, ++version, notifies)
        return Number(notifies)
      }).join("")
    assert.strictEqual(commits(6, true), "111111")
    assert.strictEqual(commits(6), "111000")
    await vi.advanceTimersByTimeAsync(10)
    assert.strictEqual(commits(2), "10")
    version++
    assert.strictEqual(commits(7), "0111100")
    assert.lengthOf(requestPoll.mock.calls, 0)
    await vi.advanceTimersByTimeAsync(20)
    assert.lengthOf(requestPoll.mock.calls, 1)
  })
})
