/** Transactions that a restore, a removal or a real read overtakes, on the fake client. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { make } from "../../../src/internal/backend/foundationdb/layer.ts"
import type { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import { between, commit, get, outcome, point, put, range, text, withDriver, write } from "../../support/driver.ts"
import { itFrozen } from "../../support/frozenTime.ts"
import { makeFake, settings } from "./fake.ts"

const connect = Effect.gen(function*() {
  const fake = makeFake()
  const backend = yield* make({ ...settings, connectTimeoutMillis: 30_000 }, () => Promise.resolve(fake.fdb))
  yield* write(backend, put("b", "stored"))
  const driver = yield* Effect.acquireRelease(backend.begin, (begun) => Effect.sync(() => begun.close()))
  return { fake, backend, driver, restore: () => (backend.timeline as StoreTimeline).advance() }
})

itFrozen("a transaction from before a restore neither reads nor commits", function*() {
  const { driver, restore } = yield* connect
  restore()
  assert.strictEqual(yield* outcome(get(driver, "b")), "Unavailable")
  assert.strictEqual(yield* outcome(commit(driver, [put("b", "")])), "Unavailable")
})

itFrozen("a commit that is acknowledged after a restore has an unknown result", function*() {
  const { driver, fake, restore } = yield* connect
  fake.onCommit = (send) => send().then(restore)
  assert.strictEqual(yield* outcome(commit(driver, [put("b", "")])), "CommitUnknown")
})

itFrozen("a range of a removed tenant is not reported as empty", function*() {
  const { backend } = yield* connect
  const prefix = text(yield* backend.directory.open(["removed"]))
  yield* backend.directory.remove(["removed"])
  const list = withDriver(
    backend,
    (driver) => Effect.andThen(range(driver, `${prefix}a`, `${prefix}z`), () => commit(driver, []))
  )
  assert.strictEqual(yield* outcome(list), "Closed")
})

itFrozen("no read is answered with an assumption that will not be validated", function*() {
  const { driver } = yield* connect
  assert.isTrue(driver.speculativeReads!.assume(between("a", "b"), undefined))
  assert.isFalse(driver.speculativeReads!.assume(point("a"), undefined))
  assert.deepStrictEqual(yield* range(driver, "a", "c"), [["b", "stored"]])
  assert.isFalse(driver.speculativeReads!.assume(point("b"), undefined))
})
