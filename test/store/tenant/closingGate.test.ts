/** Work that is about to start when the clock goes wrong or a pause begins. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer } from "effect"
import { Admin, Backend, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { Pause } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { startSweeper } from "../../../src/internal/store/tenant/sweeper.ts"
import { setPaused } from "../../../src/internal/store/tenant/workGate.ts"
import { controlledProcess, interceptCommits, overtake } from "../../support/commits.ts"
import { outcome, text } from "../../support/driver.ts"
import { idle } from "../../support/idle.ts"
import { isPauseWatch } from "../../support/pauseWatch.ts"
import { backgroundStep, race } from "../../support/races.ts"
import { until } from "../../support/until.ts"
import { atOnce } from "../../support/within.ts"

const { transact } = Tenant
const [pause, resume] = [transact(Admin.tenants.pause()), transact(Admin.tenants.resume())]

// Only the system's clock is checked, so this test runs in real time.
it.live("no work starts while the clock is wrong, and stored times are those of the store", () =>
  Effect.gen(function*() {
    const listeners = new Set<() => void>()
    const listen = (listener: () => void) => {
      listeners.add(listener)
      return () => listeners.delete(listener)
    }
    const clockCheck = { problem: undefined, offsetMillis: 0, confirm: () => undefined, listen }
    const setOffset = (offsetMillis: number) => {
      Object.assign(clockCheck, { offsetMillis, problem: offsetMillis === 0 ? undefined : "the clock is ahead" })
      for (const listener of listeners) listener()
    }
    const backend = { ...yield* Backend.Backend, clockCheck }
    const { run } = yield* Effect.provideService(controlledProcess, Backend.Backend, backend)
    const { gate } = yield* run(CurrentTenant)
    const before = yield* gate.whenOpen(transact(Transaction.currentTimeMillis))

    setOffset(86_400_000)
    assert.isFalse(yield* run(backgroundStep((tx) => gate.isOpenIn(tx))))
    assert.isBelow(yield* run(transact(Transaction.currentTimeMillis)), before)
    assert.include((yield* Effect.flip(run(Tenant.runUntilIdle()))).message, "the clock is ahead")
    assert.strictEqual(yield* outcome(run(Tenant.ping)), "Unavailable")
    const work = yield* Effect.forkChild(gate.whenOpen(Effect.void), { startImmediately: true })
    assert.isUndefined(work.pollUnsafe())
    setOffset(0)
    yield* Fiber.join(work)
  }).pipe(Effect.scoped, Effect.provide(Layer.provideMerge(Tenant.layer(["clock"]), MemoryBackend.layer))))

race("a read from before this process's pause does not open the gate", function*() {
  const slow = interceptCommits(
    yield* Backend.Backend,
    ({ watches }, commit) => watches.some(isPauseWatch) ? Effect.tap(commit, Effect.sleep(100)) : commit,
    { includesReadOnly: true }
  )
  const { run } = yield* Effect.provideService(controlledProcess, Backend.Backend, slow)
  const { gate } = yield* run(CurrentTenant)
  const work = yield* Effect.forkChild(gate.whenOpen(Effect.void))
  yield* Effect.all([Effect.sleep(50), run(pause), Effect.sleep(500)])
  assert.isUndefined(work.pollUnsafe())
  yield* Effect.andThen(resume, Fiber.join(work))
  assert.isFalse(yield* Effect.map(run(pause), () => gate.isOpen))
})

race("a repeated pause that commits after a resume pauses the tenant", function*() {
  const pauseAndRecord = backgroundStep((tx) => Effect.andThen(setPaused(tx, true), Transaction.add(["pauses"], 1)))
  yield* Effect.andThen(pause, overtake(pauseAndRecord, resume))
  const { gate } = yield* CurrentTenant
  assert.isFalse(yield* backgroundStep((tx) => gate.isOpenIn(tx)))
})

race("a sweeper does not retry its batch during a pause", function*() {
  const { fail, run } = yield* controlledProcess
  const [isRunning, isPaused] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const step = () => Effect.all([isRunning.open, isPaused.await, Transaction.add(["swept"], 1)])
  const swept = transact(Transaction.get(["swept"]))
  yield* fail("Conflict", "swept")
  yield* startSweeper(yield* run(CurrentTenant), {
    component: "hosts",
    name: "sweeping",
    pass: (batch) => Effect.as(batch(step), Infinity)
  })
  yield* Effect.all([isRunning.await, pause, isPaused.open, Effect.sleep("1 second")])
  assert.isUndefined(yield* swept)
  yield* Effect.andThen(resume, until(swept, (value) => value !== undefined))
})

race("nothing waits for the gate of a layer that has closed", function*() {
  const [used, unused] = [yield* controlledProcess, yield* controlledProcess]
  const { gate } = yield* used.run(CurrentTenant)
  yield* Effect.andThen(
    gate.follow,
    used.whileAsleep(Effect.andThen(pause, Effect.forkChild(used.stop, { startImmediately: true })))
  )
  yield* gate.pendingRead ?? Effect.void
  yield* Effect.andThen(unused.stop, (yield* unused.run(CurrentTenant)).gate.follow)
})

race("the gate opens again after the notification of a pause that then fails to commit", function*() {
  const { backend, gate, prefix } = yield* CurrentTenant
  const heard: Array<boolean> = []
  yield* Effect.all([gate.follow, idle, gate.listen(() => heard.push(gate.isOpen))])
  backend.notifier.notify(text(Pause.in(prefix, []).prefix)!)
  yield* atOnce(Effect.andThen(gate.pendingRead!, idle))
  assert.deepStrictEqual(heard, [true])
})
