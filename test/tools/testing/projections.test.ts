/** Projections under `TestClock`. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { appendToList, emit, Feed, run, status, storedList } from "../../server/extensions/projections/feed.ts"
import { inTenant, otherTenantLayer } from "../../server/support.ts"

it.effect("awaitIdle waits for projections but not for their retries, and an idle projection has no timer", () =>
  Effect.gen(function*() {
    let runs = 0
    const projection = Feed.layerProjectionTx("p", appendToList, { batchSize: 1 })
    yield* run(projection)
    yield* inTenant(yield* otherTenantLayer)(run(Layer.fresh(projection)))
    yield* run(Feed.layerProjection("flaky", () => ++runs === 1 ? Effect.fail("once") : Effect.void))
    yield* emit([0, 1, 2])
    yield* DgenTest.awaitIdle({ timeout: "1 minute" })
    assert.deepStrictEqual(yield* storedList, [0, 1, 2])
    assert.strictEqual((yield* status("flaky")).lastError?.attempts, 1)
    yield* TestClock.adjust("365 days")
    yield* DgenTest.awaitIdle({ timeout: "1 minute" })
    assert.deepInclude(yield* status("flaky"), { lastError: undefined, lagMillis: 0 })
  }).pipe(Effect.provide(Layer.merge(DgenTest.layer(), Logger.layer([])))))
