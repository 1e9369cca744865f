/** Counts the store operations of replicas with many idle tenants, and tests their failover (rules G6, H12). */
import { assert, describe, inject } from "@effect/vitest"
import { Array, Clock, Context, Effect, Exit, Layer, Schema, Scope } from "effect"
import { Admin, Backend, BackendError, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { Membership } from "../../../src/internal/server/hosting/membership.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { createsCommitMarker } from "../../support/commits.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { byTier } from "../../support/tier.ts"
import { withVirtualTime } from "../../support/virtualTime.ts"
import { makeTests, until } from "../support.ts"

class Meter extends DgenServer.Service<Meter>()("Meter", {
  hosted: true,
  state: Schema.Int,
  events: Schema.Int,
  indexes: { count: DgenServer.index((count: number) => [[count]]) },
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const behaviour = Meter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
})

const Checkout = Workflow.make("Checkout", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

/** The long timeout keeps the number of heartbeats in a simulated hour small. */
const everything = Layer.mergeAll(
  Meter.layerHost(behaviour, { heartbeatTimeout: "5 minutes" }),
  Meter.layerProjection("search", () => Effect.void),
  Jobs.make("mail", { data: Schema.Null }).layerWorker(() => Effect.void),
  Layer.provide(Checkout.toLayer(() => Effect.void), DgenWorkflow.layer())
)

const refusal = new BackendError.BackendError({ reason: new BackendError.ReadOnly({ message: "injected by a test" }) })

/** Starts a backend layer of its own on the test's store, with one tenant layer for each of `count` tenants. */
const startReplica = Effect.fnUntraced(function*<E>(count: number, layer: Layer.Layer<never, E, Tenant.Tenant>) {
  const [store, { path }, parent] = [yield* Backend.Backend, yield* Tenant.Tenant, yield* Scope.Scope]
  const link = { commits: 0, readers: 0, isRefusing: false }
  const begin = Effect.map(store.begin, (driver): Backend.DriverTransaction => {
    let hasRead = false
    const read = <A>(result: A) => (link.readers += hasRead ? 0 : 1, hasRead = true, result)
    return {
      readVersion: driver.readVersion,
      get: (key) => read(driver.get(key)),
      getRange: (...args) => read(driver.getRange(...args)),
      commit: (request, onPreCommit) => {
        if (request.mutations.length > 0 && link.isRefusing) return Effect.fail(refusal)
        if (request.mutations.length > 0 && !createsCommitMarker(request)) link.commits++
        return driver.commit(request, onPreCommit)
      },
      close: () => driver.close()
    }
  })
  const backend = Layer.succeed(Backend.Backend, { ...store, begin })
  const tenants = yield* Effect.forEach(
    Array.range(1, count),
    Effect.fnUntraced(function*(n) {
      const scope = yield* Scope.fork(parent)
      const all = Layer.provideMerge(layer, Layer.provide(Tenant.layer([...path, `${n}`]), backend))
      const context = yield* Layer.buildWithScope(Layer.fresh(all), scope)
      const membership = Membership.of(Context.get(context, CurrentTenant))
      return {
        context,
        close: Scope.close(scope, Exit.void),
        hosts: () => membership.liveHosts("Meter").hostIds.length
      }
    })
  )
  return { link, tenants }
})

const untilHosts = (tenants: ReadonlyArray<{ readonly hosts: () => number }>, count: number) =>
  until(Effect.sync(() => tenants.map(({ hosts }) => hosts())), (counts) => counts.every((hosts) => hosts === count))

const add = (id: number) => Effect.flatMap(Meter.client({ tuid: [id] }), (client) => client.call("Add"))

storeSuite((store, backend) => {
  // A real cluster runs on the live clock.
  if (inject("store") === "foundationdb") return describe.skip(`${store}: idle tenants need virtual time`, () => {})
  const test = makeTests(backend, "idleTenants", (test) => withVirtualTime(test, "90 minutes"))
  const count = byTier({ quick: 2, full: 4 })

  describe(`${store}: idle tenants`, () => {
    test(
      "two idle replicas commit only their two heartbeats and poll no tenant, whatever their tenants run",
      Effect.gen(function*() {
        const replicas = yield* Effect.replicateEffect(startReplica(count, everything), 2)
        for (const { context } of replicas[0]!.tenants) {
          yield* Effect.provide(Effect.forEach(Array.range(1, 12), add), context)
        }
        yield* Effect.sleep("40 minutes")
        for (const { link } of replicas) link.commits = link.readers = 0
        yield* Effect.sleep("40 minutes")
        const { directoryVersion } = yield* Backend.Backend
        for (const { link, tenants } of replicas) {
          assert.isAtMost(link.commits, 41)
          // A heartbeat can read those of its peers. Without `directoryVersion`, the tenants are polled.
          if (directoryVersion !== undefined) assert.isAtMost(link.readers, 45)
          const { items } = yield* Effect.provide(Admin.processes.list(), tenants[0]!.context)
          assert.deepStrictEqual(items.map(({ isAlive }) => isAlive), [true, true])
        }
      })
    )

    test(
      "a replica that has no peers writes once a minute, however many tenants it has",
      Effect.gen(function*() {
        const { link } = yield* startReplica(count, Meter.layerHost(behaviour))
        yield* Effect.sleep("30 seconds")
        link.commits = 0
        yield* Effect.sleep("5 minutes")
        assert.isAtMost(link.commits, 5)
      })
    )

    test(
      "every tenant of a failed replica is taken over within the timeout and two heartbeats",
      Effect.gen(function*() {
        const [survivor, failed] = yield* Effect.replicateEffect(startReplica(count, Meter.layerHost(behaviour)), 2)
        yield* untilHosts(survivor!.tenants, 2)
        yield* Effect.sleep("3 seconds")
        failed!.link.isRefusing = true
        const startMillis = yield* Clock.currentTimeMillis
        yield* untilHosts(survivor!.tenants, 1)
        assert.isAtMost((yield* Clock.currentTimeMillis) - startMillis, 2_900)
        failed!.link.isRefusing = false
        yield* untilHosts([...survivor!.tenants, ...failed!.tenants], 2)
      })
    )

    test(
      "a tenant layer that fails to leave strands no shard, although its replica keeps running",
      Effect.gen(function*() {
        const [other, leaver] = yield* Effect.replicateEffect(startReplica(2, Meter.layerHost(behaviour)), 2)
        yield* untilHosts(other!.tenants, 2)
        leaver!.link.isRefusing = true
        yield* leaver!.tenants[0]!.close
        leaver!.link.isRefusing = false
        yield* untilHosts(other!.tenants.slice(0, 1), 1)
        yield* untilHosts(other!.tenants.slice(1), 2)
        const processes = Effect.map(
          Admin.processes.list(),
          ({ items }) => items.filter(({ isAlive }) => isAlive).length
        )
        yield* until(Effect.provide(processes, other!.tenants[0]!.context), (alive) => alive === 1)
      })
    )
  })
})
