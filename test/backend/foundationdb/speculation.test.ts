/**
 * Speculative reads and cached read versions. The keys are outside any directory, so these tests need their own
 * cluster.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { afterAll } from "vitest"
import { findFoundationDb, whySkipped } from "../../../scripts/foundationDb.mjs"
import { type FdbModule, importFoundationDb } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { make } from "../../../src/internal/backend/foundationdb/layer.ts"
import { READ_VERSION_TTL_MILLIS } from "../../../src/internal/backend/foundationdb/readVersionCache.ts"
import { clear, commit, get, outcome, put, withDriver, write } from "../../support/driver.ts"
import { freezeTime, itFrozen } from "../../support/frozenTime.ts"
import { commitWrite, misspeculationTests, withSpeculativeReads } from "../speculation.ts"
import { fdbError, makeFake } from "./fake.ts"
import { startCluster } from "./throwawayCluster.ts"

const backend = (load: () => Promise<FdbModule>, clusterFile?: string) =>
  make({ clusterFile, connectTimeoutMillis: 10_000, transactionTimeoutMillis: 10_000, maxWatches: 100 }, load)

/** A real cluster keeps its recent versions without `keepVersion`. */
const speculationTests = (connect: ReturnType<typeof backend>, keepVersion = () => {}) => {
  const twoBackends = Effect.replicateEffect(connect, 2)
  misspeculationTests(itFrozen, twoBackends)
  for (const [key, expected] of [["a", "Conflict"], ["q1", "Conflict"], ["z", "success"]] as const) {
    itFrozen(
      `a speculative commit at a cached read version ends with ${expected} when key ${key} was written since`,
      function*() {
        const [local, other] = yield* twoBackends
        yield* write(local!, put("a", "1"), clear("q1"))
        keepVersion()
        yield* write(other!, put(key, "2"))
        assert.strictEqual(yield* withSpeculativeReads(local!, commitWrite), expected)
      }
    )
  }
  itFrozen(
    "a read-only transaction does not validate its speculative reads against a stale cached read version",
    function*() {
      const [local, other] = yield* twoBackends
      yield* write(local!, put("a", "1"), clear("q1"))
      keepVersion()
      yield* write(other!, put("a", "2"))
      assert.strictEqual(yield* withSpeculativeReads(local!, (driver) => outcome(commit(driver, []))), "Conflict")
    }
  )
}

describe("speculative reads on the fake FoundationDB client", () => {
  const { fdb, keepVersion } = makeFake()
  speculationTests(backend(() => Promise.resolve(fdb)), keepVersion)
})

it.live("a transaction without reads uses a cached read version until it expires or a commit fails", () =>
  Effect.gen(function*() {
    const advance = yield* freezeTime
    const fake = makeFake()
    const local = yield* backend(() => Promise.resolve(fake.fdb))
    const usesCachedVersion = (effect = write(local, put("a", ""))) =>
      Effect.map(outcome(effect), () => fake.calls.splice(0).includes("setReadVersion"))
    assert.deepStrictEqual([yield* usesCachedVersion(), yield* usesCachedVersion()], [false, true])
    assert.isFalse(
      yield* usesCachedVersion(
        withDriver(local, (driver) => Effect.andThen(get(driver, "a"), commit(driver, [put("a", "")])))
      )
    )
    advance(0.6 * READ_VERSION_TTL_MILLIS)
    assert.isTrue(yield* usesCachedVersion())
    advance(0.6 * READ_VERSION_TTL_MILLIS)
    assert.isFalse(yield* usesCachedVersion())
    fake.onCommit = () => Promise.reject(fdbError(1020))
    assert.deepStrictEqual([yield* usesCachedVersion(), yield* usesCachedVersion()], [true, false])
  }))

const found = findFoundationDb()
const skipped = whySkipped(found) ??
  (found.clusterFile === undefined ? undefined : "FDB_CLUSTER_FILE names a cluster that is not temporary")

if (skipped !== undefined) it.skip(`speculative reads on FoundationDB: ${skipped}`, () => {})
else {
  const cluster = await startCluster(found)
  afterAll(() => cluster.stop())
  describe("speculative reads on FoundationDB", () =>
    speculationTests(backend(importFoundationDb, cluster.clusterFile)))
}
