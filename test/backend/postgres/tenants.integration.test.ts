// @module-tag own-postgres because a test restores the server.
/** Tests tenants that are removed from a PostgreSQL store, or lost in a restore. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { Backend, Tenant, Transaction } from "effect-dgen"
import { IdleMap } from "../../../src/internal/backend/postgres/common/idleMap.ts"
import { put, write as writeRaw } from "../../support/driver.ts"
import { until } from "../../support/until.ts"
import { Hosted, hostLayer, readCounts } from "../../system/simulation/rewind.ts"
import { backends, freshSchema, ownServer, run } from "./support.ts"

const server = ownServer()

const write = (value: number) => Tenant.transact(Transaction.set(["k"], Uint8Array.of(value)))
const read = Effect.map(Tenant.transact(Transaction.get(["k"])), (bytes) => bytes?.[0])

const tenantOn = (backend: Backend.Backend["Service"], ...path: ReadonlyArray<string>) =>
  Layer.provide(Tenant.layer(path), Layer.succeed(Backend.Backend, backend))

describe("removed and lost tenants on PostgreSQL", () => {
  it.live("removing a tenant deletes its conflict log, and a later removal deletes a log that was left behind", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const backend = (yield* backends(1, schema))[0]!
      const remove = (name: string) => Effect.provideService(Tenant.remove([name]), Backend.Backend, backend)
      const countLogs = Effect.map(
        run(`SELECT DISTINCT partition FROM ${schema}.conflict_log WHERE partition <> ''`),
        (rows) => rows.length
      )
      for (const path of [["kept"], ["closed"], ["closed", "nested"]]) {
        yield* Effect.provide(write(1), tenantOn(backend, ...path))
      }
      yield* Effect.provide(Tenant.transact(Transaction.clear(["k"])), tenantOn(backend, "empty"))
      const prefix = Buffer.from(yield* backend.directory.open(["closed"])).toString("latin1")
      yield* remove("closed")
      assert.strictEqual(yield* countLogs, 2)
      assert.strictEqual((yield* Effect.flip(writeRaw(backend, put(`${prefix}k`, "late")))).reason._tag, "Closed")
      const partition = `decode('${Buffer.from(prefix, "latin1").toString("hex")}', 'hex')`
      yield* run(
        `INSERT INTO ${schema}.conflict_log (partition, version, committed_at) VALUES (${partition}, 0, now())`
      )
      assert.strictEqual(yield* countLogs, 3)
      yield* Effect.provide(Effect.andThen(write(1), remove("open")), tenantOn(backend, "open"))
      assert.strictEqual(yield* countLogs, 2)
      assert.strictEqual(yield* Effect.provide(read, tenantOn(backend, "kept")), 1)
    }))

  it("the driver's maps of partitions forget their idle entries as they grow", () => {
    const map = new IdleMap<boolean>((isIdle) => isIdle)
    for (let i = 0; i < 10_000; i++) map.set(String(i), i >= 10)
    assert.isAtMost(map.size, 64)
    assert.strictEqual([...map.values()].filter((isIdle) => !isIdle).length, 10)
  })

  it.live("a running tenant that a restore has lost keeps working, and a new tenant does not see its data", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const first = (yield* backends(1, schema))[0]!
      const backup = yield* Effect.promise(() => server.backUp())
      const acme = yield* Layer.build(Layer.provideMerge(hostLayer, tenantOn(first, "acme")))
      yield* Effect.provide(write(1), acme)
      yield* Effect.promise(() => server.restore(backup))
      const second = (yield* backends(1, schema))[0]!
      const globex = yield* Layer.build(tenantOn(second, "globex"))
      yield* Effect.provide(write(2), acme)
      assert.isUndefined(yield* Effect.provide(read, globex))
      yield* Effect.provide(
        Effect.gen(function*() {
          assert.strictEqual(yield* read, 2)
          yield* (yield* Hosted.client({ tuid: [1] })).cast("Record", "new")
          yield* until(readCounts("done"), (done) => done.get("new") === 1)
        }),
        tenantOn(second, "acme")
      )
    }).pipe(Effect.provide(Logger.layer([]))))
})
