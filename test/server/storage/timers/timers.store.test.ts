/**
 * Tests that each timer of a started or hosted server fires once, at its due time, in a process that runs the server.
 */
import { assert, describe } from "@effect/vitest"
import { Clock, DateTime, Effect, Layer, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { TimerIds, Timers } from "../../../../src/internal/server/storage/agenda/timerRows.ts"
import { ServerKeys } from "../../../../src/internal/server/storage/layout/layout.ts"
import { Alarms } from "../../../../src/internal/server/storage/rows/alarmIndex.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, rowsUnder, until } from "../../support.ts"

const definition = {
  state: Schema.Struct({ log: Schema.Array(Schema.String) }),
  messages: {
    Append: DgenServer.cast({ payload: { word: Schema.String } }),
    Tick: DgenServer.cast(),
    Postpone: DgenServer.cast(),
    GetLog: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}

class Started extends DgenServer.Service<Started>()("Started", { ...definition, maxTimers: 3 }) {}
class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...definition, hosted: true, maxTimers: 3 }) {}

type State = { readonly log: ReadonlyArray<string> }
const append = (state: State, word: string) => DgenServer.noReply({ log: [...state.log, word] })

const behaviours = {
  started: Started.behaviour({
    init: Effect.succeed({ log: [] }),
    handlers: {
      Append: ({ word }, state, { timer }) => append(state, timer === undefined ? word : `${word} by ${timer.id}`),
      Tick: (_, state) => append(state, "tick"),
      Postpone: (_, state) =>
        Effect.as(
          Started.castLaterSelfTx("Tick", { delay: "1 hour", id: "tick" }),
          append(state, "postponed")
        ),
      GetLog: (_, state) => DgenServer.reply(state.log, state)
    }
  }),
  hosted: Hosted.behaviour({
    init: Effect.succeed({ log: [] }),
    handlers: {
      Append: ({ word }, state, { timer }) => append(state, timer === undefined ? word : `${word} by ${timer.id}`),
      Tick: (_, state) => append(state, "tick"),
      Postpone: (_, state) =>
        Effect.as(
          Hosted.castLaterSelfTx("Tick", { delay: "1 hour", id: "tick" }),
          append(state, "postponed")
        ),
      GetLog: (_, state) => DgenServer.reply(state.log, state)
    }
  })
}

const tuid = ["reminder", 1]
const kinds = {
  started: {
    run: Effect.asVoid(Started.start(behaviours.started, { tuid })),
    client: Started.client({ tuid }),
    hosted: false
  },
  hosted: {
    run: Effect.asVoid(Layer.build(Layer.fresh(Hosted.layerHost(behaviours.hosted)))),
    client: Hosted.client({ tuid }),
    hosted: true
  }
}

const timerRows = (hosted: boolean) =>
  Effect.flatMap(CurrentTenant, ({ prefix }) => {
    const keys = new ServerKeys(prefix, tuid, { name: hosted ? "Hosted" : "Started", hosted })
    return Effect.all([
      rowsUnder(keys.agenda),
      rowsUnder(Timers.prefixOf(keys)),
      rowsUnder(TimerIds.prefixOf(keys)),
      rowsUnder(Alarms.prefixOf(keys.ref.indexes))
    ])
  })

storeSuite((name, backend) => {
  const test = makeTests(backend, "timers")
  for (const [kind, { client, hosted, run }] of Object.entries(kinds)) {
    describe(`${name}: timers of ${kind} servers`, () => {
      test(
        "timers fire in the order of their due times and leave no row",
        Effect.gen(function*() {
          const reminder = yield* client
          const soon = (yield* Clock.currentTimeMillis) + 100
          yield* reminder.castLater("Append", { word: "second" }, { at: soon + 30, id: "b" })
          yield* reminder.castLater("Append", { word: "first" }, { at: soon, id: "a" })
          yield* reminder.castLater("Append", { word: "third" }, { at: soon + 30, id: "c" })
          yield* run
          yield* until(reminder.state, (state) => state?.log.length === 3)
          assert.deepStrictEqual(yield* reminder.call("GetLog"), ["first by a", "second by b", "third by c"])
          yield* until(timerRows(hosted), (rows) => rows.every((group) => group.length === 0))
          assert.deepStrictEqual(yield* reminder.timers, [])
        })
      )

      test(
        "a server handles its queue although further timers become due during each of its commits",
        Effect.gen(function*() {
          const Busy = DgenServer.Service<unknown>()("Busy", {
            hosted: hosted as boolean,
            state: Schema.Int,
            messages: { Tick: DgenServer.cast(), Ticks: DgenServer.call({ success: Schema.Int }) }
          })
          const busy = Busy.behaviour({
            init: Effect.succeed(0),
            handlers: { Tick: (_, n) => DgenServer.noReply(n + 1), Ticks: (_, n) => DgenServer.reply(n, n) }
          })
          const startMillis = (yield* Clock.currentTimeMillis) - 1_000
          yield* Tenant.transact(Effect.forEach(Array(50).keys(), (n) => {
            return Busy.castLaterTx("Tick", { every: "1 second", first: startMillis + 20 * n, tuid })
          }))
          const slow = inTenant(yield* interceptedTenant({ before: () => Effect.sleep(25) }))
          yield* slow(hosted ? Effect.asVoid(Layer.build(Busy.layerHost(busy))) : Busy.start(busy, { tuid }))
          const client = yield* Busy.client({ tuid })
          yield* until(client.queueLength, (length) => length > 0)
          assert.isAbove(yield* client.call("Ticks", undefined, { timeout: "20 seconds" }), 0)
        })
      )

      test(
        "timers that became due while no process ran the server fire when the server starts",
        Effect.gen(function*() {
          const reminder = yield* client
          yield* reminder.castLater("Tick", { at: DateTime.makeUnsafe(1_000) })
          yield* reminder.castLater("Tick", undefined, { at: new Date(2_000) })
          yield* run
          yield* until(reminder.state, (state) => state?.log.length === 2)
        })
      )

      test(
        "setting a timer with an existing id replaces the earlier timer",
        Effect.gen(function*() {
          const reminder = yield* client
          yield* reminder.castLater("Append", { word: "old" }, { delay: 0, id: "one" })
          yield* reminder.castLater("Append", { word: "new" }, { delay: 0, id: "one" })
          yield* run
          yield* until(reminder.state, (state) => state?.log.length === 1)
          assert.deepStrictEqual(yield* reminder.call("GetLog"), ["new by one"])
        })
      )

      test(
        "a repeating timer that is set with ifExists ignore fires although restarts come more often than its period",
        Effect.gen(function*() {
          const reminder = yield* client
          const restart = Effect.gen(function*() {
            yield* run
            yield* reminder.castLater("Tick", { every: "1 second", id: "replaced" })
            yield* reminder.castLater("Append", { word: "kept" }, { every: "1 second", id: "k", ifExists: "ignore" })
            yield* Effect.sleep("300 millis")
          })
          for (let i = 0; i < 9; i++) yield* Effect.scoped(restart)
          assert.includeMembers([...(yield* reminder.state)!.log], ["kept by k"])
          assert.strictEqual((yield* reminder.timers).length, 2)
        })
      )

      test(
        "ifExists ignore keeps the earlier timer, also at maxTimers, and sets the timer again after it was handled",
        Effect.gen(function*() {
          const reminder = yield* client
          const set = (word: string) =>
            reminder.castLater("Append", { word }, { delay: 0, id: "a", ifExists: "ignore" })
          yield* set("first")
          for (const id of ["b", "c"]) yield* reminder.castLater("Tick", { delay: "1 day", id })
          assert.strictEqual(yield* set("ignored"), "a")
          yield* run
          yield* until(reminder.state, (state) => state?.log.length === 1)
          yield* set("second")
          yield* until(reminder.state, (state) => state?.log.length === 2)
          assert.deepStrictEqual(yield* reminder.call("GetLog"), ["first by a", "second by a"])
          for (const options of [{ id: "d", ifExists: "error" as "ignore" }, { ifExists: "ignore" as const }]) {
            const invalid = reminder.castLater("Tick", { delay: 0, ...options })
            assert.deepInclude(yield* Effect.flip(invalid), { _tag: "InvalidOption", option: "ifExists" })
          }
        })
      )

      test(
        "replacing a timer discards its message if the message is enqueued but not yet handled",
        Effect.gen(function*() {
          const reminder = yield* client
          // Both timer messages are enqueued in this order. Handling the first message replaces the second timer.
          yield* reminder.castLater("Postpone", { at: 1_000 })
          yield* reminder.castLater("Tick", { at: 2_000, id: "tick" })
          yield* run
          yield* until(reminder.state, (state) => state?.log.length === 1)
          yield* reminder.cast("Append", { word: "end" })
          yield* until(reminder.state, (state) => state?.log.includes("end") === true)
          assert.deepStrictEqual(yield* reminder.call("GetLog"), ["postponed", "end"])
          assert.deepStrictEqual((yield* reminder.timers).map(({ id, tag }) => [id, tag]), [["tick", "Tick"]])
        })
      )

      test(
        "a cancelled timer does not fire",
        Effect.gen(function*() {
          const reminder = yield* client
          const id = yield* reminder.castLater("Tick", { delay: 0 })
          assert.isTrue(yield* reminder.cancelTimer(id))
          assert.isFalse(yield* reminder.cancelTimer(id))
          yield* run
          yield* reminder.cast("Append", { word: "end" })
          yield* until(reminder.state, (state) => state?.log.length === 1)
          assert.deepStrictEqual(yield* reminder.call("GetLog"), ["end"])
        })
      )

      test(
        "an earlier timer set by another process wakes a server that waits for a later timer",
        Effect.gen(function*() {
          yield* run
          const reminder = yield* client
          yield* reminder.castLater("Tick", { delay: "1 hour" })
          yield* inTenant(yield* otherTenantLayer)(
            Effect.flatMap(client, (other) => other.castLater("Tick", { delay: 10 }))
          )
          yield* until(reminder.state, (state) => state?.log.length === 1)
          assert.lengthOf(yield* reminder.timers, 1)
        })
      )

      test(
        "a repeating timer stays aligned to its first occurrence and does not replay earlier occurrences",
        Effect.gen(function*() {
          const reminder = yield* client
          const now = yield* Clock.currentTimeMillis
          const first = now - 10 * 3_600_000 - 1_000
          yield* reminder.castLater("Append", { word: "hour" }, { every: "1 hour", first, id: "hour" })
          const [before] = yield* reminder.timers
          assert.strictEqual((DateTime.toEpochMillis(before!.due) - first) % 3_600_000, 0)
          assert.isAbove(DateTime.toEpochMillis(before!.due), now)
          yield* reminder.cancelTimer("hour")
          yield* reminder.castLater("Tick", { every: "1 second", first: now, id: "second" })
          yield* run
          yield* until(reminder.state, (state) => (state?.log.length ?? 0) >= 2)
          const [after] = yield* reminder.timers
          assert.strictEqual((DateTime.toEpochMillis(after!.due) - now) % 1_000, 0)
          assert.isTrue(yield* reminder.cancelTimer("second"))
          assert.deepStrictEqual(yield* reminder.timers, [])
        })
      )

      test(
        "invalid timer arguments are rejected and nothing is written",
        Effect.gen(function*() {
          const reminder = yield* client
          const set = (options: unknown) => Effect.flip(reminder.castLater("Tick", options as never))
          const cases: ReadonlyArray<readonly [string, unknown]> = [
            ["options", undefined],
            ["options", "soon"],
            ["delay", {}],
            ["delay", { delay: -1 }],
            ["delay", { delay: "soon" }],
            ["delay", { delay: Infinity }],
            ["delay", { delay: Number.NaN }],
            ["delay", { delay: new Date("2040-01-01") }],
            ["delay", { delay: { minute: 30 } }],
            ["delay", { delay: { hours: 1, minutes: Number.NaN } }],
            ["delay", { delay: 8.64e15 }],
            ["every", { every: 8.64e15 }],
            ["at", { at: "no time" }],
            ["at", { at: "in 5" }],
            ["at", { at: { minutes: 30 } }],
            ["at", { at: { hour: 9 } }],
            ["at", { at: true }],
            ["cron", { cron: "constructor" }],
            ["at", { delay: 1, at: 1 }],
            ["every", { every: 0 }],
            ["every", { every: 999 }],
            ["every", { every: Number.NaN }],
            ["first", { every: 1_000, first: "never" }],
            ["missed", { every: 1_000, missed: "all" }],
            ["cron", { cron: "no cron" }],
            ["cron", { cron: "0 0 31 2 *" }],
            ["timeZone", { cron: "0 0 * * *", timeZone: "Mars/Olympus" }],
            ["id", { delay: 1, id: "" }],
            ["id", { delay: 1, id: "x".repeat(257) }],
            ["id", { delay: 1, id: "\ud800" }],
            ["id", { delay: 1, id: 7 }],
            ["first", { delay: 1, first: 0 }]
          ]
          for (const [option, options] of cases) {
            const error = yield* set(options)
            assert.deepInclude({ ...error }, { _tag: "InvalidOption", option }, JSON.stringify(options))
          }
          assert.include((yield* set({ cron: "0 0 * * *", tz: "UTC" })).message, "Did you mean timeZone?")
          assert.include((yield* set({ delay: 1, first: 0 })).message, "Set first on a timer that uses every")
          assert.strictEqual((yield* Effect.flip(reminder.cancelTimer("x".repeat(20_000))))._tag, "InvalidOption")
          const call = yield* Effect.flip(reminder.castLater("GetLog" as never, { delay: 1 } as never))
          assert.deepInclude(call, { _tag: "InvalidOption", option: "tag" })
          assert.deepStrictEqual((yield* timerRows(hosted)).map((rows) => rows.length), [0, 0, 0, 0])
        })
      )

      test(
        "timers that are set concurrently for the same time all fire",
        Effect.gen(function*() {
          const reminder = yield* client
          const at = (yield* Clock.currentTimeMillis) - 1_000
          // With an earlier timer that splits the agenda, the two concurrent transactions write no shared key.
          yield* reminder.castLater("Append", { word: "x".repeat(2_000) }, { at: at - 1 })
          let isFirst = true
          const intercepted = yield* interceptedTenant({
            before: () => {
              if (!isFirst) return Effect.void
              isFirst = false
              return Effect.orDie(Effect.asVoid(reminder.castLater("Tick", { at })))
            }
          })
          yield* inTenant(intercepted)(Effect.flatMap(client, (other) => other.castLater("Tick", { at })))
          assert.lengthOf(yield* reminder.timers, 3)
          yield* run
          yield* until(reminder.state, (state) => state?.log.length === 3)
        })
      )

      test(
        "setting more than maxTimers timers fails with TooManyTimers",
        Effect.gen(function*() {
          const reminder = yield* client
          for (const id of ["a", "b", "c"]) yield* reminder.castLater("Tick", { delay: "1 hour", id })
          const error = yield* Effect.flip(reminder.castLater("Tick", { delay: "1 hour" }))
          assert.strictEqual(error._tag, "TooManyTimers")
          yield* reminder.castLater("Tick", { delay: "2 hours", id: "c" })
          yield* reminder.cancelTimer("a")
          yield* reminder.castLater("Tick", { delay: "1 hour" })
        })
      )
    })
  }
})
