/** Guesses, and versions that are borrowed. Their keys lie in no directory, so the cluster is one of their own. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { afterAll } from "vitest"
import { findFoundationDb, whySkipped } from "../../scripts/foundationDb.mjs"
import { type FdbModule, importFoundationDb } from "../../src/internal/backend/foundationdb/fdbModule.ts"
import { make } from "../../src/internal/backend/foundationdb/layer.ts"
import { READ_VERSION_TTL_MILLIS } from "../../src/internal/backend/foundationdb/readVersionCache.ts"
import { guessing, writing, wrongGuesses } from "../suites/backend/speculation.ts"
import { clear, commit, get, outcome, put, withDriver, write } from "../support/driver.ts"
import { itFrozen, freezeTime } from "../support/frozenTime.ts"
import { fdbError, makeFake } from "./fake.ts"
import { startCluster } from "./throwawayCluster.ts"

const backend = (load: () => Promise<FdbModule>, clusterFile?: string) =>
  make({ clusterFile, connectTimeoutMillis: 10_000, transactionTimeoutMillis: 10_000, maxWatches: 100 }, load)

describe("a transaction that guesses, on a client in memory,", () => {
  const { fdb } = makeFake()
  wrongGuesses(itFrozen, Effect.replicateEffect(backend(() => Promise.resolve(fdb)), 2))
})

it.live("a version is borrowed by who has read nothing, soon after the cluster gave one, and not after a failure", () =>
  Effect.gen(function*() {
    const advance = yield* freezeTime
    const fake = makeFake()
    const one = yield* backend(() => Promise.resolve(fake.fdb))
    const usesCachedVersion = (effect = write(one, put("a", ""))) =>
      Effect.map(outcome(effect), () => fake.calls.splice(0).includes("setReadVersion"))
    assert.deepStrictEqual([yield* usesCachedVersion(), yield* usesCachedVersion()], [false, true])
    assert.isFalse(
      yield* usesCachedVersion(withDriver(one, (driver) => Effect.andThen(get(driver, "a"), commit(driver, [put("a", "")]))))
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
  (found.clusterFile === undefined ? undefined : "the cluster is not a throwaway one")

if (skipped !== undefined) it.skip(`guesses on FoundationDB: ${skipped}`, () => {})
else {
  const cluster = await startCluster(found)
  afterAll(() => cluster.stop())
  const two = Effect.replicateEffect(backend(importFoundationDb, cluster.clusterFile), 2)
  describe("a transaction that guesses, on FoundationDB,", () => {
    wrongGuesses(itFrozen, two)
    for (const [key, expected] of [["a", "Conflict"], ["q1", "Conflict"], ["z", "success"]] as const) {
      itFrozen(`what was right at the borrowed version ends with ${expected} when "${key}" was written since`, function*() {
        const [one, other] = yield* two
        yield* write(one!, put("a", "1"), clear("q1"))
        yield* write(other!, put(key, "2"))
        assert.strictEqual(yield* guessing(one!, writing), expected)
      })
    }
    itFrozen("and writes nothing is not answered from the past", function*() {
      const [one, other] = yield* two
      yield* write(one!, put("a", "1"), clear("q1"))
      yield* write(other!, put("a", "2"))
      assert.strictEqual(yield* guessing(one!, (driver) => outcome(commit(driver, []))), "Conflict")
    })
  })
}
