/** Tests `Tenant.makeMap` on each store. `tenantMap.test.ts` has the faults, and the simulation has several processes. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, type Scope } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { storeSuite } from "../../support/storeSuite.ts"
import { untilTrue } from "../../support/until.ts"
import { makeCustomerApp, meter, next } from "./customerApp.ts"

storeSuite((store, backend) => {
  let count = 0
  const test = (
    title: string,
    body: (parent: string) => Effect.gen.Return<void, unknown, Backend.Backend | Scope.Scope>
  ) =>
    it.live(`${store}: ${title}`, () =>
      Effect.gen(() => body(`customers ${count++}`)).pipe(Effect.scoped, Effect.provide([backend, Logger.layer([])])))

  const create = (...path: Array<string>) => Effect.provide(Effect.void, Tenant.layer(path))

  test(
    "a map opens the tenants directly below its path, each with its own build of the whole layer",
    function*(parent) {
      yield* Effect.all([create(parent, "acme"), create(parent, "globex"), create(parent, "region", "nested")])
      const app = makeCustomerApp()
      const customers = yield* Tenant.makeMap([parent], () => app.layer)
      yield* untilTrue(() => app.open.length === 2)
      for (const id of ["acme", "globex"]) {
        yield* Effect.provide(Effect.flatMap(meter, (client) => client.cast("Ring", id)), customers.get(id))
      }
      yield* untilTrue(() => app.reports.length === 2)
      assert.sameMembers(app.reports, ["acme: acme", "globex: globex"])
      assert.strictEqual((yield* Effect.flip(Effect.provide(next, customers.get("region"))))._tag, "TenantNotFound")
    }
  )

  test("only create makes a tenant, and one that is created again starts empty", function*(parent) {
    const { directory } = yield* Backend.Backend
    const app = makeCustomerApp()
    const customers = yield* Tenant.makeMap([parent], () => app.layer)
    const nextOfAcme = Effect.provide(next, customers.get("acme"))
    assert.deepStrictEqual(yield* Effect.flip(nextOfAcme), new Tenant.TenantNotFound({ path: [parent, "acme"] }))
    assert.deepStrictEqual(yield* directory.list!([parent]), [])
    yield* Effect.all([customers.create("acme"), nextOfAcme, customers.create("acme")])
    assert.strictEqual(yield* nextOfAcme, 2)
    assert.deepStrictEqual([yield* customers.remove("acme"), app.open], [true, []])
    assert.strictEqual((yield* Effect.flip(nextOfAcme))._tag, "TenantNotFound")
    assert.isFalse(yield* customers.remove("acme"))
    yield* customers.create("acme")
    assert.strictEqual(yield* nextOfAcme, 1)
  })

  test("a tenant that is removed while it is being opened stays removed", function*(parent) {
    const { directory } = yield* Backend.Backend
    const app = makeCustomerApp()
    const removal = Layer.effectDiscard(Tenant.remove([parent, "acme"]))
    const layers = [Layer.provide(app.layer, removal), Layer.provide(removal, app.layer)]
    for (const layer of layers) {
      yield* create(parent, "acme")
      yield* Effect.scoped(Effect.gen(function*() {
        const customers = yield* Tenant.makeMap([parent], () => layer)
        assert.strictEqual((yield* Effect.flip(Effect.provide(next, customers.get("acme"))))._tag, "TenantNotFound")
      }))
      assert.deepStrictEqual([yield* directory.list!([parent]), app.open], [[], []])
    }
  })
})
