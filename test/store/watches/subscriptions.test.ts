/** A subscriber gets the latest value or an error, whatever happens to its watch, its loads and other subscribers. */
import { assert } from "@effect/vitest"
import { Array, Effect, Fiber, Latch, Stream } from "effect"
import { BackendError, Tuple } from "effect-dgen"
import * as Feed from "../../../src/internal/store/tenant/feed.ts"
import { subscribeToKey } from "../../../src/internal/store/watches/keyWatcher.ts"
import { failWith } from "../../support/commits.ts"
import { outcome } from "../../support/driver.ts"
import { idle } from "../../support/idle.ts"
import { backUp, race } from "../../support/races.ts"
import { atOnce, within } from "../../support/within.ts"
import { makeWatcher } from "./watcher.ts"

type Source = Feed.Source<number | undefined, never>

const load: Source["load"] = (_, bytes) => Effect.succeed({ version: String(bytes?.[0]), value: bytes?.[0] })

/** `subscribe` returns the effect that takes the next value. */
const setUp = (...options: Parameters<typeof makeWatcher>) =>
  Effect.map(makeWatcher(...options), (watcher) => {
    const { key, tenant } = watcher
    const subscribe = (source: Partial<Source> = {}) =>
      Effect.map(
        Stream.toPull(Feed.stream(tenant, { definition: watcher, key, load, ...source })),
        (pull) => Effect.map(Effect.catchTag(pull, "Done", Effect.die), ([value]) => value)
      )
    /** Subscribes, takes the first value, and waits for the watch. */
    const follow = (source?: Partial<Source>) =>
      Effect.tap(subscribe(source), (next) => Effect.andThen(next, Effect.sleep(500)))
    return { ...watcher, follow, subscribe, otherKey: Tuple.pack(["other"], tenant.userPrefix) }
  })

const DELAYS = [
  [200, "work", {}],
  [200, "work", { maxWatches: 2 }],
  [2_000, "work", { maxWatches: 0 }],
  [2_000, "fail", {}],
  [5_000, "are refused", {}],
  [31_000, "are lost", {}],
  [31_000, "are lost, but count as lasting", {}]
] as const

for (const [millis, fault, members] of DELAYS) {
  const watches = "maxWatches" in members ? `are limited to ${members.maxWatches}` : fault
  race(`a subscriber gets each change within ${millis} ms if watches ${watches}`, function*() {
    const { change, follow } = yield* setUp(fault, members)
    yield* Effect.scoped(follow())
    const next = yield* follow()
    for (const value of [1, 2, undefined]) {
      assert.strictEqual(yield* within(millis, Effect.andThen(change(value), next)), value)
      yield* idle
    }
  })
}

race("a polled subscriber keeps getting changes when those of its own and of another key leave", function*() {
  const { change, follow, key, otherKey } = yield* setUp("are lost")
  const next = yield* follow()
  yield* Effect.scoped(Effect.forEach([{ key }, { definition: {} }, { key: otherKey }], follow))
  assert.strictEqual(yield* Effect.andThen(change(1), next), 1)
})

race("a subscriber gets the value of a restored store, although no watch fires", function*() {
  const { change, follow } = yield* setUp("are lost")
  const { restore } = yield* Effect.andThen(change(1), backUp)
  const next = yield* Effect.andThen(change(2), follow())
  assert.strictEqual(yield* atOnce(Effect.andThen(restore, next)), 1)
})

race("a subscriber gets the deletion of a key whose creation its watch has missed", function*() {
  const { change, follow } = yield* setUp("are lost")
  const [, , next] = yield* Effect.all([follow(), change(1), follow()])
  assert.isUndefined(yield* Effect.andThen(change(undefined), next))
})

for (const [size, bytes] of [["small", 1], ["large", 100_000]] as const) {
  race(`a subscriber does not start with a ${size} value whose load began before it subscribed`, function*() {
    const { change, follow, subscribe } = yield* setUp("are lost")
    const mayLoad = Latch.makeUnsafe(true)
    yield* change(1)
    yield* follow({ loadSize: () => bytes, load: (...args) => mayLoad.whenOpen(load(...args)) })
    yield* Effect.all([mayLoad.close, subscribe(), Effect.sleep(10), change(2)])
    const first = yield* Effect.forkChild(yield* subscribe())
    assert.strictEqual(yield* atOnce(Effect.andThen(Effect.delay(mayLoad.open, 10), Fiber.join(first))), 2)
  })

  race(`the load of a ${size} value is repeated after its attempts have failed`, function*() {
    const { change, follow } = yield* setUp()
    let failures = 0
    const next = yield* follow({
      loadSize: () => bytes,
      load: (tx, ...rest) => {
        if (failures-- > 0) tx.fail(new BackendError.Unavailable({ message: "injected" }))
        return load(tx, ...rest)
      }
    })
    failures = 6
    assert.strictEqual(yield* within(10_000, Effect.andThen(change(1), next)), 1)
  })
}

for (const reason of ["InvalidArgument", "TransactionTooOld"] as const) {
  race(`a load that always fails with ${reason} does not affect the others in its batch`, function*() {
    const { change, otherKey, subscribe } = yield* setUp()
    const next = yield* Effect.andThen(change(1), subscribe())
    const failing = yield* subscribe({
      key: otherKey,
      load: (tx, ...rest) => {
        tx.fail(new BackendError[reason]({ message: "injected" }))
        return load(tx, ...rest)
      }
    })
    assert.strictEqual(yield* next, 1)
    if (reason === "InvalidArgument") assert.strictEqual(yield* outcome(failing), reason)
  })
}

race("each of many subscribers gets each version once", function*() {
  const { change, key, tenant } = yield* setUp()
  const [source, counts] = [{ definition: {}, key, load }, Array.replicate(0, 130)]
  yield* Effect.forEach(counts.keys(), (index) => Feed.subscribe(tenant, source, () => counts[index]!++))
  yield* Effect.all([Effect.sleep(100), change(1), Effect.sleep(100)])
  yield* Effect.andThen(Feed.subscribe(tenant, source, () => {}), Effect.sleep(100))
  assert.deepStrictEqual(new Set(counts), new Set([2]))
})

race("a listener is called when its key cannot be watched again, and gets changes once it can", function*() {
  const { change, key, link, tenant } = yield* setUp()
  const changed = yield* subscribeToKey(tenant, key)
  yield* changed
  link.check = failWith("DiskFull")
  yield* atOnce(Effect.andThen(change(1), changed))
  link.check = Effect.void
  yield* Effect.all([changed, Effect.flip(Effect.timeout(changed, 100)), change(2), atOnce(changed)])
})

race("a closed layer has no watches, and leaves no subscriber waiting", function*() {
  const { follow, key, link, stop, subscribe, tenant } = yield* setUp("are lost")
  assert.strictEqual(yield* outcome(yield* Effect.tap(follow(), stop)), "Closed")
  assert.strictEqual(yield* outcome(yield* subscribe()), "Closed")
  yield* Effect.flatten(subscribeToKey(tenant, key))
  assert.isEmpty(link.watches)
})

race("a watch that fires without a change is replaced, and the last subscriber to leave cancels it", function*() {
  const { follow, link } = yield* setUp("are lost, but count as lasting")
  yield* Effect.scoped(Effect.gen(function*() {
    yield* Effect.all([follow(), follow({ definition: {} })])
    const [fired] = link.watches
    link.watches.delete(fired!)
    fired!.fire()
    yield* idle
    assert.strictEqual(link.watches.size, 1)
  }))
  assert.isEmpty(link.watches)
})
