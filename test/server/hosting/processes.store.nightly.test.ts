/** Tests hosts in separate processes that shut down, are killed, or are suspended for longer than any lease. */
import { assert, beforeEach, describe, inject, it } from "@effect/vitest"
import { Effect, Fiber, Logger, Schedule } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { fork } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { Members } from "../../../src/internal/server/hosting/membership.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { check, makeObservations, readFinalState, send, setTick, tenant } from "../../system/simulation/hosting.ts"
import { rowsUnder } from "../support.ts"
import { backendOf, Probe } from "./shared.ts"

beforeEach(() => skipUnless("signals"))

const KILLS = 6

/** Duration of a suspension. It exceeds both the heartbeat timeout and the lock timeout. */
const SUSPENSION = "14 seconds"

/** Number of servers, large enough that each of three hosts is assigned some. */
const SERVERS = 60

const unbounded = { concurrency: "unbounded" } as const
const POLL_SCHEDULE = Schedule.spaced("300 millis")

/** Starts a host process and waits until it is ready. The process is killed when the test ends. */
const start = Effect.fnUntraced(function*(store: string, root: string, consumeK: number) {
  const child = fork(path.join(import.meta.dirname, "child.ts"), [store, root, String(consumeK)])
  const exited = once(child, "exit")
  const signal = (name: NodeJS.Signals) => Effect.sync(() => child.kill(name))
  const end = (name: NodeJS.Signals) => Effect.andThen(signal(name), Effect.promise(() => exited))
  yield* Effect.addFinalizer(() => end("SIGKILL"))
  const [message] = yield* Effect.promise(() => Promise.race([once(child, "message"), exited]))
  assert.strictEqual(message, "hosts")
  return { pid: child.pid!, signal, end }
})

const startThreeHosts = (store: string, root: string) =>
  Effect.all([start(store, root, 7), start(store, root, 1), start(store, root, 7)], unbounded)

/**
 * Returns a function that calls all servers in rounds until placement is stable: each of the given hosts replies for
 * some servers, and each server has the same host as in the previous round.
 */
const makePlacementWaiter = Effect.gen(function*() {
  const servers = yield* Effect.all(Array.from({ length: SERVERS }, (_, id) => Probe.client({ tuid: ["probe", id] })))
  let rounds = 0
  let before = ""
  return (hosts: ReadonlyArray<{ readonly pid: number }>) =>
    Effect.gen(function*() {
      const replies = yield* Effect.forEach(
        servers,
        (server) => server.call("Identify", { timeout: "90 seconds" }),
        unbounded
      )
      assert.deepStrictEqual(
        new Set(replies.map(({ count }) => count)),
        new Set([++rounds])
      )
      const pids = replies.map(({ pid }) => pid)
      const isSteady = before === pids.join()
      before = pids.join()
      return isSteady && hosts.every(({ pid }) => pids.includes(pid))
    }).pipe(Effect.repeat({ schedule: POLL_SCHEDULE, until: (isShared) => isShared }))
})

const hostRows = Effect.flatMap(CurrentTenant, ({ prefix }) => rowsUnder(Members.in(prefix, []).prefix))

const testHandover = Effect.fnUntraced(function*(store: string, root: string) {
  const awaitPlacement = yield* makePlacementWaiter
  const [stopped, killed, survivor] = yield* startThreeHosts(store, root)
  yield* awaitPlacement([stopped, killed, survivor])
  const [[code]] = yield* Effect.all([stopped.end("SIGTERM"), awaitPlacement([killed, survivor])], unbounded)
  assert.strictEqual(code, 0)
  // A graceful shutdown deregisters the host, so the other hosts do not wait for its lease to expire.
  assert.lengthOf(yield* hostRows, 2)
  yield* killed.end("SIGKILL")
  yield* awaitPlacement([survivor])
})

/** Returns whether the store accepts a write within a short time. */
const canWrite = Effect.flatMap(
  Effect.forkChild(Tenant.transact(Transaction.set(["probe"], new Uint8Array(1)))),
  (write) => Effect.isSuccess(Effect.timeout(Fiber.join(write), "300 millis"))
)

const testFailover = Effect.fnUntraced(function*(store: string, root: string) {
  const awaitPlacement = yield* makePlacementWaiter
  const [killed, suspended, survivor] = yield* startThreeHosts(store, root)
  yield* awaitPlacement([killed, suspended, survivor])
  const callAll = Effect.forEach(
    Array.from({ length: SERVERS }, (_, id) => Probe.client({ tuid: ["failover", id] })),
    (client) => Effect.flatMap(client, (server) => server.call("Identify")),
    unbounded
  )
  yield* killed.end("SIGKILL")
  yield* callAll
  // On SQLite, a process that is suspended while it holds the write lock blocks all others, so it is suspended again.
  const suspend = Effect.andThen(suspended.signal("SIGSTOP"), canWrite)
  while (!(yield* suspend)) yield* Effect.andThen(suspended.signal("SIGCONT"), Effect.sleep("50 millis"))
  assert.isTrue((yield* callAll).every(({ count, pid }) => count === 2 && pid === survivor.pid))
  yield* suspended.signal("SIGCONT")
  yield* awaitPlacement([suspended, survivor])
})

const testKillAndSuspend = Effect.fnUntraced(function*(store: string, root: string) {
  const told = makeObservations()
  told.now = Date.now
  const awaitPlacement = yield* makePlacementWaiter
  const [suspended, ...victims] = yield* startThreeHosts(store, root)
  yield* awaitPlacement([suspended, ...victims])
  yield* setTick
  const senders = yield* Effect.forkChild(Effect.forEach(["a", "b", "c"], (name) => send(told, name, 14), unbounded))
  // Waits until messages are being handled, so that the host is suspended in the middle of its work.
  yield* Effect.repeat(readFinalState(told), { schedule: POLL_SCHEDULE, until: ({ handled }) => handled.size >= 3 })
  yield* suspended.signal("SIGSTOP")
  const resumed = yield* Effect.forkChild(Effect.delay(suspended.signal("SIGCONT"), SUSPENSION))
  for (let i = 0; i < KILLS; i++) {
    yield* Effect.delay(victims[i % 2]!.end("SIGKILL"), "1 second")
    // On SQLite the suspended process may hold the file lock, so the start is retried, as a supervisor would.
    const next = Effect.sandbox(start(store, root, i % 2 === 0 ? 1 : 7))
    victims[i % 2] = yield* Effect.retry(next, { times: KILLS })
  }
  yield* Effect.all([Fiber.join(senders), Fiber.join(resumed)])
  yield* awaitPlacement([suspended, ...victims])
  const all = yield* Effect.repeat(readFinalState(told), {
    schedule: POLL_SCHEDULE,
    until: ({ handled, isDone, ticks }) =>
      isDone && ticks.size >= 2 && [...told.acknowledged].every((id) => handled.has(id))
  })
  assert.deepStrictEqual(check(told, { ...all, left: [] }, 2), [])
})

storeSuite((name, _, { location: store, root }) => {
  const tests = {
    "host processes divide the servers, hand them over on shutdown, and take over from a killed process": testHandover,
    "calls with the default timeout succeed after a host process is killed or suspended": testFailover,
    "killing and suspending host processes loses and duplicates no message, and each timer fires once":
      testKillAndSuspend
  }
  describe(`${name}: hosts in several processes`, () => {
    beforeEach(({ skip }) => {
      skip(store === "", "Another process cannot open this store.")
      skip(inject("store") === "postgres", "On PostgreSQL, the chaos and failover tests kill and suspend hosts.")
    })

    for (const [index, [title, test]] of Object.entries(tests).entries()) {
      const testRoot = `${root}/processes-${index}`
      it.live(title, () =>
        Effect.gen(function*() {
          yield* test(store, testRoot)
        }).pipe(Effect.scoped, Effect.provide(tenant), Effect.provide([backendOf(store, testRoot), Logger.layer([])])))
    }
  })
})
