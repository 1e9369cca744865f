/** Tests `effect-dgen/driver` with a third-party driver. Both files use public exports only. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Backend, type BackendError, DgenServer, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { Conformance, Driver } from "effect-dgen/driver"
import { interceptCommits } from "../../support/commits.ts"
import { commit, get, outcome, put, text, withDriver } from "../../support/driver.ts"
import { markerFence, STORE_MARKER } from "../../system/format/formatFences.ts"
import * as ArrayBackend from "./arrayBackend.ts"

const allTests = [...Conformance.tests, ...Conformance.sharedStoreTests]

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const host = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
}))

const openTenant = (store: ArrayBackend.Store) =>
  Layer.fresh(Layer.provide(Tenant.layer(["app"]), ArrayBackend.layer(store)))

describe("a third-party driver", () => {
  for (const { run, title } of allTests) it.live(title, () => run(ArrayBackend.layer(ArrayBackend.makeStore())))

  it.live("a third-party driver carries calls from one process to a host in another", () =>
    Effect.gen(function*() {
      const store = ArrayBackend.makeStore()
      yield* Layer.build(Layer.provide(host, openTenant(store)))
      const calls = Effect.flatMap(
        Counter.client({ tuid: ["a"] }),
        (counter) => Effect.replicateEffect(counter.call("Add"), 3)
      )
      assert.deepStrictEqual(yield* Effect.provide(calls, openTenant(store)), [1, 2, 3])
    }))

  it.live("a third-party driver rejects a tenant of another format version", () =>
    Effect.gen(function*() {
      const store = ArrayBackend.makeStore()
      yield* Effect.provide(Effect.void, openTenant(store))
      // The first row of a tenant holds its format version.
      store.rows = store.rows.with(0, { key: store.rows[0]!.key, value: Tuple.pack([1]) })
      const error = yield* Effect.flip(Effect.provide(Effect.void, openTenant(store)))
      assert.strictEqual(error.reason._tag, "FormatMismatch")
    }))

  it.live("a third-party driver creates no tenant in a fenced store", () =>
    Effect.gen(function*() {
      const store = yield* Backend.Backend
      const { directory } = Driver.make({
        name: "custom",
        begin: store.begin,
        isRemote: false,
        commitCanBeUnknown: false
      })
      yield* markerFence(store, STORE_MARKER).set(-1)
      assert.strictEqual((yield* Effect.flip(directory.open(["app"]))).reason._tag, "FormatMismatch")
      assert.isFalse(yield* store.directory.exists!(["app"]))
    }).pipe(Effect.provide(MemoryBackend.layer)))

  it.live("a removal that began before the fence of its tenant does not commit", () =>
    Effect.gen(function*() {
      const store = yield* Backend.Backend
      let beforeCommit = Effect.void
      const { begin } = interceptCommits(store, (_, commit) => Effect.andThen(beforeCommit, commit))
      const { directory } = Driver.make({ name: "custom", begin, isRemote: false, commitCanBeUnknown: false })
      beforeCommit = markerFence(store, yield* directory.open(["app"])).set(-1)
      assert.strictEqual((yield* Effect.flip(directory.remove(["app"]))).reason._tag, "FormatMismatch")
    }).pipe(Effect.provide(MemoryBackend.layer)))

  it.live("two processes that create a tenant at the same time get the same keys", () =>
    Effect.gen(function*() {
      const rivals: Array<Effect.Effect<unknown, BackendError.BackendError>> = []
      const { begin } = interceptCommits(
        yield* Backend.Backend,
        (_, commit) => Effect.andThen(rivals.pop() ?? Effect.void, commit)
      )
      const { directory } = Driver.make({ name: "custom", begin, isRemote: false, commitCanBeUnknown: false })
      let first: Uint8Array | undefined
      // A removal changes the prefixes that new tenants get.
      rivals.push(
        Effect.map(
          Effect.andThen(Effect.all([directory.open(["other"]), directory.remove(["other"])]), directory.open(["app"])),
          (prefix) => first = prefix
        )
      )
      assert.deepStrictEqual(yield* directory.open(["app"]), first)
    }).pipe(Effect.provide(MemoryBackend.layer)))

  it.live("a write that began before the removal of its tenant does not commit", () =>
    Effect.gen(function*() {
      const backend = yield* Backend.Backend
      const key = `${text(yield* backend.directory.open(["app"]))}key`
      const late = withDriver(
        backend,
        (driver) => Effect.all([get(driver, key), backend.directory.remove(["app"]), commit(driver, [put(key, "")])])
      )
      assert.notStrictEqual(yield* outcome(late), "success")
    }).pipe(Effect.provide(ArrayBackend.layer(ArrayBackend.makeStore()))))
})
