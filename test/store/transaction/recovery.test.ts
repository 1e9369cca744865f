/** What a tenant layer does after its store may have lost commits, and when its tenant is created or removed. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Metric, Scope } from "effect"
import { Backend, Tenant, Transaction } from "effect-dgen"
import * as Directory from "../../../src/internal/backend/shared/directory.ts"
import type { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import { isClosed } from "../../../src/internal/store/tenant/lifetime.ts"
import { ManifestCache } from "../../../src/internal/store/tenant/manifestCache.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { controlledProcess, overtake } from "../../support/commits.ts"
import { outcome, write } from "../../support/driver.ts"
import { backgroundStep, race } from "../../support/races.ts"
import { untilTrue } from "../../support/until.ts"

const failOver = Backend.Backend.useSync(({ timeline }) => (timeline as StoreTimeline).advance())
const repair = Transaction.add(["repairs"], 1)
const repairs = Tenant.transact(Effect.map(Transaction.get(["repairs"]), (value) => value?.[0] ?? 0))
const addStep = (step: typeof repair) => Effect.flatMap(CurrentTenant, ({ recovery }) => recovery.addStep(step))

race("an idle layer repairs its rows after each failover", function*() {
  let runs = 0
  yield* addStep(Effect.sync(() => void runs++))
  for (const count of [1, 2]) yield* Effect.andThen(failOver, untilTrue(() => runs === count))
})

race("the counter of the store's changes starts at 0, and counts each failover even in an idle layer", function*() {
  const withRegistry = Effect.provideService(Metric.MetricRegistry, new Map())
  const changes = Effect.map(
    withRegistry(Metric.snapshot),
    (metrics) => metrics.flatMap(({ id, state }) => id === "effect_dgen_store_changes_total" ? [state] : [])
  )
  yield* withRegistry(Layer.build(Tenant.layer(["counted"])))
  for (const count of [0, 1, 2]) {
    assert.deepStrictEqual(yield* changes, [{ count, incremental: true }])
    yield* failOver
  }
})

race("a transaction waits for the repairs, also for those after a failover during the recovery", function*() {
  const { holdDurability, run } = yield* controlledProcess
  const held = yield* holdDurability("repairs")
  yield* Effect.all([run(addStep(repair)), failOver, held.reached, failOver, held.release])
  assert.strictEqual(yield* run(repairs), 2)
})

race("a repair that the store has refused is repeated", function*() {
  const { fail, run } = yield* controlledProcess
  yield* Effect.all([run(addStep(repair)), fail("DiskFull", "repairs"), failOver])
  assert.deepStrictEqual([yield* outcome(run(repairs)), yield* run(repairs)], ["DiskFull", 1])
})

race("a repair that can never succeed does not block the layer", function*() {
  yield* Effect.forEach([Effect.die("bug"), Transaction.set(["large"], new Uint8Array(100_001)), repair], addStep)
  assert.strictEqual(yield* Effect.andThen(failOver, repairs), 1)
})

race("a retry does not repair the rows of a component that has stopped", function*() {
  const { hold, run } = yield* controlledProcess
  const [held, scope] = [yield* hold("repairs"), yield* Scope.fork(yield* Effect.scope)]
  yield* run(Scope.provide(addStep(Effect.andThen(Transaction.get(["stopped"]), repair)), scope))
  yield* Effect.all([failOver, held.reached, Scope.close(scope, Exit.void)])
  yield* Effect.andThen(Tenant.transact(Transaction.add(["stopped"], 1)), held.release)
  assert.strictEqual(yield* run(repairs), 0)
})

race("a transaction that waits for a recovery fails when its layer closes", function*() {
  const { run, stop } = yield* controlledProcess
  yield* Effect.andThen(run(addStep(Effect.never)), failOver)
  const waiting = yield* Effect.forkChild(outcome(run(repairs)))
  yield* Effect.delay(stop, 100)
  assert.deepStrictEqual([yield* Fiber.join(waiting), yield* outcome(run(repairs))], ["Closed", "Closed"])
})

race("a failover makes the earlier transactions uncertain, and the manifests unchecked", function*() {
  const { recovery } = yield* CurrentTenant
  const [manifests, definition] = [new ManifestCache(), {}]
  const check = backgroundStep((tx) => {
    manifests.markDone(tx, definition)
    return Effect.succeed({ id: tx.attemptId.slice(0, -2), wasDone: manifests.isDone(tx, definition) })
  })
  const [before, , after, later] = yield* Effect.all([check, failOver, check, check])
  assert.deepStrictEqual([before, later].map(({ id }) => recovery.isUncertain(id)), [true, false])
  assert.deepStrictEqual([before, after, later].map(({ wasDone }) => wasDone), [false, false, true])
})

race("a layer creates its tenant again if the store has lost it, but not if it was removed", function*() {
  const backend = yield* Backend.Backend
  const run = Effect.provideContext(yield* Layer.build(Tenant.layer(["new"])))
  for (const key of [Directory.pathKey(["new"]), Directory.usedKey((yield* run(CurrentTenant)).prefix)]) {
    yield* write(backend, { op: "clear", key })
  }
  const afterFailover = Effect.andThen(
    failOver,
    Effect.all([outcome(run(repairs)), backend.directory.exists!(["new"])])
  )
  assert.deepStrictEqual(yield* afterFailover, ["success", true])
  assert.deepStrictEqual(yield* Effect.andThen(Tenant.remove(["new"]), afterFailover), ["Closed", false])
  assert.isTrue(yield* isClosed(yield* run(CurrentTenant)), "its background loops would retry forever")
})

/** The directory of a controlled process would bypass its control of the commits. */
const directory = Backend.Backend.useSync(({ begin }) => Directory.make(begin))
const open = (...path: Array<string>) => Effect.flatMap(directory, (it) => it.open(path))
const remove = (...path: Array<string>) => Effect.flatMap(directory, (it) => it.remove(path))

race("a tenant does not get the prefix of one that was removed during its creation", function*() {
  const [created, removed] = yield* overtake(open("shop"), Effect.tap(open("shop"), remove("shop")))
  assert.notDeepEqual(created, removed)
})

race("a tenant does not get a prefix that another one has", function*() {
  const taken = yield* open("shop")
  yield* write(yield* Backend.Backend, { op: "clear", key: Directory.pathKey(["shop"]) })
  assert.notDeepEqual(yield* open("shop"), taken)
})

for (const path of [["shop"], ["shop", "us"]]) {
  race(`a removal includes the tenant ${path.join("/")} that is created before it commits`, function*() {
    const [, key] = yield* Effect.andThen(open("shop", "eu"), overtake(remove("shop"), open(...path)))
    assert.strictEqual(yield* outcome(write(yield* Backend.Backend, { op: "set", key, value: key })), "Closed")
  })
}
