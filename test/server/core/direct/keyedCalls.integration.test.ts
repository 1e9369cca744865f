/** What calls with idempotency keys cost a lone caller on PostgreSQL, and that the savings lose and repeat nothing. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, type Scope, Stream } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { type MockInstance, vi } from "vitest"
import { GroupCommitter } from "../../../../src/internal/backend/postgres/commits/groupCommit.ts"
import { CommitNotifier } from "../../../../src/internal/backend/postgres/notifications/notifier.ts"
import { SnapshotManager } from "../../../../src/internal/backend/postgres/reads/snapshots.ts"
import { MIN_HIT_STREAK } from "../../../../src/internal/store/transaction/reads/speculation.ts"
import { trackListeners } from "../../../backend/postgres/listening.ts"
import { isPgBouncerInstalled, startPooler } from "../../../backend/postgres/pgBouncer.ts"
import { freshSchema, server } from "../../../backend/postgres/support.ts"
import { withoutFallbackTimers } from "../../../support/fallbackTimers.ts"
import { itFrozen } from "../../../support/frozenTime.ts"
import { until, untilTrue } from "../../../support/until.ts"
import { add, Cart, type Hooks, layerHost, makeBehaviour, REMINDERS, stateOf } from "./carts.ts"

const CARTS = Array.from({ length: 2 * MIN_HIT_STREAK }, (_, cart) => cart)

const spying = <Spy extends MockInstance>(make: () => Spy) =>
  Effect.acquireRelease(Effect.sync(make), (spy) => Effect.sync(() => spy.mockRestore()))

/** Starts a host and a guest on one store. Each of the functions `host`, `guest` and `other` runs an effect in a process. */
const startShop = Effect.fnUntraced(function*(url: string) {
  const options = { url, schema: freshSchema() }
  const tenant = Layer.provide(Tenant.layer(["shop"]), PostgresBackend.layer(options))
  const start = <A, E>(layer: Layer.Layer<A, E, Tenant.Tenant>) =>
    Effect.map(Layer.build(Layer.fresh(Layer.provideMerge(layer, tenant))), (context) => Effect.provideContext(context))
  /** The items whose handler has run in an attempt that speculated. */
  const speculated: Array<string> = []
  const actions: Array<string> = []
  const hooks: Hooks = {
    dueMillis: Date.now() + 86_400_000,
    onRun: (item, { hasSpeculated }) => void (hasSpeculated && speculated.push(item)),
    onAction: (item) => actions.push(item)
  }
  const host = yield* start(layerHost(hooks))
  let count = 0
  const addNew = (cart: number) => Effect.suspend(() => host(add(cart, `item ${++count}.`)))
  return {
    host,
    addNew,
    speculated,
    actions,
    dueMillis: hooks.dueMillis,
    guest: yield* start(Cart.layerInline(makeBehaviour(hooks))),
    other: yield* start(Layer.empty),
    /** Calls the host until its next call to `cart` will speculate. */
    warmUp: (cart: number) => until(addNew(cart), () => speculated.includes(`item ${count}.`))
  }
})

const tests = (connect: Effect.Effect<string, never, Scope.Scope>) => {
  const shop = Effect.flatMap(connect, startShop)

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

  for (const first of ["host", "guest"] as const) {
    itFrozen(`the repetition of a call of the ${first} gets the first reply, and has no effect or action`, function*() {
      const { actions, speculated, warmUp, ...processes } = yield* shop
      const { host } = processes
      assert.strictEqual(yield* processes[first](add(0, "item 10")), 1)
      const size = yield* warmUp(0)
      assert.strictEqual(yield* host(add(0, "item 10")), 1)
      assert.include(speculated, "item 10")
      assert.strictEqual(yield* host(add(0, "item 20")), size + 1)
      yield* untilTrue(() => actions.includes("item 20"))
      assert.deepStrictEqual(actions, ["item 10", "item 20"])
      const { items: events } = yield* host(Tenant.transact(Cart.readEvents({ tuid: [0], limit: 1_000 })))
      assert.deepStrictEqual(events.map(({ event }) => event), (yield* host(stateOf(0))).items)
    })
  }

  itFrozen("a series of duplicates runs no handler after the first", function*() {
    const { host, speculated, warmUp } = yield* shop
    yield* Effect.andThen(host(add(0, "repeated")), warmUp(0))
    const replies = yield* Effect.replicateEffect(host(add(0, "repeated")), 3 * MIN_HIT_STREAK)
    assert.deepStrictEqual(
      [new Set(replies), speculated.filter((item) => item === "repeated").length],
      [new Set([1]), 1]
    )
  })

  itFrozen("a call that wrongly assumes the state runs again, with its payload as it was sent", function*() {
    const { guest, host, speculated, warmUp } = yield* shop
    const size = yield* warmUp(0)
    yield* guest(add(0, "by the guest"))
    assert.strictEqual(yield* host(add(0, "by the host")), size + 2)
    assert.include(speculated, "by the host")
    assert.deepStrictEqual((yield* host(stateOf(0))).items.slice(-2), ["by the guest", "by the host"])
  })

  itFrozen("calls that assume the timers keep that of another process, and the order of setting", function*() {
    const { addNew, dueMillis, host, other, speculated, warmUp } = yield* shop
    const client = yield* other(Cart.client({ tuid: [0] }))
    const idsInOrder = Effect.map(client.timers, (timers) => timers.map(({ id }) => id))
    const size = yield* warmUp(0)
    const idAt = (offset: number) => `${(size + offset) % REMINDERS}`
    yield* client.castLater("Remind", "foreign", { id: "foreign", at: new Date(dueMillis) })
    yield* host(add(0, "after the timer"))
    assert.include(speculated, "after the timer")
    assert.deepStrictEqual(yield* idsInOrder, [idAt(-1), idAt(0), "foreign", idAt(1)])
    yield* warmUp(0)
    for (let call = 0; call < REMINDERS; call++) {
      const added = (yield* addNew(0)) - size
      assert.deepStrictEqual(yield* idsInOrder, ["foreign", idAt(added - 2), idAt(added - 1), idAt(added)])
    }
  })

  itFrozen("a follower and a projection in another process get the last event of a series", function*() {
    const { addNew, host, other, warmUp } = yield* shop
    const [followed, projected]: [Array<string>, Array<string>] = [[], []]
    const { events } = yield* other(Cart.client({ tuid: [0] }))
    yield* withoutFallbackTimers
    yield* Effect.forkScoped(other(Stream.runForEach(events(), ({ event }) => Effect.succeed(followed.push(event)))))
    yield* other(Layer.build(
      Cart.layerProjection("all", (batch) => Effect.sync(() => void projected.push(...batch.map(({ event }) => event))))
    ))
    for (let series = 0; series < 3; series++) {
      yield* Effect.andThen(warmUp(0), Effect.replicateEffect(addNew(0), MIN_HIT_STREAK))
      const { items } = yield* host(stateOf(0))
      yield* untilTrue(() => followed.length >= items.length && projected.length >= items.length)
      assert.deepStrictEqual([followed, projected], [items, items])
    }
  })
}

describe("calls with idempotency keys on PostgreSQL", () => {
  tests(Effect.succeed(server.url))

  itFrozen("a key and an event ask for no notification, until another process follows the events", function*() {
    const areListening = yield* trackListeners
    const { addNew, other, warmUp } = yield* startShop(server.url)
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
  tests(Effect.map(startPooler(server), ({ url }) => url))
})
