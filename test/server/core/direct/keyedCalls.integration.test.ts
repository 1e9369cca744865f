/** What calls with idempotency keys cost a lone caller on PostgreSQL, and that the savings work behind a pooler. */
import { assert, describe } from "@effect/vitest"
import { Effect, type Scope, Stream } from "effect"
import { PostgresBackend } from "effect-dgen"
import { type MockInstance, vi } from "vitest"
import { GroupCommitter } from "../../../../src/internal/backend/postgres/commits/groupCommit.ts"
import { CommitNotifier } from "../../../../src/internal/backend/postgres/notifications/notifier.ts"
import { SnapshotManager } from "../../../../src/internal/backend/postgres/reads/snapshots.ts"
import { MIN_HIT_STREAK } from "../../../../src/internal/store/transaction/reads/speculation.ts"
import { trackListeners } from "../../../backend/postgres/listening.ts"
import { isPgBouncerInstalled, startPooler } from "../../../backend/postgres/pgBouncer.ts"
import { freshSchema, server } from "../../../backend/postgres/support.ts"
import { itFrozen } from "../../../support/frozenTime.ts"
import { until, untilTrue } from "../../../support/until.ts"
import { Cart } from "./carts.ts"
import { type Shop, startShop, testKeyedCalls } from "./keyedCalls.ts"

const CARTS = Array.from({ length: 2 * MIN_HIT_STREAK }, (_, cart) => cart)

const spying = <Spy extends MockInstance>(make: () => Spy) =>
  Effect.acquireRelease(Effect.sync(make), (spy) => Effect.sync(() => spy.mockRestore()))

/** Each process has its own connections. */
const shopAt = (url: string) =>
  Effect.suspend(() => startShop(PostgresBackend.layer({ url, schema: freshSchema() }), true))

const testRoundTrips = (shop: Effect.Effect<Shop, unknown, Scope.Scope>) => {
  itFrozen(
    "a call with a new key to a cached server takes one round trip, although each server gets few calls",
    function*() {
      const { addNew } = yield* shop
      yield* Effect.replicateEffect(Effect.forEach(CARTS, addNew), 3)
      const snapshots = yield* spying(() => vi.spyOn(SnapshotManager.prototype, "join"))
      const commits = yield* spying(() => vi.spyOn(GroupCommitter.prototype, "submit"))
      const requests = () => snapshots.mock.calls.length + commits.mock.calls.length
      const counts: Array<number> = []
      for (const cart of CARTS) {
        const before = requests()
        yield* addNew(cart)
        counts.push(requests() - before)
      }
      // Heartbeats add a request to some calls.
      assert.strictEqual(counts.sort((a, b) => a - b)[CARTS.length / 2], 1, `${counts}`)
    }
  )
}

describe("calls with idempotency keys on PostgreSQL", () => {
  testRoundTrips(shopAt(server.url))

  itFrozen("a key and an event ask for no notification, until another process follows the events", function*() {
    const areListening = yield* trackListeners
    const { addNew, other, warmUp } = yield* shopAt(server.url)
    yield* Effect.andThen(warmUp(0), untilTrue(areListening))
    const commits = yield* spying(() => vi.spyOn(GroupCommitter.prototype, "submit"))
    yield* Effect.replicateEffect(addNew(0), 10)
    const calls = commits.mock.calls.map(([request]) => request).filter(({ speculativeReads }) => speculativeReads)
    assert.isNotEmpty(calls)
    assert.isEmpty(calls.filter(({ isAwaited }) => isAwaited))

    const { events } = yield* other(Cart.client({ tuid: [0] }))
    yield* Effect.forkScoped(other(Stream.runDrain(events())))
    const shouldNotify = yield* spying(() => vi.spyOn(CommitNotifier.prototype, "shouldNotify"))
    const askedToNotify = Effect.map(addNew(0), () => shouldNotify.mock.lastCall![0])
    yield* until(Effect.replicateEffect(askedToNotify, 10), (asked) => asked.every(Boolean))
  })
})

const skipNote = isPgBouncerInstalled ? "" : " (pgbouncer is not installed)"

describe.runIf(isPgBouncerInstalled)(`calls with idempotency keys behind PgBouncer${skipNote}`, () => {
  const shop = Effect.flatMap(startPooler(server), ({ url }) => shopAt(url))
  testRoundTrips(shop)
  testKeyedCalls(shop)
})
