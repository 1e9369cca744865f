/** The keys and roles of a process last as long as it can need them, and no longer. */
import { assert } from "@effect/vitest"
import { Duration, Effect, Exit, Scope } from "effect"
import { Backend, Tenant, Tuple } from "effect-dgen"
import { Process, Records, ReplyWatch, Roles } from "../../../src/internal/store/keys/processTables.ts"
import { readRenewal } from "../../../src/internal/store/processes/backendHeartbeat.ts"
import { isGone } from "../../../src/internal/store/processes/processRecord.ts"
import { readWorkers, withRole } from "../../../src/internal/store/roles/registry.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { pollingTenants } from "../../../src/internal/store/watches/pollGate.ts"
import { clearing, controlledProcess, interceptCommits } from "../../support/commits.ts"
import { bytes, text } from "../../support/driver.ts"
import { backgroundStep, backUp, race } from "../../support/races.ts"

const HOUR = 3_600_000

const startWorker = (type: string) =>
  Effect.flatMap(CurrentTenant, (tenant) => withRole(tenant, ["worker", type], (store) => Tenant.transact(store)))
const workers = (type: string) => backgroundStep((tx) => readWorkers(tx, type))

/** Makes the layer sweep, as it would `hours` from now. */
const sweep = (hours = 0) =>
  Effect.flatMap(CurrentTenant, ({ processRecord }) =>
    Effect.clockWith((clock) => {
      processRecord.sweepIfDue(clock.currentTimeMillisUnsafe() + hours * HOUR)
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
    Effect.map(process.run(CurrentTenant), ({ processRecord, instance }) => ({ ...process, processRecord, instance }))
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
    ({ gate, processRecord }) => processRecord.heartbeat.withdraw(Effect.fail(gate.refusal))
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
  const { fail, processRecord: { heartbeat }, run, stop } = yield* otherProcess
  const user = { onNewId: () => {} }
  yield* Effect.acquireRelease(
    Effect.map(Effect.context(), (context) => heartbeat.attach(user, context)),
    () => heartbeat.detach(user)
  )
  const { id } = heartbeat
  yield* Effect.all([
    run(startWorker("mail")),
    fail("DiskFull", clearing("registry")),
    stop,
    Effect.sleep("65 seconds")
  ])
  const isRenewed = (heartbeatId: string) =>
    Effect.map(backgroundStep((tx) => readRenewal(tx, bytes(heartbeatId))), Number.isFinite)
  assert.deepStrictEqual(yield* Effect.forEach([id, heartbeat.id], isRenewed), [false, true])
})

race("a caller renews its record before its first reply, and again after a restore", function*() {
  const { processRecord, instance, run } = yield* otherProcess
  const { restore } = yield* Effect.andThen(age(48, instance), backUp)
  const call = run(backgroundStep((tx) => Effect.sync(() => processRecord.renewIfDue(tx))))
  for (const hours of [0, 1]) {
    yield* Effect.andThen(call, sweep(hours))
    assert.isTrue(yield* Effect.tap(hasKey(instance), restore))
  }
})

race("a closing layer keeps its record for a commit marker that is created meanwhile, until its release", function*() {
  const { processRecord, hold, instance, run, stop } = yield* otherProcess
  const renew = backgroundStep((tx) => Effect.sync(() => processRecord.renew(tx)))
  const hasKeys = Effect.delay(backgroundStep((tx) => Process.has(tx, [instance])), 100)
  const deletion = yield* Effect.andThen(run(renew), hold(clearing()))
  yield* Effect.andThen(Effect.forkChild(stop), deletion.reached)
  processRecord.onCommitMarkerAcquired()
  yield* Effect.andThen(renew, deletion.release)
  assert.isTrue(yield* hasKeys)
  processRecord.onCommitMarkerReleased()
  assert.isFalse(yield* hasKeys)
})

race("a layer keeps its keys when it releases a commit marker", function*() {
  const backend = { ...yield* Backend.Backend, commitCanBeUnknown: true }
  const { instance, run } = yield* Effect.provideService(otherProcess, Backend.Backend, backend)
  assert.isTrue(yield* Effect.andThen(run(age(0, instance)), Effect.delay(hasKey(instance), 100)))
})

race("a layer that is rarely polled names a new heartbeat id without a poll, even if a renewal fails", function*() {
  const { fail, processRecord: { heartbeat }, run } = yield* otherProcess
  const { backend, gate } = yield* Effect.andThen(run(startWorker("mail")), run(CurrentTenant))
  pollingTenants(backend).count += 1_000_000
  yield* Effect.andThen(fail("DiskFull", "registry"), heartbeat.withdraw(Effect.fail(gate.refusal)))
  const [worker] = yield* Effect.delay(workers("mail"), "65 seconds")
  assert.strictEqual(text(worker!.record!.heartbeat), heartbeat.id)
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

race("workers are found in and behind a process whose roles fill a page", function*() {
  const [large, small] = [Uint8Array.of(1), Uint8Array.of(2)]
  yield* age(0, large, small)
  const found = yield* backgroundStep((tx) => {
    const roles = Roles.in(tx.prefix, [])
    for (let n = 0; n < 10_000; n++) roles.set(tx, [large, Tuple.pack(["worker", n])], null)
    for (const instance of [large, small]) roles.set(tx, [instance, Tuple.pack(["worker", "mail"])], null)
    // The failure saves the time to commit and to check so many rows.
    return Effect.flip(readWorkers(tx, "mail"))
  }).pipe(Effect.flip)
  assert.deepStrictEqual(Array.isArray(found) && found.map(({ instance }) => instance), [large, small])
})

race("a worker is listed for its own first transaction after a restore from before its start", function*() {
  yield* PASTS["a restore from before its start"]
  assert.lengthOf(yield* workers("mail"), 1)
})

race("a renewal stores a role that its start has not stored", function*() {
  yield* Effect.andThen(startWorker("other"), withRole(yield* CurrentTenant, ["worker", "mail"], () => Effect.void))
  assert.lengthOf(yield* Effect.delay(workers("mail"), "65 seconds"), 1)
})

race("a renewal ends the role of a started server that has stopped", function*() {
  const start = withRole(yield* CurrentTenant, ["started", "Cart"], (store) => Tenant.transact(store))
  yield* Effect.andThen(startWorker("mail"), Effect.scoped(start))
  assert.deepStrictEqual((yield* Effect.delay(workers("mail"), "65 seconds"))[0]!.roles, [["worker", "mail"]])
})

race("an idle worker deletes the keys and roles of a crashed process", function*() {
  // This id is the last of the registry.
  const crashed = new Uint8Array(20).fill(0xff)
  const roles = Roles.in((yield* CurrentTenant).prefix, [])
  yield* Effect.andThen(startWorker("mail"), age(26, crashed))
  yield* backgroundStep((tx) => Effect.sync(() => roles.set(tx, [crashed, Tuple.pack(["worker", "mail"])], null)))
  yield* Effect.sleep("65 seconds")
  assert.isFalse(yield* hasKey(crashed))
  assert.isFalse(yield* backgroundStep((tx) => roles.has(tx, [crashed])))
})

race("sweeps continue after a clock was set back, and beside an id that is too long for a record", function*() {
  const [crashed, { prefix }] = [Uint8Array.of(2), yield* CurrentTenant]
  const maxKeyBytes = Backend.KEY_LIMIT_BYTES - Backend.KEY_PREFIX_ALLOWANCE_BYTES + prefix.length
  const idBytes = maxKeyBytes - Process.prefix(prefix, [new Uint8Array(0)]).length
  const damaged = Process.prefix(prefix, [new Uint8Array(idBytes).fill(1)])
  yield* backgroundStep((tx) => Effect.sync(() => tx.set(damaged, Uint8Array.of(1))))
  yield* Effect.all([sweep(1_000), age(26, crashed), sweep()])
  assert.isFalse(yield* hasKey(crashed))
  yield* backgroundStep((tx) => Effect.sync(() => tx.clear(damaged)))
})

race("a closed layer keeps the keys of a commit in flight when another commit ends, but lets them expire", function*() {
  const { processRecord, instance, run, stop } = yield* otherProcess
  yield* run(startWorker("mail"))
  processRecord.onCommitMarkerAcquired()
  processRecord.onCommitMarkerAcquired()
  yield* Effect.andThen(stop, age("no record", instance))
  processRecord.onCommitMarkerReleased()
  assert.isTrue(yield* Effect.delay(hasKey(instance), 100))
  assert.notProperty(yield* backgroundStep((tx) => Records.in(tx.prefix, [instance]).get(tx, [])), "heartbeat")
})

race("a renewal that arrives after its layer has closed restores no role", function*() {
  const { hold, run, stop } = yield* otherProcess
  yield* run(Effect.andThen(startWorker("mail"), Effect.scoped(startWorker("other"))))
  const renewal = yield* hold(clearing("registry"))
  yield* Effect.all([renewal.reached, stop, renewal.release])
  assert.isEmpty(yield* workers("mail"))
})

for (const hasRole of [true, false]) {
  race(`a layer ${hasRole ? "with" : "without"} a role closes although its deletion gets no answer`, function*() {
    const { processRecord, hold, run, stop } = yield* otherProcess
    if (hasRole) yield* run(startWorker("mail"))
    else yield* run(backgroundStep((tx) => Effect.sync(() => processRecord.renew(tx))))
    const { id } = processRecord.heartbeat
    const deletion = yield* hold(clearing())
    const closing = yield* Effect.forkDetach(stop)
    yield* Effect.andThen(deletion.reached, Effect.sleep("10 seconds"))
    assert.isDefined(closing.pollUnsafe())
    if (hasRole) assert.notStrictEqual(processRecord.heartbeat.id, id, "the heartbeat would keep the role alive")
  })
}

race("a layer closes although its sweep gets no answer, and does not try that sweep again", function*() {
  const [crashed, { processRecord, hold, run, stop }] = [bytes("crashed"), yield* otherProcess]
  const deletion = yield* Effect.andThen(age(26, crashed), hold(clearing(crashed)))
  yield* Effect.andThen(run(backgroundStep((tx) => Effect.sync(() => processRecord.renew(tx)))), deletion.reached)
  const [elapsed] = yield* Effect.timed(stop)
  assert.isBelow(Duration.toMillis(elapsed), 2_000)
  // The new record makes the sweep conflict.
  yield* Effect.andThen(age(27, crashed), deletion.release)
  assert.isTrue(yield* Effect.delay(hasKey(crashed), "1 second"))
})

race("a damaged role keeps no worker from starting or from being found", function*() {
  const damaged = Tuple.pack(["no id", "worker"], Roles.in((yield* CurrentTenant).prefix, []).prefix)
  yield* Effect.andThen(backgroundStep((tx) => Effect.sync(() => tx.set(damaged, bytes("")))), startWorker("mail"))
  assert.lengthOf(yield* workers("mail"), 1)
  yield* backgroundStep((tx) => Effect.sync(() => tx.clear(damaged)))
})

race("a layer whose roles have ended and whose keys are gone commits no further deletion", function*() {
  let commits = 0
  const backend = interceptCommits(yield* Backend.Backend, ({ mutations }, commit) => {
    if (mutations.some(({ op }) => op === "clearRange")) commits++
    return commit
  })
  const { instance, run, stop } = yield* Effect.provideService(otherProcess, Backend.Backend, backend)
  yield* run(Effect.scoped(startWorker("mail")))
  yield* backgroundStep((tx) =>
    Effect.sync(() => [Process.clear(tx, [instance]), Roles.in(tx.prefix, []).clear(tx, [])])
  )
  yield* Effect.delay(stop, "2 seconds")
  assert.strictEqual(commits, 0)
})
