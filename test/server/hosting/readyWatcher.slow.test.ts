/** Checks that a host finds every ready server, and that a notification costs the same however many are ready. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Layer, Scope } from "effect"
import { Backend, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import * as Bytes from "../../../src/internal/base/encoding/bytes.ts"
import { NotificationLog, trimLog } from "../../../src/internal/queue/notificationLog.ts"
import { getIndexKeys, markReady, ServerRef, SHARD_COUNT } from "../../../src/internal/queue/readyIndex.ts"
import { place } from "../../../src/internal/server/hosting/placement.ts"
import { ReadyWatcher } from "../../../src/internal/server/hosting/readyWatcher.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { byTier } from "../../support/tier.ts"

const range = (from: number, to: number) => Array.from({ length: to - from }, (_, n) => from + n)

const write = (run: (tx: Attempt) => void) => Tenant.transact(Effect.map(CurrentAttempt, run))

const indexesOf = ({ prefix }: { readonly prefix: Uint8Array }) => getIndexKeys(prefix, "Counter")

const refOf = (tx: Attempt, n: number) => new ServerRef(indexesOf(tx), "Counter", [n])

const logOf = (tx: Attempt, n: number) => indexesOf(tx).log(refOf(tx, n).shard)

/** Marks servers ready as a process without a host would. */
const notify = (servers: ReadonlyArray<number>) => write((tx) => servers.forEach((n) => markReady(tx, refOf(tx, n))))

const logRows = Tenant.transact(Effect.flatMap(CurrentAttempt, (tx) => {
  const { begin, end } = Tuple.range([], NotificationLog.prefixOf(indexesOf(tx)))
  return tx.getRange(begin, end)
}))

/** Lets all fibers run until they wait. The virtual clock advances only then. */
const settle = Effect.sleep(1)

/** Starts a watcher whose host accepts `capacity` servers. */
const startWatcher = Effect.fnUntraced(function*(capacity = Infinity, self = "a", hosts = ["a"]) {
  const tenant = yield* CurrentTenant
  const host = { capacity, accepted: new Set<number>(), offers: [] as Array<[server: number, isRemote: boolean]> }
  const watcher = new ReadyWatcher({
    tenant,
    indexes: indexesOf(tenant),
    alarms: { wakeAt: () => {}, requestScan: () => {} },
    accept: () => {},
    offer: ({ packedTuid, source }, admits) => {
      const n = Tuple.unpack(packedTuid)[0] as number
      host.offers.push([n, source === "remote"])
      if (!host.accepted.has(n) && (admits === "activeOnly" || host.accepted.size >= host.capacity)) return false
      host.accepted.add(n)
      return true
    }
  })
  watcher.setHosts(self, hosts)
  yield* watcher.start
  yield* settle
  return { host, watcher }
})

const test = <E>(title: string, body: () => Effect.Effect<void, E, Backend.Backend | Tenant.Tenant | Scope.Scope>) =>
  itVirtual(
    title,
    () =>
      body().pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer(["watcher"]).pipe(Layer.provideMerge(MemoryBackend.layer)))
      )
  )

describe("the ready watcher", () => {
  test("a notification offers only its own server, however many other servers are ready", () =>
    Effect.gen(function*() {
      yield* notify(range(0, 2_000))
      const { host } = yield* startWatcher()
      assert.strictEqual(host.accepted.size, 2_000)
      host.offers.length = 0
      yield* Effect.andThen(notify([7]), settle)
      assert.deepStrictEqual(host.offers, [[7, true]])
    }))

  test("a host with a full run queue later finds the servers that it had to refuse", () =>
    Effect.gen(function*() {
      yield* notify(range(0, 1_000))
      const { host, watcher } = yield* startWatcher(300)
      // Some of these ready markers lie before the position of the waiting scan.
      yield* Effect.andThen(notify(range(1_000, 1_100)), settle)
      assert.strictEqual(host.accepted.size, 300)
      host.capacity = Infinity
      watcher.onCapacity()
      yield* settle
      assert.strictEqual(host.accepted.size, 1_100)
    }))

  test("new notifications cannot take the capacity that a waiting scan needs", () =>
    Effect.gen(function*() {
      yield* notify(range(0, 1_000))
      const { host } = yield* startWatcher(300)
      host.capacity++
      yield* Effect.andThen(notify([5_000]), settle)
      assert.isFalse(host.accepted.has(5_000))
    }))

  test("a host scans if a log entry was deleted before it could read the entry", () =>
    Effect.gen(function*() {
      const { host } = yield* startWatcher()
      // These writes change no watch key, so the watcher does not read them.
      const missedKey = (tx: Attempt) => Tuple.pack([new Tuple.Versionstamp(new Uint8Array(10))], logOf(tx, 2))
      yield* write((tx) => tx.set(refOf(tx, 1).readyKey, Uint8Array.of(1)))
      yield* write((tx) => trimLog(tx, logOf(tx, 2), missedKey(tx)))
      yield* Effect.andThen(notify([2]), settle)
      assert.sameMembers([...host.accepted], [1, 2])
    }))

  test("the poll of an idle host costs one read, and finds a notification whose watch was lost", () =>
    Effect.gen(function*() {
      const backend = yield* Backend.Backend
      let logReads = 0
      const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
        readVersion: driver.readVersion,
        get: (key) => driver.get(key),
        getRange: (from, to, options) => {
          if (/log|watch/.test(Bytes.toLatin1(from))) logReads++
          return driver.getRange(from, to, options)
        },
        commit: (request, onPreCommit) => driver.commit({ ...request, watches: [] }, onPreCommit),
        close: () => driver.close()
      }))
      const notifier = Object.create(backend.notifier, { listen: { value: () => () => {} } })
      const deaf = Layer.succeed(Backend.Backend, { ...backend, begin, notifier, directoryVersion: undefined })
      const tenant = yield* Layer.build(Layer.provide(Tenant.layer(["watcher"]), deaf))
      const { host } = yield* Effect.provide(startWatcher(), tenant)
      yield* Effect.sleep("31 seconds")
      logReads = 0
      yield* Effect.sleep("30 seconds")
      assert.oneOf(logReads, [1, 2])

      yield* Effect.andThen(notify([1]), settle)
      assert.deepStrictEqual(host.offers, [])
      yield* Effect.sleep("30 seconds")
      assert.deepStrictEqual(host.offers, [[1, true]])
    }))

  test("a host finds a ready server without any notification within a minute", () =>
    Effect.gen(function*() {
      const { host } = yield* startWatcher()
      yield* write((tx) => tx.set(refOf(tx, 1).readyKey, Uint8Array.of(1)))
      yield* Effect.sleep("61 seconds")
      assert.deepStrictEqual([...host.accepted], [1])
    }))

  test("a host finds new notifications after the store has lost the log entries that it read", () =>
    Effect.gen(function*() {
      const future = new Tuple.Versionstamp(new Uint8Array(10).fill(1))
      const futureKey = (tx: Attempt) => Tuple.pack([future], logOf(tx, 1))
      yield* write((tx) => tx.set(futureKey(tx), new Uint8Array(0)))
      const { host } = yield* startWatcher()
      yield* write((tx) => tx.clear(futureKey(tx)))
      yield* Effect.andThen(notify([1]), settle)
      assert.deepStrictEqual([...host.accepted], [1])
    }))

  test("each notification log shrinks to one empty entry once it has been read", () =>
    Effect.gen(function*() {
      yield* startWatcher()
      yield* Effect.forEach(range(0, 600), (n) => notify([n]))
      yield* Effect.sleep("11 seconds")
      assert.deepStrictEqual(
        (yield* logRows).map(({ value }) => Bytes.toHex(value)),
        range(0, SHARD_COUNT).map(() => "")
      )
    }))

  test("a notification log stays bounded while no host runs, even if each sender is short-lived", () =>
    Effect.gen(function*() {
      const send = (from: number, to: number) => Effect.forEach(range(from, to), () => notify([1]))
      yield* Effect.andThen(send(0, 2_500), settle)
      assert.isBelow((yield* logRows).length, 1_110)
      const { backend, path } = yield* CurrentTenant
      const sender = Layer.provide(Tenant.layer(path), Layer.succeed(Backend.Backend, backend))
      yield* Effect.provide(send(2_500, 2_510), sender)
      assert.strictEqual((yield* logRows).length, 101)
      assert.deepStrictEqual([...(yield* startWatcher()).host.accepted], [1])
    }))

  test("each server is offered to exactly one of several hosts, by a scan and by a notification", () =>
    Effect.gen(function*() {
      const ids = ["a", "b", "c"]
      yield* notify(range(0, 3_000))
      const started = yield* Effect.forEach(ids, (id) => startWatcher(Infinity, id, ids))
      yield* Effect.forEach(range(3_000, 3_100), (n) => notify([n]))
      yield* Effect.andThen(notify(range(3_100, 6_000)), settle)
      const offered = started.flatMap(({ host }) => host.offers.map(([n]) => n))
      assert.deepStrictEqual(offered.sort((a, b) => a - b), range(0, 6_000))
    }))

  test("a host follows the logs of the shards that it gains, and of those that return to it", () =>
    Effect.gen(function*() {
      const { host, watcher } = yield* startWatcher()
      watcher.setHosts("a", ["a", "b", "c"])
      yield* Effect.andThen(notify(range(0, 100)), settle)
      assert.isBelow(host.accepted.size, 100)
      watcher.setHosts("a", ["a"])
      yield* settle
      assert.strictEqual(host.accepted.size, 100)
      yield* Effect.andThen(Effect.forEach(range(100, 200), (n) => notify([n])), settle)
      assert.strictEqual(host.accepted.size, 200)
    }))

  test("a host reads on after a full page, without a further notification", () =>
    Effect.gen(function*() {
      const { host } = yield* startWatcher()
      // One commit writes an entry for every few of these long tuids, so one shard gets more than a page.
      const long = (tx: Attempt, n: number) => new ServerRef(indexesOf(tx), "Counter", [n, "x".repeat(5_000)])
      yield* write((tx) => {
        const refs = range(0, 4_000).map((n) => long(tx, n))
        const inOneShard = refs.filter(({ shard }) => shard === 0).slice(0, 80)
        const elsewhere = refs.filter(({ shard }) => shard !== 0).slice(0, 20)
        for (const ref of [...inOneShard, ...elsewhere]) markReady(tx, ref)
      })
      yield* settle
      assert.strictEqual(host.accepted.size, 100)
    }))

  test("a server that one host hands over is found by another host", () =>
    Effect.gen(function*() {
      const [first, second] = [yield* startWatcher(0), yield* startWatcher()]
      yield* write((tx) => tx.set(refOf(tx, 1).readyKey, Uint8Array.of(1)))
      first.watcher.handOver()
      yield* settle
      assert.deepStrictEqual([...second.host.accepted], [1])
    }))

  for (const event of ["loses the server", "stops"]) {
    test(`a host that has refused a local notification hands it over when it ${event}`, () =>
      Effect.gen(function*() {
        const [second, scope] = [yield* startWatcher(), yield* Scope.fork(yield* Effect.scope)]
        const { watcher } = yield* Scope.provide(startWatcher(0), scope)
        yield* write((tx) => tx.set(refOf(tx, 1).readyKey, Uint8Array.of(1)))
        watcher.notify({ packedTuid: Tuple.pack([1]), readyMarker: "marker", source: "local", awaitedUntilMillis: 0 })
        if (event === "stops") yield* Scope.close(scope, Exit.void)
        else watcher.setHosts("a", ["b"])
        yield* settle
        assert.deepStrictEqual([...second.host.accepted], [1])
      }))
  }
})

describe("placement", () => {
  const HASHES = range(0, 4_096)
  const owners = (ids: ReadonlyArray<string>) => {
    const placements = ids.map((id) => [id, place(id, ids)] as const)
    return HASHES.map((hash) => placements.filter(([, placement]) => placement.isPreferred(hash)))
  }
  const hostIds = (count: number) => range(0, count).map((n) => `host-${n}`).sort()

  itVirtual(
    "every server has one host, which watches its shard and has at most a quarter more than its share",
    () =>
      Effect.sync(() => {
        for (const count of byTier({ quick: [1, 3, 9], full: [1, 2, 3, 4, 7, 8, 9, 31, 33, 100] })) {
          const found = owners(hostIds(count))
          found.forEach((hosts, hash) => {
            assert.lengthOf(hosts, 1)
            assert.include(hosts[0]![1].shards, hash % SHARD_COUNT)
          })
          const loads = [...Map.groupBy(found, (hosts) => hosts[0]![0]).values()].map(({ length }) => length)
          assert.isAtMost(Math.max(...loads), 1.25 * HASHES.length / count, `${count} hosts`)
        }
      })
  )

  itVirtual(
    "a shard has at most two hosts on average, while there are no more hosts than shards",
    () =>
      Effect.sync(() => {
        for (const ids of range(1, SHARD_COUNT + 1).map(hostIds)) {
          assert.isAtMost(ids.flatMap((id) => place(id, ids).shards).length, 2 * SHARD_COUNT, `${ids.length} hosts`)
        }
      })
  )

  itVirtual("most servers keep their host when another host joins", () =>
    Effect.sync(() => {
      const [before, after] = [owners(hostIds(6)), owners(hostIds(7))]
      const movedCount = HASHES.filter((hash) => before[hash]![0]![0] !== after[hash]![0]![0]).length
      assert.isBelow(movedCount, HASHES.length / 2)
    }))
})
