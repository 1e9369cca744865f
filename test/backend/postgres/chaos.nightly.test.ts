/**
 * Hosts, callers, timers, durable actions and jobs run in several processes, while their network and their PostgreSQL
 * server fail. One run injects every fault of `chaos/faults.ts` once, in an order that depends on the seed.
 *
 * The long form, such as `CHAOS_RUNS=20`, tries 20 seeds, and `SEED` sets the first. A seed fixes the faults and the messages, but not the timing.
 */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Logger, Stream } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { seeds } from "../../support/seed.ts"
import { until } from "../../support/until.ts"
import { type Deployment, makeDeployment } from "./chaos/deployment.ts"
import { type Fault, MACHINE_FAULTS, NETWORK_FAULTS } from "./chaos/faults.ts"
import { Account, ACCOUNTS, Forwarder, readLog, Shipments, tenantLayer } from "./chaos/workload.ts"

const RUNS = Number(process.env.CHAOS_RUNS ?? 1)

/** When silent connections are dropped. In the long form they never are, so the library must give up on them. */
const SILENCE_MILLIS = process.env.CHAOS_RUNS === undefined ? 3_000 : Infinity

const accounts = [...Array(ACCOUNTS).keys()]

/** Waits until each process has completed calls that it began after this moment. The first may have begun earlier. */
const awaitRecovery = ({ slots, waitUntil }: Deployment) =>
  Effect.suspend(() => {
    const before = slots.map(({ calls }) => calls)
    return waitUntil("every process completes calls", () => slots.every(({ calls }, at) => calls >= before[at]! + 3))
  })

/** Injects the faults one after another. */
const injectAll = Effect.fnUntraced(
  function*(deployment: Deployment, faults: Readonly<Record<string, Fault>>, random: SeededRandom) {
    for (const left = Object.entries(faults); left.length > 0;) {
      const [name, fault] = left.splice(random.between(0, left.length - 1), 1)[0]!
      yield* Effect.sleep(random.between(0, 500))
      deployment.history.noteFault(`begin: ${name}`)
      yield* fault(deployment, random)
      deployment.history.noteFault(`end: ${name}`)
      yield* awaitRecovery(deployment)
    }
  }
)

/** Counts the work that is left, at its sources first, because work moves from them to the queues of the accounts. */
const countPendingWork = Effect.gen(function*() {
  const clients = yield* Effect.forEach(accounts, (account) => Account.client({ tuid: [account] }))
  const queued = Effect.forEach(clients, (client) => client.queueLength)
  const unfinished = ({ pending, running }: { readonly pending: number; readonly running: number }) => pending + running
  return {
    queuedBefore: yield* queued,
    timers: yield* Effect.forEach(clients, (client) => Effect.map(client.timers, (timers) => timers.length)),
    jobs: unfinished(yield* Tenant.transact(Shipments.counts)),
    actions: unfinished(yield* Tenant.transact(Admin.durableActions.counts(Account))),
    forwarder: yield* (yield* Forwarder.client()).queueLength,
    queuedAfter: yield* queued
  }
})

/** Lets the processes that went through the faults finish all work, closes them, and returns the problems. */
const settleAndCheck = Effect.fnUntraced(function*({ history, primary, slots, waitUntil }: Deployment) {
  for (const slot of slots) {
    slot.proxy.resume()
    slot.send("stop sending")
  }
  yield* waitUntil("the senders have stopped", () => slots.every((slot) => slot.hasStoppedSending))
  yield* until(countPendingWork, (work) => Object.values(work).flat().every((count) => count === 0))
  for (const slot of slots) slot.send("close")
  yield* waitUntil("the processes have exited", () => slots.every((slot) => slot.hasExited))
  const logs = yield* Effect.forEach(accounts, readLog)
  const deposits = (yield* Effect.promise(() => primary().run("SELECT id FROM deposits"))).map(({ id }) => id)
  const findings = yield* Stream.runCollect(Admin.tenants.check())
  return [
    ...history.check({ logs, deposits }),
    ...findings.map(({ kind, problem, subject }) => `${subject}, ${kind}: ${problem}`)
  ]
})

const injectAndCheck = Effect.fnUntraced(function*(deployment: Deployment, seed: number) {
  yield* awaitRecovery(deployment)
  yield* Effect.forEach(
    [NETWORK_FAULTS, MACHINE_FAULTS],
    (faults, stream) => injectAll(deployment, faults, new SeededRandom(seed, stream)),
    { concurrency: "unbounded" }
  )
  const problems = yield* Effect.provide(settleAndCheck(deployment), tenantLayer(deployment.primary().url))
  assert.isEmpty(problems, problems.join("\n"))
})

describe("PostgresBackend under network faults, restarts and failover", () => {
  for (const seed of seeds(RUNS)) {
    it.live(
      `nothing acknowledged is lost or duplicated, every call ends within its timeout, and the store stays consistent (seed ${seed})`,
      () =>
        Effect.gen(function*() {
          const deployment = yield* makeDeployment(seed, SILENCE_MILLIS)
          // The diagnosis is part of the error, because a CI log may keep nothing else.
          yield* Effect.catchCause(
            injectAndCheck(deployment, seed),
            (cause) => Effect.map(deployment.describe, (state) => assert.fail(`${Cause.squash(cause)}\n${state}`))
          )
        }).pipe(Effect.scoped, Effect.provide(Logger.layer([]))),
      600_000
    )
  }
})
