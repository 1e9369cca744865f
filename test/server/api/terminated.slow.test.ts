/** Checks in simulated time that terminated servers leave no rows once every retention period has ended. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { Tenant } from "effect-dgen"
import { Alarms, Expiries } from "../../../src/internal/server/storage/rows/alarmIndex.ts"
import { run } from "../../../src/testing/Simulation.ts"
import { inTable } from "../../support/matchers.ts"
import { accounts, serverRows } from "../hosting/accounts.ts"
import { terminations } from "../hosting/terminations.ts"
import { IDEMPOTENCY_TABLES, otherTenantLayer, type TestServices } from "../support.ts"

const idempotencyRetention = "1 minute"

const simulated = (title: string, test: Effect.Effect<void, unknown, TestServices>) =>
  it.live(title, () =>
    run({ seed: 1 }, () => Effect.provide(Effect.scoped(test), Tenant.layer(["terminated"]))).pipe(
      Effect.provide(Logger.layer([]))
    ))

const leavesNoRow = Effect.map(Effect.delay(serverRows, "3 minutes"), (rows) => assert.deepStrictEqual(rows, []))

for (const [kind, hosted] of [["started", false], ["hosted", true]] as const) {
  describe(`terminated ${kind} servers`, () => {
    simulated(
      `200 ${kind} servers that terminated leave 0 rows once their idempotency records have expired`,
      Effect.gen(function*() {
        const { open } = accounts("Account", hosted, { idempotencyRetention })
        for (let n = 0; n < 200; n++) yield* (yield* open([n])).call("Close", { idempotencyKey: "close" })
        const records = (yield* serverRows).filter(([area, , , part]) => area === "s" && part === "idem")
        assert.lengthOf(records, 200)
        yield* leavesNoRow
      })
    )

    for (const [how, terminate] of Object.entries(terminations)) {
      simulated(
        `a ${kind} server that terminates ${how} leaves no row`,
        Effect.andThen(
          Effect.suspend(() => terminate(accounts("Account", hosted, { idempotencyRetention }), [1])),
          leavesNoRow
        )
      )
    }

    simulated(
      `a ${kind} server that terminates with an idempotent call awaiting its reply leaves no row`,
      Effect.gen(function*() {
        const account = yield* accounts("Account", hosted, { idempotencyRetention }).open([1])
        yield* Effect.flip(account.call("Hang", { idempotencyKey: "hang" }))
        yield* account.call("Close")
        yield* Effect.delay(leavesNoRow, "10 minutes")
      })
    )

    simulated(
      `a terminated ${kind} server leaves no row once its durable actions have finished and expired`,
      Effect.gen(function*() {
        const sent: Array<string> = []
        const send = (text: string) => Effect.delay(Effect.sync(() => void sent.push(text)), "1 second")
        const account = yield* accounts("Account", hosted, { send }).open([1])
        yield* account.call("Mail")
        yield* account.call("Close")
        assert.deepStrictEqual(sent, [])
        yield* Effect.delay(leavesNoRow, "1 hour")
        assert.deepStrictEqual(sent, ["Account 1", "Account 2"])
      })
    )

    simulated(
      `another process deletes the idempotency records of a terminated ${kind} server whose process has ended`,
      Effect.gen(function*() {
        const { open } = accounts("Account", hosted, { idempotencyRetention })
        yield* (yield* open(["survivor"])).call("Close")
        yield* Effect.scoped(Effect.gen(function*() {
          const account = yield* Effect.provideContext(open([1]), yield* otherTenantLayer)
          yield* account.call("Close", { idempotencyKey: "close" })
        }))
        yield* leavesNoRow
      })
    )

    simulated(
      `a ${kind} server that is created again keeps its earlier idempotency records until they expire`,
      Effect.gen(function*() {
        const { open } = accounts("Account", hosted, { idempotencyRetention })
        yield* (yield* open([1])).call("Close", { idempotencyKey: "close" })
        const account = yield* open([1])
        yield* account.call("Append", "a")
        yield* account.call("Close", { idempotencyKey: "close" })
        assert.deepStrictEqual(yield* account.state, ["a"])
        yield* Effect.sleep("3 minutes")
        assert.deepStrictEqual((yield* serverRows).filter(inTable(...IDEMPOTENCY_TABLES, Alarms, Expiries)), [])
      })
    )
  })
}

simulated(
  "a timer that fires for a terminated hosted server and changes nothing leaves no row",
  Effect.gen(function*() {
    const account = yield* accounts("Account", true).open([1])
    yield* account.call("Close")
    yield* account.castLater("Ignore", { delay: "1 second" })
    yield* leavesNoRow
  })
)
