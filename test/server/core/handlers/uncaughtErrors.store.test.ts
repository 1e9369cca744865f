/** Tests what happens to the library's errors that a handler neither catches nor declares. */
import { assert, describe } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Jobs, Tenant, Transaction } from "effect-dgen"
import { takeRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import { captureLogs, fastRestart, makeTests, until } from "../../support.ts"

const Work = Jobs.make("work", { data: Schema.Int })

class Small extends DgenServer.Service<Small>()("Small", {
  state: Schema.Int,
  messages: { Keep: DgenServer.cast() },
  maxQueueLength: 1
}) {}

class Desk extends DgenServer.Service<Desk>()("Desk", {
  state: Schema.Int,
  messages: {
    Undeclared: DgenServer.call(),
    OtherError: DgenServer.call({ error: Schema.String }),
    Declared: DgenServer.call({ error: Jobs.JobExists }),
    Mistake: DgenServer.call({ error: Schema.Unknown }),
    Update: DgenServer.call({ locks: true }),
    UpdateFull: DgenServer.call({ locks: true })
  }
}) {}

const addTwice = (count: number) =>
  Effect.gen(function*() {
    yield* Transaction.set(["written"], Uint8Array.of(1))
    yield* Work.add("one", 1)
    yield* Work.add("one", 1)
    return DgenServer.reply(undefined, count + 1)
  })

const behaviour = Desk.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Undeclared: (_, count) => addTwice(count),
    OtherError: (_, count) => addTwice(count),
    Declared: (_, count) => addTwice(count),
    Mistake: (_, count) => Effect.as(Work.add("one", 1, { priority: 0.5 }), DgenServer.reply(undefined, count)),
    Update: (_, count) => DgenServer.lock(count),
    UpdateFull: (_, count) => DgenServer.lock(count)
  }
})

const locked = Desk.layerLocked({
  Update: () => DgenServer.update(addTwice),
  UpdateFull: () =>
    DgenServer.update((count: number) =>
      Effect.as(Small.castTx("Keep", undefined, { tuid: ["small"] }), DgenServer.reply(undefined, count + 1))
    )
})

const start = Effect.provide(
  Desk.start(behaviour, { ...fastRestart, tuid: ["desk"], deadLetterThreshold: 2, lockTimeout: "1 minute" }),
  locked
)

storeSuite((name, backend) => {
  const test = makeTests(backend, "uncaught errors")
  describe(`${name}: uncaught errors of transaction effects`, () => {
    for (const tag of ["Undeclared", "OtherError", "Update"] as const) {
      test(
        `an undeclared error of the library is a crash of the handler and not its reply (${tag})`,
        Effect.gen(function*() {
          const desk = yield* start
          const error: any = yield* Effect.flip(desk.call(tag))
          assert.deepInclude(error, { _tag: "DeadLettered", attempts: 2 })
          assert.include(error.cause, "already exists")
          assert.isUndefined(yield* Tenant.transact(Transaction.get(["written"])))
        })
      )
    }

    test(
      "a declared error of the library is the reply, and undoes the handler's writes",
      Effect.gen(function*() {
        const desk = yield* start
        assert.deepInclude(yield* Effect.flip(desk.call("Declared")), { _tag: "JobExists", id: "one" })
        assert.strictEqual((yield* Tenant.transact(Work.counts)).pending, 0)
      })
    )

    test(
      "a programming mistake in a handler is a crash that names the option, whatever the call declares",
      Effect.gen(function*() {
        const error: any = yield* Effect.flip((yield* start).call("Mistake"))
        assert.strictEqual(error._tag, "DeadLettered")
        assert.include(error.cause, `"priority" must be an integer`)
      })
    )

    test(
      "an uncaught QueueFull in an update blocks the message without counting an attempt",
      Effect.gen(function*() {
        yield* Tenant.transact(Small.castTx("Keep", undefined, { tuid: ["small"] }))
        const logs = captureLogs()
        const desk = yield* Effect.provide(start, logs.layer)
        yield* Effect.forkChild(Effect.provide(desk.call("UpdateFull", { timeout: "1 minute" }), logs.layer))
        const blockages = Effect.sync(() =>
          logs.lines.filter((line) => line.includes("blocked by a full queue")).length
        )
        yield* until(blockages, (count) => count > 3)
        yield* Tenant.transact(takeRaw(Small.queue({ tuid: ["small"] }), 1))
        yield* until(desk.state, (count) => count === 1)
      })
    )
  })
})
