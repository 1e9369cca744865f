/** Tests the records of processes, and their activity, when another commit overtakes their upkeep. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Fiber, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { Members } from "../../../src/internal/server/hosting/membership.ts"
import { Records } from "../../../src/internal/store/keys/processTables.ts"
import { emptyValues, readActivity, writeActivity } from "../../../src/internal/store/monitoring/activityRows.ts"
import { readRegistered, sweepRoles } from "../../../src/internal/store/processes/processRecord.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { openLayer } from "../../jobs/support.ts"
import { makeReminders } from "../../server/storage/timers/reminders.ts"
import { controlledProcess, overtake } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"

const jobType = (name: string) => Jobs.make(name, { data: Schema.Null })
const startWorker = (name: string) =>
  Effect.tap(openLayer(jobType(name).layerWorker(() => Effect.void)), Effect.sleep(10))

const listedWorkers = Effect.map(
  backgroundStep((tx) => readRegistered(tx)),
  ({ layers }) => layers.flatMap(({ record, roles }) => record === undefined ? [] : roles.map(([, name]) => name))
)

/** Makes the record of this process two days old, and returns the effect that renews it. */
const fallSilent = Effect.gen(function*() {
  const { processRecord } = yield* CurrentTenant
  const renewedMillis = (yield* Clock.currentTimeMillis) - 48 * 3_600_000
  const record = Records.value.encode({ hostname: "", pid: 1, startedMillis: renewedMillis, renewedMillis })
  yield* backgroundStep((tx) => Effect.sync(() => tx.set(processRecord.key, record)))
  return { renew: backgroundStep((tx) => Effect.sync(() => processRecord.write(tx))) }
})

const sweeps = {
  roles: backgroundStep(sweepRoles),
  keys: Effect.zipWith(
    CurrentTenant,
    Clock.currentTimeMillis,
    ({ processRecord }, now) => processRecord.sweepIfDue(now)
  )
}

race("a silent process that returns while its roles are swept stays listed", function*() {
  yield* startWorker("mail")
  const { renew } = yield* fallSilent
  yield* overtake(sweeps.roles, renew)
  assert.deepStrictEqual(yield* listedWorkers, ["mail"])
})

race("a silent process that returns while its keys are swept keeps them", function*() {
  const { processRecord } = yield* CurrentTenant
  yield* overtake(sweeps.keys, (yield* fallSilent).renew)
  assert.isDefined(yield* backgroundStep((tx) => tx.get(processRecord.key)))
})

race("a worker that starts while the end of another one is recorded stays listed", function*() {
  const process = yield* controlledProcess
  const [, stop] = yield* process.run(Effect.all([startWorker("a"), startWorker("b")]))
  const renewal = yield* process.hold(({ op }) => op === "clearRange")
  yield* Effect.all([stop, renewal.reached, process.run(startWorker("c")), renewal.release])
  assert.includeMembers(yield* listedWorkers, ["a", "c"])
})

race("the maxima of two processes are not added up", function*() {
  yield* Tenant.transact(jobType("mail").add("a", null))
  const record = (maxQueueLength: number) =>
    backgroundStep((tx) => writeActivity(tx, 0, [[["tenant"], { ...emptyValues(), maxQueueLength }]]))
  yield* Effect.andThen(record(1), overtake(record(5), record(7)))
  const [row] = yield* backgroundStep((tx) => readActivity(tx, ["tenant"], 0, 0))
  assert.strictEqual(row![1].maxQueueLength, 7)
})

race("a host whose start was interrupted is not listed when its commit arrives late", function*() {
  const process = yield* controlledProcess
  const members = Members.in((yield* CurrentTenant).prefix, [])
  const join = yield* process.hold(members.prefix)
  const host = yield* Effect.forkChild(process.run(Effect.scoped(Effect.andThen(makeReminders().run, Effect.never))))
  yield* Effect.all([join.reached, Fiber.interrupt(host), join.release])
  assert.isEmpty(yield* backgroundStep((tx) => members.range(tx)))
})
