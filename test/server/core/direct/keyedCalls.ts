/** Tests that calls with idempotency keys lose and repeat nothing, although their host predicts what they read. */
import { assert } from "@effect/vitest"
import { Effect, Layer, type Scope, Stream } from "effect"
import { Tenant } from "effect-dgen"
import { MIN_HIT_STREAK } from "../../../../src/internal/store/transaction/reads/speculation.ts"
import { withoutFallbackTimers } from "../../../support/fallbackTimers.ts"
import { itFrozen } from "../../../support/frozenTime.ts"
import { until, untilTrue } from "../../../support/until.ts"
import type { Store } from "../../support.ts"
import { add, Cart, type Hooks, layerHost, makeBehaviour, REMINDERS, stateOf } from "./carts.ts"

let shopCount = 0

/**
 * Starts a host and a guest in a new tenant. Each of the functions `host`, `guest` and `other` runs an effect in a process,
 * which builds `backend` for itself. `speculates` says whether that store accepts predicted reads.
 */
export const startShop = Effect.fnUntraced(function*(backend: Store, speculates: boolean) {
  const tenant = Layer.provide(Tenant.layer(["shop", String(++shopCount)]), backend)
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
    /** Asserts that the item's handler has run once in an attempt that speculated, if the store allows that. */
    assertSpeculated: (item: string) => assert.lengthOf(speculated.filter((each) => each === item), speculates ? 1 : 0),
    actions,
    dueMillis: hooks.dueMillis,
    guest: yield* start(Cart.layerInline(makeBehaviour(hooks))),
    other: yield* start(Layer.empty),
    /** Calls the host until its next call to `cart` will speculate, or would on another store. */
    warmUp: (cart: number) =>
      until(addNew(cart), (size) => speculates ? speculated.includes(`item ${count}.`) : size > MIN_HIT_STREAK)
  }
})

export type Shop = Effect.Success<ReturnType<typeof startShop>>

export const testKeyedCalls = (shop: Effect.Effect<Shop, unknown, Scope.Scope>): void => {
  for (const first of ["host", "guest"] as const) {
    itFrozen(`the repetition of a call of the ${first} gets the first reply, and has no effect or action`, function*() {
      const { actions, assertSpeculated, warmUp, ...processes } = yield* shop
      const { host } = processes
      assert.strictEqual(yield* processes[first](add(0, "item 10")), 1)
      const size = yield* warmUp(0)
      assert.strictEqual(yield* host(add(0, "item 10")), 1)
      assertSpeculated("item 10")
      assert.strictEqual(yield* host(add(0, "item 20")), size + 1)
      yield* untilTrue(() => actions.includes("item 20"))
      assert.deepStrictEqual(actions, ["item 10", "item 20"])
      const { items: events } = yield* host(Tenant.transact(Cart.readEvents({ tuid: [0], limit: 1_000 })))
      assert.deepStrictEqual(events.map(({ event }) => event), (yield* host(stateOf(0))).items)
    })
  }

  itFrozen("a series of duplicates runs no handler after the first", function*() {
    const { host, assertSpeculated, warmUp } = yield* shop
    yield* Effect.andThen(host(add(0, "repeated")), warmUp(0))
    const replies = yield* Effect.replicateEffect(host(add(0, "repeated")), 3 * MIN_HIT_STREAK)
    assert.deepStrictEqual(new Set(replies), new Set([1]))
    assertSpeculated("repeated")
  })

  itFrozen("a call that wrongly assumes the state runs again, with its payload as it was sent", function*() {
    const { guest, host, assertSpeculated, warmUp } = yield* shop
    const size = yield* warmUp(0)
    yield* guest(add(0, "by the guest"))
    assert.strictEqual(yield* host(add(0, "by the host")), size + 2)
    assertSpeculated("by the host")
    assert.deepStrictEqual((yield* host(stateOf(0))).items.slice(-2), ["by the guest", "by the host"])
  })

  itFrozen("calls that assume the timers keep that of another process, and the order of setting", function*() {
    const { addNew, dueMillis, host, other, assertSpeculated, warmUp } = yield* shop
    const client = yield* other(Cart.client({ tuid: [0] }))
    const idsInOrder = Effect.map(client.timers, (timers) => timers.map(({ id }) => id))
    const size = yield* warmUp(0)
    const idAt = (offset: number) => `${(size + offset) % REMINDERS}`
    yield* client.castLater("Remind", "foreign", { id: "foreign", at: new Date(dueMillis) })
    yield* host(add(0, "after the timer"))
    assertSpeculated("after the timer")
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
