/** The keys and roles of a process last as long as it can need them, and no longer. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Scope } from "effect"
import { Backend, Tenant, Tuple } from "effect-dgen"
import { readRenewal } from "../../../src/internal/store/processes/backendHeartbeat.ts"
import { isGone } from "../../../src/internal/store/processes/processHeartbeat.ts"
import { Process, Records, ReplyWatch, Roles } from "../../../src/internal/store/processes/processTables.ts"
import { readWorkers, withRole } from "../../../src/internal/store/processes/registry.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { pollingTenants } from "../../../src/internal/store/watches/pollGate.ts"
import { clearing, controlledProcess } from "../../support/commits.ts"
import { bytes, text } from "../../support/driver.ts"
import { backgroundStep, backUp, race } from "../../support/races.ts"

const HOUR = 3_600_000

const startWorker = (type: string) =>
  Effect.flatMap(CurrentTenant, (tenant) => withRole(tenant, ["worker", type], (store) => Tenant.transact(store)))
const workers = (type: string) => backgroundStep((tx) => readWorkers(tx, type))

/** Makes the layer sweep, as it would `hours` from now. */
const sweep = (hours = 0) =>
  Effect.flatMap(CurrentTenant, ({ heartbeat }) =>
    Effect.clockWith((clock) => {
      heartbeat.sweepIfDue(clock.currentTimeMillisUnsafe() + hours * HOUR)
      return Effect.sleep(100)
    }))

/** Gives processes a key, and a record of some age. */
const age = (hours: number | "no record", ...instances: Array<Uint8Array>) =>
  backgroundStep((tx) =>
    Effect.forEach(instances, (instance) => {
      const records = Records.in(tx.prefix, [instance])
      ReplyWatch.in(tx.prefix, [instance]).set(tx, [], Uint8Array.of(1))
      return hours === "no record" ? Effect.void : Effect.map(records.get(tx, []), (record) => {
        const renewedMillis = tx.timeMillis - hours * HOUR
        records.set(tx, [], { hostname: "", pid: 1, startedMillis: 0, ...record, renewedMillis })
      })
    })
  )
const hasKey = (instance: Uint8Array) => backgroundStep((tx) => ReplyWatch.in(tx.prefix, [instance]).has(tx, []))

const otherProcess = Effect.flatMap(
  controlledProcess,
  (process) =>
    Effect.map(process.run(CurrentTenant), ({ heartbeat, instance }) => ({ ...process, heartbeat, instance }))
)

race("sweeps delete the keys of a process only after the longest call timeout, also behind a full page", function*() {
  const waiting = Array.from({ length: 100 }, (_, n) => Uint8Array.of(n))
  const [unknown, crashed] = [Uint8Array.of(200), Uint8Array.of(201)]
  yield* Effect.all([age(24.5, ...waiting), age("no record", unknown), age(26, crashed), sweep(), sweep(1)])
  assert.deepStrictEqual(yield* Effect.forEach([waiting[0]!, unknown, crashed], hasKey), [true, true, false])
  assert.isTrue(yield* backgroundStep((tx) => Records.in(tx.prefix, [unknown]).has(tx, [])), "it could never expire")
})

const PASTS = {
  "its start": startWorker("mail"),
  "a restore from before its start": Effect.flatMap(
    backUp,
    ({ restore }) => Effect.andThen(startWorker("mail"), restore)
  ),
  "a new heartbeat id": Effect.flatMap(
    Effect.andThen(startWorker("mail"), CurrentTenant),
    ({ gate, heartbeat }) => heartbeat.shared.withdraw(Effect.fail(gate.refusal))
  ),
  "the deletion of its keys and roles": Effect.flatMap(
    Effect.andThen(startWorker("mail"), CurrentTenant),
    ({ instance }) =>
      backgroundStep((tx) => Effect.sync(() => [Process.clear(tx, [instance]), Roles.in(tx.prefix, []).clear(tx, [])]))
  )
}

for (const [past, live] of Object.entries(PASTS)) {
  race(`heartbeats alone keep the keys and roles of a worker after ${past}`, function*() {
    const { instance, run } = yield* otherProcess
    yield* Effect.all([run(Effect.asVoid(live)), Effect.sleep("65 seconds"), age(48, instance), sweep()])
    assert.deepStrictEqual([yield* hasKey(instance), (yield* workers("mail")).length], [true, 1])
  })
}

race("a worker counts until it has been silent for an hour", function*() {
  const { instance, run } = yield* otherProcess
  const look = Effect.all([
    Effect.map(workers("mail"), ({ length }) => length),
    backgroundStep((tx) => isGone(tx, instance))
  ])
  yield* run(startWorker("mail"))
  assert.deepStrictEqual(yield* Effect.andThen(age(0.9, instance), look), [1, false])
  assert.deepStrictEqual(yield* Effect.andThen(age(1.1, instance), look), [0, true])
})

race("a role ends with its last component, even if the first renewal fails", function*() {
  const { fail, run } = yield* otherProcess
  const scope = yield* Scope.fork(yield* Effect.scope)
  yield* run(
    Effect.all([startWorker("other"), Scope.provide(startWorker("mail"), scope), Effect.scoped(startWorker("mail"))])
  )
  assert.lengthOf(yield* Effect.delay(workers("mail"), "2 seconds"), 1)
  yield* Effect.andThen(fail("DiskFull", clearing("registry")), Scope.close(scope, Exit.void))
  assert.isEmpty(yield* Effect.delay(workers("mail"), "65 seconds"))
  assert.lengthOf(yield* workers("other"), 1)
})

race("the only role of a process ends with its component, or with its failed start", function*() {
  const start = withRole(yield* CurrentTenant, ["worker", "mail"], (store) => Effect.flip(Tenant.transact(store)))
  for (const run of [Effect.scoped(startWorker("mail")), Effect.flip(start)]) {
    yield* run
    assert.isEmpty(yield* Effect.delay(workers("mail"), "2 seconds"))
  }
})

race("a heartbeat no longer renews the roles that a closed layer has failed to delete", function*() {
  const { fail, heartbeat: { shared }, run, stop } = yield* otherProcess
  const user = { onNewId: () => {} }
  yield* Effect.acquireRelease(
    Effect.map(Effect.context(), (context) => shared.attach(user, context)),
    () => shared.detach(user)
  )
  const { id } = shared
  yield* Effect.all([
    run(startWorker("mail")),
    fail("DiskFull", clearing("registry")),
    stop,
    Effect.sleep("65 seconds")
  ])
  const isRenewed = (heartbeat: string) =>
    Effect.map(backgroundStep((tx) => readRenewal(tx, bytes(heartbeat))), Number.isFinite)
  assert.deepStrictEqual(yield* Effect.forEach([id, shared.id], isRenewed), [false, true])
})

race("a caller renews its record before its first reply, and again after a restore", function*() {
  const { heartbeat, instance, run } = yield* otherProcess
  const { restore } = yield* Effect.andThen(age(48, instance), backUp)
  const call = run(backgroundStep((tx) => Effect.sync(() => heartbeat.renewIfDue(tx))))
  for (const hours of [0, 1]) {
    yield* Effect.andThen(call, sweep(hours))
    assert.isTrue(yield* Effect.tap(hasKey(instance), restore))
  }
})

race("a closing layer keeps its record for a commit marker that is created meanwhile, until its release", function*() {
  const { heartbeat, hold, instance, run, stop } = yield* otherProcess
  const renew = backgroundStep((tx) => Effect.sync(() => heartbeat.renew(tx)))
  const hasKeys = Effect.delay(backgroundStep((tx) => Process.has(tx, [instance])), 100)
  const deletion = yield* Effect.andThen(run(renew), hold(clearing()))
  yield* Effect.andThen(Effect.forkChild(stop), deletion.reached)
  heartbeat.onMarkerAcquired()
  yield* Effect.andThen(renew, deletion.release)
  assert.isTrue(yield* hasKeys)
  heartbeat.onMarkerReleased()
  assert.isFalse(yield* hasKeys)
})

race("a layer keeps its keys when it releases a commit marker", function*() {
  const backend = { ...yield* Backend.Backend, commitCanBeUnknown: true }
  const { instance, run } = yield* Effect.provideService(otherProcess, Backend.Backend, backend)
  assert.isTrue(yield* Effect.andThen(run(age(0, instance)), Effect.delay(hasKey(instance), 100)))
})

race("a layer that is rarely polled names a new heartbeat id without a poll, even if a renewal fails", function*() {
  const { fail, heartbeat: { shared }, run } = yield* otherProcess
  const { backend, gate } = yield* Effect.andThen(run(startWorker("mail")), run(CurrentTenant))
  pollingTenants(backend).count += 1_000_000
  yield* Effect.andThen(fail("DiskFull", "registry"), shared.withdraw(Effect.fail(gate.refusal)))
  const [worker] = yield* Effect.delay(workers("mail"), "65 seconds")
  assert.strictEqual(text(worker!.record!.heartbeat), shared.id)
})

race("a worker is found at the end of a full page of roles, and one without a record is not", function*() {
  const [unknown, known] = [Uint8Array.of(1), Uint8Array.of(2)]
  yield* Effect.andThen(
    age(0, known),
    backgroundStep((tx) =>
      Effect.sync(() => {
        const roles = Roles.in(tx.prefix, [])
        for (let n = 0; n < 9_998; n++) roles.set(tx, [unknown, Tuple.pack(["worker", n])], null)
        for (const instance of [unknown, known]) roles.set(tx, [instance, Tuple.pack(["worker", "mail"])], null)
      })
    )
  )
  assert.deepStrictEqual((yield* workers("mail")).map(({ instance }) => instance), [known])
  // The consistency check would take long for so many rows.
  yield* backgroundStep((tx) => Effect.sync(() => Roles.in(tx.prefix, []).clear(tx, [])))
})
