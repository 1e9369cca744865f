/**
 * Tests which losses make a process unready, with losses at chosen times. `test/store/tenant/readiness.slow.test.ts` has
 * processes under traffic.
 */
import { assert } from "@effect/vitest"
import { Clock, Effect } from "effect"
import { Backend, type BackendError, Tenant, Transaction } from "effect-dgen"
import { backendError } from "../../../src/internal/backend/shared/errors.ts"
import { readHeartbeats } from "../../../src/internal/store/processes/backendHeartbeat.ts"
import { Readiness } from "../../../src/internal/store/processes/readiness.ts"
import { withRole } from "../../../src/internal/store/roles/registry.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { controlledProcess, failWith, interceptCommits } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"

type Outcome = Effect.Effect<void, BackendError.BackendError>

/** Starts a process whose driver reports lost queries. `network` decides what happens to its small and large commits. */
const start = Effect.gen(function*() {
  const clock = yield* Clock.Clock
  const network: Record<"small" | "large", Outcome> = { small: Effect.void, large: Effect.void }
  const listeners = new Set<(error: BackendError.BackendError) => void>()
  const lose = Effect.sync(() => listeners.forEach((listener) => listener(backendError("Unavailable", "reset"))))
  const backend: Backend.Backend["Service"] = {
    ...interceptCommits(yield* Backend.Backend, ({ mutations }, commit) => {
      const isLarge = mutations.some((write) => write.op === "set" && write.value.length > 5_000)
      return Effect.andThen(Effect.provideService(isLarge ? network.large : network.small, Clock.Clock, clock), commit)
    }),
    onLostQuery: (listener) => {
      listeners.add(listener)
      return () => void listeners.delete(listener)
    }
  }
  const process = yield* Effect.provideService(controlledProcess, Backend.Backend, backend)
  const isReady = Effect.isSuccess(process.run(Tenant.ping))
  const loseFor = (seconds: number) => Effect.replicateEffect(Effect.andThen(lose, Effect.sleep(500)), 2 * seconds)
  return { ...process, isReady, listeners, lose, loseFor, network }
})

const reportedCauses = Effect.map(
  backgroundStep(readHeartbeats),
  (rows) => rows.flatMap(({ value }) => value?.unready?.cause ?? [])
)

race("a process is unready each time that it keeps losing queries, and ready after ten quiet seconds", function*() {
  const { isReady, loseFor, run } = yield* start
  // A role keeps the heartbeat's row in the store after the losses have ended.
  yield* run(withRole(yield* run(CurrentTenant), ["worker", "mail"], (store) => Tenant.transact(store)))
  const look = Effect.all([isReady, reportedCauses])
  for (let round = 0; round < 2; round++) {
    assert.deepStrictEqual(yield* Effect.andThen(loseFor(4), Effect.delay(look, "8 seconds")), [false, ["queries"]])
    assert.deepStrictEqual(yield* Effect.delay(look, "4 seconds"), [true, []])
  }
})

race("a process without traffic stays unready while its large commits time out", function*() {
  const { isReady, lose, loseFor, network } = yield* start
  network.large = Effect.delay(Effect.andThen(lose, failWith("Unavailable")), "20 seconds")
  yield* loseFor(4)
  for (let n = 0; n < 8; n++) assert.isFalse(yield* Effect.delay(isReady, "5 seconds"))
  network.large = Effect.void
  assert.isTrue(yield* Effect.delay(isReady, "35 seconds"))
})

race("the loss of all connections at once leaves a process ready", function*() {
  const { isReady, lose } = yield* start
  yield* Effect.replicateEffect(lose, 5)
  assert.isTrue(yield* Effect.delay(isReady, "6 seconds"))
})

for (const [state, outcome] of Object.entries({ down: failWith("Unavailable"), slow: Effect.sleep(1_500) })) {
  race(`losses before and while the store is ${state} leave a process ready`, function*() {
    const { isReady, loseFor, network } = yield* start
    yield* loseFor(2.5)
    network.small = outcome
    yield* loseFor(8)
    network.small = Effect.void
    assert.isTrue(yield* Effect.delay(isReady, "5 seconds"))
  })
}

for (const [reason, isReady] of [["Unavailable", false], ["Conflict", true]] as const) {
  race(`commits that keep failing with ${reason} leave a process ${isReady ? "ready" : "unready"}`, function*() {
    const { fail, run } = yield* controlledProcess
    const write = run(Tenant.transact(Transaction.set(["order"], Uint8Array.of(1))))
    yield* Effect.replicateEffect(Effect.all([fail(reason, "order"), write, Effect.sleep(500)]), 8)
    assert.strictEqual(yield* Effect.isSuccess(run(Tenant.ping)), isReady)
  })
}

race("the watch for lost queries and its verdict end with the last tenant layer, and not before", function*() {
  const { backend, isReady, listeners, loseFor, stop } = yield* start
  const otherLayer = Readiness.acquire(backend, yield* Effect.context())
  yield* Effect.andThen(Effect.scoped(otherLayer), loseFor(4))
  assert.isFalse(yield* isReady)
  yield* stop
  assert.deepStrictEqual([listeners.size, yield* reportedCauses], [0, []])
  assert.isUndefined((yield* otherLayer).error)
  assert.isEmpty(yield* Effect.andThen(loseFor(1.5), reportedCauses))
})

race("a process whose large reads are lost sends no large commit, which would hold up its heartbeats", function*() {
  const store = interceptCommits(yield* Backend.Backend, (_, commit) => commit)
  const begin = Effect.map(store.begin, (driver): Backend.DriverTransaction => ({
    ...driver,
    get: (key) => key.length > 5_000 ? failWith("Unavailable") : driver.get(key)
  }))
  const { loseFor, network } = yield* Effect.provideService(start, Backend.Backend, { ...store, begin })
  let largeCommits = 0
  network.large = Effect.sync(() => void largeCommits++)
  yield* loseFor(4)
  assert.strictEqual(largeCommits, 0)
})
