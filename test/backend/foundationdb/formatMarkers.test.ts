/**
 * The format fences on FoundationDB, whose transactions do not read their format marker. Frozen time keeps the caches
 * valid.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { afterAll } from "vitest"
import { findFoundationDb, whySkipped } from "../../../scripts/foundationDb.mjs"
import { type FdbModule, importFoundationDb } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { FORMAT_MARKER_TTL_MILLIS } from "../../../src/internal/backend/foundationdb/formatMarkerCache.ts"
import { make } from "../../../src/internal/backend/foundationdb/layer.ts"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"
import { bytes, commit, get, outcome, put, text, withDriver, write } from "../../support/driver.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { read, retrying } from "../../support/timeline.ts"
import { escape } from "../../system/format/dump.ts"
import { markerFence, STORE_MARKER } from "../../system/format/formatFences.ts"
import { behaviour, Hosted, hostedCall, Mail } from "../operations.ts"
import { fakeLayer, makeFake, settings } from "./fake.ts"
import { startCluster } from "./throwawayCluster.ts"

const MIGRATING = -(FORMAT_VERSION + 1)

const fenceTests = (load: () => Promise<FdbModule>, clusterFile?: string) => {
  const connect = make(
    { ...settings, clusterFile, connectTimeoutMillis: 30_000, transactionTimeoutMillis: 30_000 },
    load
  )
  let tenants = 0
  /** Two backend layers, and a tenant whose format marker the first has cached. */
  const setup = Effect.gen(function*() {
    const advance = yield* freezeTime
    const [local, other] = [yield* connect, yield* connect]
    const path = [`tenant ${tenants++}`]
    const prefix = yield* local.directory.open(path)
    const key = `${text(prefix)}key`
    yield* Effect.replicateEffect(retrying(write(local, put(key, "before"))), 2)
    const readOnly = withDriver(local, (driver) => Effect.andThen(get(driver, key), commit(driver, [])))
    return { advance, local, other, path, prefix, key, readOnly }
  })

  for (const [change, reason] of [["fence", "FormatMismatch"], ["removal", "Closed"]] as const) {
    it.live(`a ${change} by another process stops blind writes, reads, and transactions in flight`, () =>
      Effect.gen(function*() {
        const { key, local, other, path, prefix, readOnly } = yield* setup
        const inFlight = yield* local.begin
        yield* get(inFlight, key)
        yield* change === "fence" ? markerFence(other, prefix).set(MIGRATING) : other.directory.remove(path)
        // The first write has a cached read version from before the change.
        assert.include(["Conflict", reason], yield* outcome(write(local, put(key, "after"))))
        assert.strictEqual(yield* outcome(write(local, put(key, "after"))), reason)
        assert.strictEqual(yield* outcome(readOnly), reason)
        assert.strictEqual(yield* outcome(commit(inFlight, [put(key, "after")])), "Conflict")
        inFlight.close()
        assert.notStrictEqual(yield* read(other, key), "after")
      }))
  }

  it.live("the removal of a tenant aborts no transaction of another", () =>
    Effect.gen(function*() {
      const { key, local, other } = yield* setup
      yield* other.directory.open(["neighbour"])
      yield* withDriver(local, (driver) =>
        get(driver, key).pipe(
          Effect.andThen(other.directory.remove(["neighbour"])),
          Effect.andThen(() => commit(driver, [put(key, "after")]))
        ))
    }))

  it.live("a tenant that other software has cleared is refused after a second", () =>
    Effect.gen(function*() {
      const { advance, other, prefix, readOnly } = yield* setup
      yield* retrying(write(other, { op: "clear", key: prefix }))
      advance(FORMAT_MARKER_TTL_MILLIS + 1)
      assert.strictEqual(yield* outcome(Effect.retry(readOnly, { while: (error) => error.isRetryable })), "Closed")
    }))

  it.live("a blind write finds a tenant that another process has created since the cached read version", () =>
    Effect.gen(function*() {
      const { local, other } = yield* setup
      yield* other.directory.open(["recent"])
      yield* write(local, put(`${text(yield* local.directory.open(["recent"]))}key`, ""))
    }))

  for (const scope of ["store", "enclosing directory"]) {
    it.live(`no tenant is created while its ${scope} is being migrated, or afterwards`, () =>
      Effect.gen(function*() {
        const { local, other, path, prefix } = yield* setup
        const fence = markerFence(other, scope === "store" ? STORE_MARKER : prefix)
        for (const format of [MIGRATING, FORMAT_VERSION + 1]) {
          yield* fence.set(format)
          assert.strictEqual(yield* outcome(local.directory.open([...path, "new", "nested"])), "FormatMismatch")
          const outside = yield* outcome(local.directory.open(["another application"]))
          assert.strictEqual(outside, scope === "store" ? "FormatMismatch" : "success")
        }
        yield* fence.set(FORMAT_VERSION)
        assert.deepStrictEqual(yield* local.directory.list!(path), [])
      }))
  }
}

describe("format markers on the fake FoundationDB client", () => {
  const { fdb } = makeFake()
  fenceTests(() => Promise.resolve(fdb))

  it.live("the creation of a tenant that began before the fence of the store does not commit", () => {
    const fake = makeFake()
    return Effect.gen(function*() {
      const backend = yield* Backend.Backend
      const fence = markerFence(backend, STORE_MARKER)
      fake.onCommit = (creation) => {
        fake.onCommit = (later) => later()
        return Effect.runPromise(fence.set(MIGRATING)).then(creation)
      }
      assert.strictEqual(yield* outcome(backend.directory.open(["late"])), "FormatMismatch")
      yield* fence.set(FORMAT_VERSION)
      assert.isFalse(yield* backend.directory.exists!(["late"]))
    }).pipe(Effect.provide(fakeLayer(fake)))
  })

  const operations = {
    calls: (id: number) => Effect.flatMap(Hosted.client({ tuid: [id] }), (client) => client.call("Add")),
    casts: (id: number) => Effect.flatMap(Hosted.client({ tuid: [id] }), (client) => client.cast("Bump")),
    reads: (id: number) => Effect.flatMap(Hosted.client({ tuid: [id] }), (client) => client.state),
    "transactional calls": (id: number) => Tenant.transact(behaviour.callTx("Add", undefined, { tuid: [id] })),
    "new jobs": (id: number) => Tenant.transact(Mail.add(id, null))
  }
  for (const [name, operation] of Object.entries(operations)) {
    it.live(`${name} with different ids share no stored key that they all read`, () => {
      const fake = makeFake()
      return Effect.gen(function*() {
        yield* freezeTime
        yield* Effect.flatten(hostedCall)
        // The creation of a server reads its definition's catalog of indexes.
        for (let id = 0; id < 12; id++) yield* operations["transactional calls"](id)
        const reads = new Map<string, number>()
        fake.onKeyRead = (key) => reads.set(escape(key), (reads.get(escape(key)) ?? 0) + 1)
        for (let id = 0; id < 12; id++) yield* operation(id)
        const frequent = [...reads].filter(([, count]) => count >= 10).map(([key]) => key)
        assert.deepStrictEqual(frequent, [escape(bytes("\xff/metadataVersion"))])
      }).pipe(Effect.scoped, Effect.provide(Layer.provideMerge(Tenant.layer(["app"]), fakeLayer(fake))))
    })
  }
})

const found = findFoundationDb()
const skipped = whySkipped(found) ??
  (found.clusterFile === undefined ? undefined : "FDB_CLUSTER_FILE names a cluster that is not temporary")

if (skipped !== undefined) it.skip(`format markers on FoundationDB: ${skipped}`, () => {})
else {
  const cluster = await startCluster(found)
  afterAll(() => cluster.stop())
  describe("format markers on FoundationDB", () => fenceTests(importFoundationDb, cluster.clusterFile))
}
