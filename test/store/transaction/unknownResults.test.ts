/** A commit without a reply is neither repeated nor reported as failed, whatever else its transaction meets. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Fiber, Logger, type Scope } from "effect"
import { Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import type { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import { addEventLoop, getScheduler } from "../../../src/internal/base/scheduling/scheduler.ts"
import { processesPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { getStoreLoad, StoreSlot } from "../../../src/internal/store/transaction/overload/storeLoad.ts"
import { runTransaction } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { controlledProcess, failWith, interceptCommits } from "../../support/commits.ts"
import { outcome, write } from "../../support/driver.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { backgroundStep } from "../../support/races.ts"
import { check, deliverAt, type LateBackend, makeLateBackend, onTenant, pay } from "./lateBackend.ts"

const test = (
  title: string,
  body: (late: LateBackend) => Effect.gen.Return<void, unknown, Tenant.Tenant | Scope.Scope>
) =>
  itVirtual(
    title,
    () =>
      Effect.flatMap(
        makeLateBackend,
        (late) =>
          Effect.gen(() => body(late)).pipe(
            Effect.scoped,
            onTenant(late.backend, "unknown"),
            Effect.provide(Logger.layer([]))
          )
      ),
    "30 minutes"
  )

const deposit = Transaction.add(["paid"], 1)
const deposits = Effect.map(check, (value) => value?.[0] ?? 0)
const processOn = (backend: Backend.Backend["Service"]) =>
  Effect.provideService(controlledProcess, Backend.Backend, backend)

/** Deletes the commit markers, as another process does when this one has been silent for too long. */
const expire = ({ backend }: LateBackend) =>
  Effect.flatMap(
    CurrentTenant,
    ({ prefix }) => write(backend, { op: "clearRange", ...Tuple.range([], processesPrefix(prefix)) })
  )

test("a transaction is not repeated if its commit marker is deleted before its retry reads it", function*(late) {
  const { run, whileAsleep } = yield* processOn(late.backend)
  deliverAt(late, "paid", "unacknowledged")
  const payer = yield* Effect.forkChild(run(outcome(Tenant.transact(Effect.delay(deposit, 100)))))
  yield* Effect.delay(whileAsleep(Effect.delay(expire(late), 100)), 50)
  assert.deepStrictEqual([yield* Fiber.join(payer), yield* deposits], ["CommitUnknown", 1])
})

for (const cause of ["a long silence", "a restore"]) {
  test(`a lost commit is retried although ${cause} has removed the commit markers before it`, function*(late) {
    yield* Effect.andThen(check, expire(late))
    if (cause === "a restore") (late.backend.timeline as StoreTimeline).advance()
    else yield* Effect.sleep("11 minutes")
    deliverAt(late, "paid", "late")
    yield* Effect.andThen(Tenant.transact(deposit), late.arrive)
    assert.strictEqual(yield* deposits, 1)
  })
}

test("a transaction that may make one attempt finds its commit, and runs each hook once", function*(late) {
  const ran: Array<string> = []
  const body = (tx: Attempt) => {
    for (const name of ["onPreCommitted", "onResult", "onCommit"] as const) tx[name].push(() => ran.push(name))
    return deposit
  }
  deliverAt(late, "paid", "unacknowledged")
  yield* runTransaction(yield* CurrentTenant, body, { maxAttempts: 1 })
  assert.deepStrictEqual([ran, yield* deposits], [["onPreCommitted", "onResult", "onCommit"], 1])
})

test("a transaction is not repeated on a backend that has no commit markers", function*(late) {
  const { run } = yield* processOn({ ...late.backend, commitCanBeUnknown: false })
  deliverAt(late, "paid", "unacknowledged")
  assert.deepStrictEqual([yield* run(outcome(Tenant.transact(deposit))), yield* deposits], ["CommitUnknown", 1])
})

test("a transaction whose retry finds the tenant paused does not claim that it wrote nothing", function*(late) {
  const { gate } = yield* CurrentTenant
  deliverAt(late, "paid", "late")
  const body = (tx: Attempt) => tx.attemptNumber === 1 ? deposit : Effect.sync(() => tx.fail(gate.refusal.reason))
  assert.strictEqual(yield* outcome(backgroundStep(body)), "CommitUnknown")
})

test("a speculative attempt whose reply is lost is applied once", function*(late) {
  deliverAt(late, "paid", "unacknowledged")
  yield* backgroundStep((tx) => {
    tx.hasSpeculated = tx.maySpeculate
    return deposit
  })
  assert.strictEqual(yield* deposits, 1)
})

for (
  const [end, step] of [
    ["is interrupted", Effect.interrupt],
    ["exceeds a limit", Transaction.set([1], new Uint8Array(100_001))]
  ] as const
) {
  test(`a speculative attempt that ${end} is repeated without speculation`, function*() {
    yield* backgroundStep((tx) => {
      tx.hasSpeculated = tx.maySpeculate
      return tx.hasSpeculated ? step : deposit
    })
    assert.strictEqual(yield* deposits, 1)
  })
}

for (const [end, failure] of [["loses its reply", failWith("CommitUnknown")], ["dies", Effect.die("bug")]] as const) {
  test(`a commit that ${end} after its caller has left is not applied after the next transaction`, function*(late) {
    const { run } = yield* processOn(
      interceptCommits(late.backend, (_, commit) => Effect.catch(commit, () => Effect.delay(failure, "2 seconds")))
    )
    deliverAt(late, "paid", "late")
    yield* Effect.flip(Effect.timeout(run(pay), "1 second"))
    assert.deepStrictEqual([yield* run(deposits), yield* Effect.andThen(late.arrive, deposits)], [0, 0])
  })
}

test("the enqueues of a batch with an unknown result are not repeated one by one", function*(late) {
  const { run } = yield* processOn({ ...late.backend, commitCanBeUnknown: false })
  const { enqueueBatcher, userPrefix } = yield* run(CurrentTenant)
  const enqueue = outcome(
    enqueueBatcher.enqueue<never>(1, (tx) => tx.add(Tuple.pack(["paid"], userPrefix), Uint8Array.of(1)))
  )
  deliverAt(late, "paid", "slow", "unacknowledged")
  const [, ...results] = yield* Effect.all([Effect.delay(late.arrive, 10), enqueue, enqueue, enqueue], {
    concurrency: 4
  })
  assert.deepStrictEqual([results, yield* deposits], [["success", "CommitUnknown", "CommitUnknown"], 3])
})

test("a transaction that only appends to a log appends once", function*(late) {
  deliverAt(late, "entries", "unacknowledged")
  yield* Tenant.transact(
    Transaction.setVersionstampedKey(["entries", Tuple.Versionstamp.incomplete()], Uint8Array.of(1))
  )
  assert.lengthOf(yield* Tenant.transact(Transaction.getRange(["entries"])), 1)
})

test("a transaction is not repeated if another one commits before its retry", function*(late) {
  const { run } = yield* processOn(
    interceptCommits(late.backend, (_, commit) => Effect.tapError(commit, () => Effect.sleep(100)))
  )
  deliverAt(late, "paid", "unacknowledged")
  yield* Effect.forEach([0, 50], (millis) => Effect.delay(run(Tenant.transact(deposit)), millis), { concurrency: 2 })
  assert.strictEqual(yield* deposits, 2)
})

test("a retry that cannot read its commit marker tries again", function*(late) {
  const failures: Array<ReturnType<typeof failWith>> = []
  const begin = Effect.map(
    late.backend.begin,
    (driver): Backend.DriverTransaction => ({ ...driver, get: (key) => failures.pop() ?? driver.get(key) })
  )
  const { run } = yield* processOn({ ...late.backend, begin })
  deliverAt(late, "paid", "unacknowledged")
  yield* run(Tenant.transact(Effect.map(deposit, () => failures.push(failWith("Unavailable")))))
  assert.deepStrictEqual([failures, yield* deposits], [[], 1])
})

test("a transaction that gives up in doubt tells those who must look for its writes", function*(late) {
  const { recovery } = yield* CurrentTenant
  const uncertain: Array<boolean> = []
  deliverAt(late, "paid", "late", "full")
  yield* Effect.flip(backgroundStep((tx) => {
    if (tx.attemptNumber === 1) {
      tx.onUnknownResult.push(() => uncertain.push(recovery.isUncertain(tx.attemptId.slice(0, -2))))
    }
    return deposit
  }))
  assert.deepStrictEqual(uncertain, [true])
})

test("a layer stops if its tenant is removed before it has a commit marker", function*(late) {
  yield* late.backend.directory.remove(["unknown"])
  assert.include((yield* Effect.flip(pay)).message, "Its tenant layer has stopped")
})

test(
  "a commit in doubt is blocked, however many transactions have waited for the blocking of an earlier one",
  function*(late) {
    const delays = [100, 1_000]
    const { run } = yield* processOn(
      interceptCommits(
        late.backend,
        ({ mutations }, commit) => mutations[0]!.op === "clear" ? Effect.delay(commit, delays.shift() ?? 0) : commit
      )
    )
    const giveUp = Effect.flip(run(pay))
    deliverAt(late, "paid", "late", "full", "late", "full")
    yield* Effect.andThen(giveUp, Effect.all([giveUp, Effect.delay(run(check), 10)], { concurrency: 2 }))
    assert.deepStrictEqual([yield* run(deposits), yield* Effect.andThen(late.arrive, deposits)], [0, 0])
  }
)

test("a transaction in doubt does not wait for another slot, where an outage would hide its doubt", function*(late) {
  // Only a clock with an event loop has slots.
  const clock = yield* Clock.Clock
  const [now, schedule] = [() => clock.currentTimeMillisUnsafe(), (task: () => void) => setImmediate(task)]
  addEventLoop({ clock, nowMillis: now, computeMillis: now, schedule, scheduleAfterDelay: schedule })
  const load = getStoreLoad(getScheduler(clock)!, late.backend)
  const [conflict, outage] = [yield* Effect.flip(failWith("Conflict")), yield* Effect.flip(failWith("Unavailable"))]
  const others: Array<StoreSlot> = []
  deliverAt(late, "paid", "late")
  const payer = yield* Effect.forkChild(outcome(backgroundStep((tx) => {
    for (const workClass of ["request", "retry"] as const) {
      while (!load.pools[workClass].hasWaiters) others.push(new StoreSlot(load, {}, workClass))
    }
    if ([2, 3].includes(tx.attemptNumber)) tx.fail(conflict.reason)
    return deposit
  })))
  yield* Effect.sleep("40 seconds")
  load.recordError(outage)
  for (const slot of others) slot.release()
  assert.deepStrictEqual([yield* Fiber.join(payer), yield* Effect.andThen(late.arrive, deposits)], ["success", 1])
})
