/** Tests the firing of timers that are large or damaged, or whose messages take the lock. */
import { assert } from "@effect/vitest"
import { Clock, Cron, DateTime, Effect } from "effect"
import { MemoryBackend, Tenant } from "effect-dgen"
import { TimerIds, Timers } from "../../../../src/internal/server/storage/agenda/timerRows.ts"
import { inTable } from "../../../support/matchers.ts"
import { race } from "../../../support/races.ts"
import { makeTests, overwrite, rowsUnder, scan, serverKeys } from "../../support.ts"
import { gate, kinds } from "../idempotency/support.ts"
import { address, makeReminders } from "./reminders.ts"

const test = makeTests(MemoryBackend.layer, "firing")

const { client, Reminders, run } = makeReminders()

/** The default size of the message gives the timer rows of its own. */
const set = (id: string, delay: number, bytes = 2_000) =>
  Tenant.transact(Reminders.castLaterTx("Ring", { text: id.padEnd(bytes) }, { ...address, id, delay }))

const rungSoon = Effect.map(Effect.flatMap(client, ({ state }) => Effect.delay(state, 3_000)), (state) => state?.rung)

const damageFirstRow = Effect.fnUntraced(function*(table: typeof Timers | typeof TimerIds) {
  const [row] = yield* rowsUnder(table.prefixOf(yield* serverKeys(address.tuid, "Reminders")))
  yield* overwrite([{ op: "set", key: row!.key, value: Uint8Array.of(0xc1) }])
})

for (
  const [declare, limit, bytes] of [[test, "one firing", 510_000], [test.slow, "a transaction", 3_400_000]] as const
) {
  declare(
    `due timers all fire although their messages exceed the size of ${limit}`,
    Effect.gen(function*() {
      yield* Effect.forEach("abc", (id) => set(id, 1, bytes))
      yield* Effect.delay(run, 10)
      assert.deepStrictEqual(yield* rungSoon, ["a", "b", "c"])
    })
  )
}

race("a timer fires although those of other servers fill the transaction that finds its alarm", function*() {
  const tuids = [["ada"], ["bob"], ["eve"]]
  for (const tuid of tuids) {
    yield* Tenant.transact(Reminders.castLaterTx("Ring", { text: "a".padEnd(510_000) }, { tuid, delay: 1_000 }))
  }
  yield* Effect.all([Effect.sleep(2_000), run, Effect.sleep(500)])
  for (const tuid of tuids) assert.deepStrictEqual((yield* (yield* Reminders.client({ tuid })).state)?.rung, ["a"])
})

/** Returns a `Cron` that needs both a day and a weekday, and whose first occurrence is within two seconds. */
const cronOfToday = Effect.map(Clock.currentTimeMillis, (now) => {
  const first = Math.ceil(now / 1_000) * 1_000 + 1_000
  const { day, hour, minute, second, weekDay } = DateTime.toPartsUtc(DateTime.makeUnsafe(first))
  const time = { seconds: [second], minutes: [minute], hours: [hour], tz: DateTime.zoneMakeNamedUnsafe("UTC") }
  return { first, weekDay, cron: Cron.make({ ...time, days: [day], months: [], weekdays: [weekDay], and: true }) }
})

test(
  "a timer with a Cron that needs both a day and a weekday is still due on such a date after it has fired",
  Effect.gen(function*() {
    const reminders = yield* client
    const { cron, first } = yield* cronOfToday
    yield* Effect.andThen(reminders.castLater("Ring", { text: "a" }, { cron }), run)
    assert.deepStrictEqual(yield* rungSoon, ["a"])
    const [timer] = yield* reminders.timers
    assert.deepStrictEqual(DateTime.toDate(timer!.due), Cron.next(cron, first))
  })
)

test(
  "a timer does not fire on a date that only its stored text has, to which an older release has moved it",
  Effect.gen(function*() {
    const reminders = yield* client
    const { cron, first, weekDay } = yield* cronOfToday
    yield* reminders.castLater("Ring", { text: "a".padEnd(2_000) }, { cron })
    // The timer's identity gets another weekday, while its text and its due time stay.
    const [row] = yield* rowsUnder(Timers.prefixOf(yield* serverKeys(address.tuid, "Reminders")))
    const value = Buffer.from(row!.value)
    value.write(String((weekDay + 1) % 7), value.indexOf(`${weekDay} and UTC`))
    yield* Effect.andThen(overwrite([{ op: "set", key: row!.key, value: Uint8Array.from(value) }]), run)
    assert.isUndefined(yield* rungSoon)
    const [timer] = yield* reminders.timers
    assert.isAbove(DateTime.toEpochMillis(timer!.due), first)
  })
)

test(
  "a damaged timer is deleted, and does not keep a later one from firing",
  Effect.gen(function*() {
    yield* Effect.all([set("a", 100), set("b", 200), damageFirstRow(Timers), run])
    assert.deepStrictEqual(yield* rungSoon, ["b"])
    assert.isEmpty((yield* scan(address.tuid)).filter(inTable(Timers)))
  })
)

for (const [form, text] of [["packed", ""], ["split", " ".repeat(2_000)]] as const) {
  race(
    `repeating timers of a ${form} agenda leave nothing when they are replaced, cancelled or terminated`,
    function*() {
      const server = yield* run
      for (const id of "aabc") {
        yield* Effect.andThen(server.castLater("Ring", { text }, { id, every: 1_000 }), Effect.sleep(1_100))
      }
      yield* Effect.andThen(server.call("Cancel", "b"), server.cast("End"))
      assert.deepStrictEqual(yield* Effect.delay(scan(address.tuid), 100), [])
    }
  )
}

race("a timer that is set again after its id record was damaged fires only at its new time", function*() {
  yield* Effect.all([set("a", 100), damageFirstRow(TimerIds), set("a", 5_000), run])
  assert.deepStrictEqual((yield* rungSoon) ?? [], [])
  assert.deepStrictEqual(yield* rungSoon, ["a"])
})

race("the message of a timer is handled again after its lock was broken", function*() {
  const { locked, release, started } = yield* gate
  const server = yield* Effect.andThen(kinds.hosted.run({}, locked), kinds.hosted.client)
  yield* Effect.andThen(server.castLater("WorkCast", { item: "once" }, { delay: 1 }), started)
  yield* Effect.andThen(Tenant.transact(kinds.hosted.unlock), release())
  assert.include((yield* Effect.delay(server.state, 3_000))!.done, "worked once")
})

/** Returns a server that is locked by the message of a timer that repeats every second. */
const lockedByTimer = Effect.gen(function*() {
  const { locked, started } = yield* gate
  yield* kinds.hosted.run({ shutdownGrace: 0 }, locked)
  const server = yield* kinds.hosted.client
  yield* Effect.andThen(server.castLater("WorkCast", { item: "tick" }, { id: "tick", every: 1_000 }), started)
  return server
})

race("a repeating timer fires while the message of another one holds the lock", function*() {
  const server = yield* lockedByTimer
  yield* server.castLater("Note", { item: "other", times: 1 }, { id: "other", every: 1_000 })
  // The length includes the message that holds the lock.
  assert.strictEqual(yield* Effect.delay(server.queueLength, 3_000), 2)
})

race("a repeating timer sends no second message while its first is back in the queue after a broken lock", function*() {
  const server = yield* lockedByTimer
  yield* server.cast("WorkCast", { item: "next" })
  yield* Tenant.transact(kinds.hosted.unlock)
  assert.strictEqual(yield* Effect.delay(server.queueLength, 3_000), 2)
})
