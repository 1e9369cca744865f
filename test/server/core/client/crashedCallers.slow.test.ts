/** Checks in simulated time that the waiting markers of crashed callers are deleted without a further message. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger } from "effect"
import { MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { Agendas } from "../../../../src/internal/server/storage/agenda/row.ts"
import { Alarms, Expiries } from "../../../../src/internal/server/storage/rows/alarmIndex.ts"
import { run, type World } from "../../../../src/testing/Simulation.ts"
import { inTable } from "../../../support/matchers.ts"
import { accounts, serverRows } from "../../hosting/accounts.ts"
import { IDEMPOTENCY_TABLES, overwrite, serverKeys, type TestServices, waitingCalls } from "../../support.ts"

const tenant = Tenant.layer(["crashed"])

const simulated = (title: string, test: (world: World) => Effect.Effect<void, unknown, TestServices>) =>
  it.live(title, () =>
    run({ seed: 1 }, (world) => Effect.provide(Effect.scoped(test(world)), tenant)).pipe(
      Effect.provide(Logger.layer([]))
    ))

/** Kills a process during its call to the server `[1]`. */
const crashDuring = Effect.fnUntraced(function*(world: World, call: Effect.Effect<unknown, unknown, TestServices>) {
  const caller = yield* world.spawn("caller", Effect.provide(call, tenant))
  yield* Effect.sleep("1 second")
  yield* caller.kill
  assert.lengthOf(yield* waitingCalls([1]), 1)
})

/** Lets the maximum call timeout pass while nothing runs, and then runs only another server of the definition. */
const leavesNoWaitingMarker = Effect.fnUntraced(function*(hosted: boolean) {
  yield* Effect.sleep("24 hours")
  yield* accounts("Account", hosted).open([2])
  yield* Effect.sleep("50 minutes")
  assert.lengthOf(yield* waitingCalls([1]), 1)
  yield* Effect.sleep("15 minutes")
  assert.deepStrictEqual(yield* waitingCalls([1]), [])
  assert.deepStrictEqual((yield* serverRows).filter(inTable(Alarms, Expiries, Agendas)), [])
})

for (const [kind, hosted] of [["started", false], ["hosted", true]] as const) {
  describe(`crashed callers of ${kind} servers`, () => {
    const open = Effect.suspend(() => accounts("Account", hosted, { locked: Effect.never }).open([1]))

    simulated(
      `another process deletes the marker of an inline call that a ${kind} server deferred`,
      (world) =>
        Effect.gen(function*() {
          yield* crashDuring(world, Effect.flatMap(open, (account) => account.call("Hang")))
          yield* leavesNoWaitingMarker(hosted)
        })
    )

    simulated(
      `another process deletes the marker of a queued call that a ${kind} server deferred`,
      (world) =>
        Effect.gen(function*() {
          const client = accounts("Account", hosted).Account.client({ tuid: [1] })
          const call = Effect.flatMap(client, (account) => account.call("Hang"))
          const server = yield* world.spawn("server", Effect.provide(Effect.andThen(open, Effect.never), tenant))
          yield* crashDuring(world, call)
          yield* server.kill
          yield* leavesNoWaitingMarker(hosted)
        })
    )

    simulated(
      `another process deletes the marker of a priority call that locked a ${kind} server`,
      (world) =>
        Effect.gen(function*() {
          yield* crashDuring(world, Effect.flatMap(open, (account) => account.priorityCall("Work")))
          yield* leavesNoWaitingMarker(hosted)
        })
    )
  })
}

simulated(
  "the marker of a call whose lock a host breaks expires on time, however many servers are idle",
  (world) =>
    Effect.gen(function*() {
      const { open } = accounts("Account", true, { locked: Effect.never })
      const call = Effect.gen(function*() {
        // The reconciler needs more than an hour to check these servers, which sort first.
        for (let n = 0; n < 1_000; n++) yield* (yield* open([0, n])).call("Append", "a")
        yield* (yield* open([1])).priorityCall("Work")
      })
      yield* crashDuring(world, call)
      yield* leavesNoWaitingMarker(true)
    })
)

simulated(
  "the marker of a call that is queued for a terminated started server expires",
  (world) =>
    Effect.gen(function*() {
      const { Account, open } = accounts("Account", false)
      const server = yield* world.spawn(
        "server",
        Effect.provide(Effect.flatMap(open([1]), (a) => a.call("Close")), tenant)
      )
      yield* server.exit
      yield* crashDuring(world, Effect.flatMap(Account.client({ tuid: [1] }), (account) => account.call("Hang")))
      yield* leavesNoWaitingMarker(false)
    })
)

it.effect("a host that keeps running deletes the markers of a passivated server, a page at a time", () =>
  Effect.gen(function*() {
    const account = yield* accounts("Account", true).open([1])
    const calls = yield* Effect.forkChild(Effect.flip(account.call("Hang")))
    yield* TestClock.adjust("1 minute")
    yield* Fiber.join(calls)
    // A caller that times out deletes its waiting marker, so the test writes those of crashed callers.
    const keys = yield* serverKeys([1], "Account")
    const key = (id: number) => keys.waitingKey(0, new Uint8Array(20), id)
    yield* overwrite(Array.from({ length: 250 }, (_, id) => ({ op: "set", key: key(id), value: Uint8Array.of(2) })))
    yield* TestClock.adjust("1 day")
    assert.lengthOf(yield* waitingCalls([1]), 250)
    yield* TestClock.adjust("1 day")
    assert.deepStrictEqual(yield* waitingCalls([1]), [])
  }).pipe(Effect.provide(Layer.provideMerge(tenant, MemoryBackend.layer))))

simulated("the idempotency records of a started server that no longer runs expire", () =>
  Effect.gen(function*() {
    const { open } = accounts("Account", false, { idempotencyRetention: "1 minute" })
    yield* Effect.scoped(Effect.flatMap(open([1]), (account) => account.call("Append", "a", { idempotencyKey: "a" })))
    yield* Effect.sleep("1 hour")
    assert.deepStrictEqual((yield* serverRows).filter(inTable(...IDEMPOTENCY_TABLES, Alarms, Expiries)), [])
  }))
