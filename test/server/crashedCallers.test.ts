/** Checks in simulated time that the waiting markers of crashed callers are deleted without a further message. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { Tenant } from "effect-dgen"
import { run, type World } from "../../src/testing/Simulation.ts"
import { accounts, serverRows } from "../suites/host/accounts.ts"
import { type TestServices, waitingCalls } from "../suites/server/support.ts"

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
const leavesNoMarker = Effect.fnUntraced(function*(hosted: boolean) {
  yield* Effect.sleep("24 hours")
  yield* accounts("Account", hosted).open([2])
  yield* Effect.sleep("50 minutes")
  assert.lengthOf(yield* waitingCalls([1]), 1)
  yield* Effect.sleep("15 minutes")
  assert.deepStrictEqual(yield* waitingCalls([1]), [])
  assert.deepStrictEqual((yield* serverRows).filter((key) => String(key).includes("alarm")), [])
})

for (const [kind, hosted] of [["started", false], ["hosted", true]] as const) {
  describe(`crashed callers of ${kind} servers`, () => {
    const open = Effect.suspend(() => accounts("Account", hosted, { locked: Effect.never }).open([1]))

    simulated(
      `another process deletes the marker of an inline call that a ${kind} server deferred`,
      (world) =>
        Effect.gen(function*() {
          yield* crashDuring(world, Effect.flatMap(open, (account) => account.call("Hang")))
          yield* leavesNoMarker(hosted)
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
          yield* leavesNoMarker(hosted)
        })
    )

    simulated(
      `another process deletes the marker of a priority call that locked a ${kind} server`,
      (world) =>
        Effect.gen(function*() {
          yield* crashDuring(world, Effect.flatMap(open, (account) => account.priorityCall("Work")))
          yield* leavesNoMarker(hosted)
        })
    )
  })
}

simulated("the idempotency records of a started server that no longer runs expire", () =>
  Effect.gen(function*() {
    const { open } = accounts("Account", false, { idempotencyRetention: "1 minute" })
    yield* Effect.scoped(Effect.flatMap(open([1]), (account) => account.call("Append", "a", { idempotencyKey: "a" })))
    yield* Effect.sleep("1 hour")
    assert.deepStrictEqual((yield* serverRows).filter((key) => String(key).match(/idem|alarm/)), [])
  }))
