/** Tests how many transactions a scan uses, and how it adapts when the store allows only short transactions. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { type Backend, BackendError, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { withRole } from "../../../src/internal/store/roles/registry.ts"
import { CurrentTenant, type TenantRuntime } from "../../../src/internal/store/tenant/service.ts"
import { scheduleOperations } from "../../../src/internal/tools/admin/jobs/schedules.ts"
import { adaptively, collect } from "../../../src/internal/tools/admin/operation/scan.ts"
import { serverPageReader } from "../../../src/internal/tools/admin/servers/list.ts"
import { idle } from "../../support/idle.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { Journal } from "./busyServer.ts"

const SERVERS = 500

const tooOld = Effect.fail(
  new BackendError.BackendError({
    reason: new BackendError.TransactionTooOld({ message: "the read version is too old" })
  })
)

/**
 * Creates a tenant with many servers. Its backend counts transactions and fails each transaction after `store.reads`
 * reads.
 */
const instrumentedTenant = Effect.gen(function*() {
  for (let n = 0; n < SERVERS; n++) {
    yield* Tenant.transact(Journal.castTx("Write", { text: "" }, { tuid: ["journal", n] }))
  }
  const tenant = yield* CurrentTenant
  const store = { transactions: 0, reads: Infinity }
  const begin = Effect.map(tenant.backend.begin, (driver): Backend.DriverTransaction => {
    store.transactions++
    let remainingReads = store.reads
    return {
      ...driver,
      readVersion: driver.readVersion,
      get: (key) => remainingReads-- > 0 ? driver.get(key) : tooOld,
      getRange: (begin, end, options) => remainingReads-- > 0 ? driver.getRange(begin, end, options) : tooOld,
      commit: (request, accepted) => driver.commit(request, accepted),
      close: () => driver.close()
    }
  })
  return { tenant: { ...tenant, backend: { ...tenant.backend, begin } }, store }
})

const all = { scanLimit: Infinity, timeLimitMillis: 60_000, cursor: undefined }

const scan = (
  tenant: TenantRuntime,
  pageSize: number,
  read: ReturnType<typeof serverPageReader>,
  bounds: Parameters<typeof collect>[1]
) => Effect.provideService(collect(adaptively(pageSize, read), bounds), CurrentTenant, tenant)

const test = (title: string, body: Effect.Effect<void, unknown, Tenant.Tenant>) =>
  itVirtual(title, () => Effect.provide(body, Tenant.layer(["scan"]).pipe(Layer.provide(MemoryBackend.layer))))

describe("server scans", () => {
  test(
    "a scan reads many servers per transaction even if its limit is small",
    Effect.gen(function*() {
      const { store, tenant } = yield* instrumentedTenant
      // Without a live host, every server would be stuck.
      yield* withRole(yield* CurrentTenant, ["host", "Journal"], Tenant.transact)
      const stuck = serverPageReader({ definition: "Journal", stuck: true, olderThan: 3_600_000 })
      const found = yield* scan(tenant, 100, stuck, { ...all, limit: 1 })
      assert.deepStrictEqual([found.items.length, found.scanned, found.cursor], [0, SERVERS, undefined])
      assert.isAtMost(store.transactions, SERVERS / 100 + 1)
    }).pipe(Effect.scoped)
  )
  test(
    "a scan returns at most limit rows and resumes after the last returned row",
    Effect.gen(function*() {
      const { tenant } = yield* instrumentedTenant
      const seen: Array<string> = []
      let cursor: string | undefined
      do {
        const page = yield* scan(tenant, 100, serverPageReader(), {
          ...all,
          limit: 30,
          cursor
        })
        assert.isAtMost(page.items.length, 30)
        seen.push(...page.items.map(({ tuid }) => tuid.text))
        cursor = page.cursor
      } while (cursor !== undefined)
      assert.deepStrictEqual(seen, Array.from({ length: SERVERS }, (_, n) => `["journal",${n}]`))
    })
  )
  test(
    "a scan shrinks its pages until they succeed, misses no server, and bounds its retries",
    Effect.gen(function*() {
      const { store, tenant } = yield* instrumentedTenant
      store.reads = 50
      const { items } = yield* scan(tenant, 1_000, serverPageReader(), {
        ...all,
        limit: Infinity
      })
      assert.strictEqual(items.length, SERVERS)
      assert.strictEqual(new Set(items.map(({ tuid }) => tuid.text)).size, SERVERS)
      // Each successful transaction reads a few servers, and an oversized page is attempted three times.
      assert.isBelow(store.transactions, SERVERS)
    })
  )
})

itVirtual("the pages of all job types' schedules have each schedule once, and then end", () =>
  Effect.gen(function*() {
    for (const [type, name] of [["a", "x"], ["a", "y"], ["a", "z"], ["b", "w"]] as const) {
      yield* Layer.build(Jobs.make(type, { data: Schema.Int }).layerCron(name, { cron: "0 3 1 1 *", data: 0 }))
    }
    yield* idle
    const read = (cursor?: string) =>
      Tenant.transact(scheduleOperations.list.call(undefined, { limit: cursor ? 10 : 2, cursor }))
    const first = yield* read()
    const second = yield* read(first.cursor)
    assert.deepStrictEqual([...first.items, ...second.items].map(({ name }) => name), ["x", "y", "z", "w"])
    assert.isUndefined(second.cursor)
  }).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["schedules"]), MemoryBackend.layer))))
