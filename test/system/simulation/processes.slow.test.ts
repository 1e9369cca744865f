/** Tests the process registry with simulated processes that are killed and frozen, and the keys that a layer leaves. */
import { assert, it } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Logger, Schema, Scope, Stream } from "effect"
import { Admin, Backend, DgenServer, Jobs, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { TestClock } from "effect/testing"
import { processesPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { rowsUnder } from "../../server/support.ts"
import { commitWith, interceptCommits, setting } from "../../support/commits.ts"
import { withDriver } from "../../support/driver.ts"

class Till extends DgenServer.Service<Till>()("Till", {
  hosted: true,
  state: Schema.Int,
  messages: { Pay: DgenServer.cast({ locks: true }) }
}) {}

const behaviour = Till.behaviour({ init: Effect.succeed(0), handlers: { Pay: (_, count) => DgenServer.lock(count) } })

const host = (options: DgenServer.HostOptions = {}) =>
  Till.layerHost(behaviour, { lockTimeout: "1 day", ...options }).pipe(
    Layer.provide(Till.layerLocked({ Pay: () => Effect.never }))
  )

const worker = Jobs.make("mail", { data: Schema.Null }).layerWorker(() => Effect.void)

const tenant = Tenant.layer(["processes"])

const launch = <E>(world: World, name: string, layer: Layer.Layer<never, E, Tenant.Tenant>) =>
  Effect.tap(world.spawn(name, Layer.launch(Layer.provide(layer, tenant))), Effect.sleep("1 second"))

const simulate = (
  title: string,
  test: (world: World) => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) => it.effect(title, () => run({ seed: 1 }, (world) => test(world).pipe(Effect.provide([tenant, Logger.layer([])]))))

const liveness = Effect.map(Admin.processes.list(), ({ items }) => items.map(({ isAlive }) => isAlive).toSorted())

const till = Tenant.transact(Admin.servers.get("Till", ["a"]))

const pay = Effect.flatMap(Till.client({ tuid: ["a"] }), (client) => client.cast("Pay"))

simulate(
  "a killed worker shows as not alive and is removed after an hour, and an idle one stays alive",
  (world) =>
    Effect.gen(function*() {
      yield* launch(world, "idle", worker)
      yield* (yield* launch(world, "killed", worker)).kill
      assert.deepStrictEqual(yield* liveness, [true, true])
      assert.deepStrictEqual(yield* Effect.delay(liveness, "150 seconds"), [false, true])
      assert.deepStrictEqual(yield* Effect.delay(liveness, "70 minutes"), [true])
    })
)

class Feed extends DgenServer.Service<Feed>()("Feed", {
  hosted: true,
  state: Schema.Null,
  events: Schema.Int,
  messages: { Note: DgenServer.cast() }
}) {}

const projection = Effect.map(
  Tenant.transact(Admin.projections.get("Feed", "p")),
  ({ isActive, status }) => [status, isActive]
)

simulate(
  "a killed process shows as late, and its projection as not running until another starts",
  (world) =>
    Effect.gen(function*() {
      const lateness = Effect.map(Admin.processes.list(), ({ items }) => items.map(({ isLate }) => isLate))
      const process = yield* launch(world, "runner", Feed.layerProjection("p", () => Effect.void))
      for (let seconds = 0; seconds < 200; seconds += 5) {
        assert.deepStrictEqual(yield* Effect.delay(lateness, "5 seconds"), [undefined])
      }
      assert.deepStrictEqual(yield* projection, ["running", true])
      yield* process.kill
      assert.deepStrictEqual(yield* Effect.delay(lateness, "80 seconds"), [true])
      assert.deepStrictEqual(yield* projection, ["process late", true])
      assert.deepStrictEqual(yield* Effect.delay(projection, "75 seconds"), ["not running", false])
      assert.isFalse((yield* Admin.processes.list()).items[0]!.projections[0]!.isActive)
      // An idle projection's lease stays with the dead process.
      yield* launch(world, "successor", Feed.layerProjection("p", () => Effect.void))
      assert.deepStrictEqual(yield* Effect.delay(projection, "1 minute"), ["standby", false])
      yield* Tenant.transact(Feed.emitTx(1, { tuid: ["a"] }))
      assert.deepStrictEqual(yield* Effect.delay(projection, "10 seconds"), ["running", true])
    })
)

simulate("a projection whose handler hangs shows as behind", (world) =>
  Effect.gen(function*() {
    yield* launch(world, "runner", Feed.layerProjection("p", () => Effect.never))
    yield* Tenant.transact(Feed.emitTx(1, { tuid: ["a"] }))
    assert.deepStrictEqual(yield* Effect.delay(projection, "11 seconds"), ["behind", true])
  }))

simulate(
  "a job type with work shows that it has no worker, once that has died or the work is overdue",
  (world) =>
    Effect.gen(function*() {
      const lacks = Effect.map(
        Tenant.transact(Admin.jobs.types()),
        ({ items }) => items.map(({ hasNoWorker }) => hasNoWorker)
      )
      const add = (type: string) => Tenant.transact(Jobs.make(type, { data: Schema.Null }).add("a", null))
      yield* (yield* launch(world, "killed", worker)).kill
      yield* Effect.sleep("150 seconds")
      yield* Effect.andThen(add("mail"), add("report"))
      assert.deepStrictEqual(yield* Effect.delay(lacks, "1 second"), [true, undefined])
      assert.deepStrictEqual(yield* Effect.delay(lacks, "1 minute"), [true, true])
    })
)

simulate(
  "a host shows as not alive once its peers take over, and as alive when it resumes",
  (world) =>
    Effect.gen(function*() {
      yield* launch(world, "one", host({ heartbeatTimeout: "2 seconds" }))
      yield* (yield* launch(world, "two", host({ heartbeatTimeout: "2 seconds" }))).freeze(10_000)
      assert.deepStrictEqual(yield* Effect.delay(liveness, "5 seconds"), [false, true])
      assert.deepStrictEqual(yield* Effect.delay(liveness, "10 seconds"), [true, true])
    })
)

simulate("the lock of a killed process is abandoned, and names that process", (world) =>
  Effect.gen(function*() {
    const process = yield* launch(world, "host", host())
    yield* Effect.andThen(pay, Effect.delay(process.kill, "1 second"))
    const { lock, stuck } = yield* Effect.delay(till, "150 seconds")
    assert.deepStrictEqual(stuck, ["abandonedLock", "longLock", "noHost"])
    assert.isFalse(lock!.process!.isAlive)
    assert.strictEqual((yield* Admin.processes.list()).items[0]!.locks.length, 1)
    assert.deepStrictEqual(
      (yield* Tenant.transact(Admin.tenants.stats())).definitions.filter(({ hosts }) => hosts > 0),
      []
    )
  }))

simulate("an expired lock that no process breaks is abandoned", (world) =>
  Effect.gen(function*() {
    const process = yield* launch(world, "host", host({ lockTimeout: "5 seconds" }))
    yield* Effect.andThen(pay, Effect.delay(process.kill, "1 second"))
    assert.deepStrictEqual((yield* till).stuck, [])
    assert.deepStrictEqual((yield* Effect.delay(till, "6 seconds")).stuck, ["abandonedLock"])
  }))

simulate(
  "a process is listed again after a restore to a backup from before its start",
  (world) =>
    Effect.gen(function*() {
      const restore = yield* world.backup
      yield* launch(world, "worker", worker)
      yield* restore
      assert.deepStrictEqual(yield* Effect.delay(liveness, "61 seconds"), [true])
    })
)

simulate(
  "a commit that reaches the store after its layer has closed leaves no marker without a heartbeat",
  () =>
    Effect.gen(function*() {
      const backend = yield* Backend.Backend
      const [held, released] = [Deferred.makeUnsafe<void>(), Deferred.makeUnsafe<void>()]
      const isLate = commitWith(setting("late"))
      const { begin } = interceptCommits(backend, (request, commit, onPreCommit) =>
        isLate(request)
          ? Effect.andThen(
            Effect.andThen(Deferred.succeed(held, undefined), Deferred.await(released)),
            // The store takes the snapshot of a transaction without reads when its commit arrives.
            withDriver(backend, (late) => late.commit(request, onPreCommit))
          )
          : commit)
      const scope = yield* Scope.make()
      const layer = yield* Layer.buildWithScope(Layer.fresh(tenant), scope).pipe(
        Effect.provideService(Backend.Backend, { ...backend, begin, commitCanBeUnknown: true })
      )
      const write = yield* Effect.forkChild(
        Effect.provide(Tenant.transact(Transaction.set(["late"], new Uint8Array(1))), layer)
      )
      yield* Effect.andThen(Deferred.await(held), Scope.close(scope, Exit.void))
      yield* Effect.andThen(Deferred.succeed(released, undefined), Fiber.await(write))
      yield* Effect.sleep("1 second")
      assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
      assert.deepStrictEqual(yield* rowsUnder(processesPrefix((yield* CurrentTenant).prefix)), [])
    })
)

it.effect("an idle worker is alive after a year on a TestClock", () =>
  Effect.gen(function*() {
    yield* TestClock.adjust("365 days")
    assert.deepStrictEqual(yield* liveness, [true])
  }).pipe(Effect.provide(worker.pipe(Layer.provideMerge(tenant), Layer.provide(MemoryBackend.layer)))))
