/** Tests that the restart schedule is reset when the message that crashed leaves the queue (rule R13). */
import { assert, describe } from "@effect/vitest"
import { Effect, Schedule } from "effect"
import { Tenant } from "effect-dgen"
import { idle } from "../../../support/idle.ts"
import { takeRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { untilTrue } from "../../../support/until.ts"
import { withoutHost } from "../../hostable.ts"
import { inTenant, makeTests, otherTenantLayer, until } from "../../support.ts"
import { FailureServer, type Run, startFailureServer, submitMessages } from "../deadLetters/failureServer.ts"
import { LockServer, startLockServer } from "../locks/lockServer.ts"

/** A schedule whose delay outlasts the test. `delays.count` is the number of delays that have begun. */
const makeLongRestart = () => {
  const delays = { count: 0 }
  return { delays, restart: Schedule.tap(Schedule.spaced("1 hour"), () => Effect.sync(() => void delays.count++)) }
}

const crash = () => Effect.die(new Error("connection reset"))

storeSuite((name, backend) => {
  const test = makeTests(backend, "restarts")

  describe(`${name}: the restart schedule and dead letters`, () => {
    test(
      "each dead-lettered message has the whole restart schedule to itself",
      Effect.gen(function*() {
        const server = yield* startFailureServer({ restart: Schedule.recurs(2), deadLetterThreshold: 3 })
        yield* server.castAll(submitMessages(["a", "crash"], ["b", "crash"], ["c", "crash"], "d"))
        assert.deepStrictEqual(yield* server.call("Log"), ["d"])
      })
    )
    test(
      "messages whose locked handlers crash one after another advance the restart schedule once per delivery attempt",
      Effect.gen(function*() {
        let steps = 0
        const restart = Schedule.tap(Schedule.recurs(2), () => Effect.sync(() => void steps++))
        const server = yield* startLockServer(crash, { restart, deadLetterThreshold: 3 })
        yield* server.castAll(["a", "b", "c", "d"].map((item) => ["WorkCast", { item }] as const))
        yield* until(server.queueLength, (length) => length === 0)
        assert.lengthOf(yield* server.call("Log"), 12)
        assert.strictEqual(steps, 2)
      })
    )
    test(
      "the message after a dead-lettered one is handled without a restart delay",
      Effect.gen(function*() {
        const server = yield* startFailureServer({ restart: Schedule.spaced("1 hour"), deadLetterThreshold: 1 })
        yield* server.castAll(submitMessages(["a", "crash"], ["b", "crash"], "c"))
        assert.deepStrictEqual(yield* server.call("Log"), ["c"])
      })
    )
    test(
      "the message after a dead-lettered locked message is handled without a restart delay",
      Effect.gen(function*() {
        const server = yield* startLockServer(crash, { restart: Schedule.spaced("1 hour"), deadLetterThreshold: 1 })
        yield* server.castAll([["WorkCast", { item: "a" }], ["WorkCast", { item: "b" }], ["Note", { item: "c" }]])
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "lock b", "c"])
      })
    )
    test(
      "the restart delay ends when another consumer dead-letters the message",
      Effect.gen(function*() {
        const { delays, restart } = makeLongRestart()
        const server = yield* startFailureServer({ restart, deadLetterThreshold: 2 })
        yield* server.castAll(submitMessages(["a", "crash"]))
        yield* untilTrue(() => delays.count === 1)
        yield* inTenant(yield* otherTenantLayer)(Effect.scoped(Effect.andThen(
          withoutHost(startFailureServer({ deadLetterThreshold: 2 })),
          until(server.queueLength, (length) => length === 0)
        )))
        yield* server.castAll(submitMessages("b"))
        assert.deepStrictEqual(yield* server.call("Log"), ["b"])
      })
    )
    test(
      "the restart delay ends when an operator removes the message, but not when a new message arrives",
      Effect.gen(function*() {
        const { delays, restart } = makeLongRestart()
        const runs: Array<Run> = []
        const server = yield* startFailureServer({ restart }, runs)
        yield* server.castAll(submitMessages(["a", "crash"]))
        yield* untilTrue(() => delays.count === 1)
        yield* server.castAll(submitMessages("b"))
        yield* idle
        assert.lengthOf(runs, 1)
        yield* Tenant.transact(takeRaw(FailureServer.queue(), 1))
        assert.deepStrictEqual(yield* server.call("Log"), ["b"])
      })
    )
    test(
      "the restart delay ends when an operator removes a message whose locked handler crashed",
      Effect.gen(function*() {
        const { delays, restart } = makeLongRestart()
        const server = yield* startLockServer(crash, { restart, deadLetterThreshold: 5 })
        yield* server.cast("WorkCast", { item: "a" })
        yield* untilTrue(() => delays.count === 1)
        yield* server.cast("Note", { item: "b" })
        yield* idle
        yield* Tenant.transact(takeRaw(LockServer.queue(), 1))
        assert.deepStrictEqual(yield* server.call("Log"), ["lock a", "b"])
      })
    )
  })
})
