/** A due time in seconds would be due at once, so every operation that takes one refuses it. */
import { assert, it } from "@effect/vitest"
import { DateTime, Effect, Layer, Option, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { defectOf, define } from "../workflows/support.ts"

const { transact } = Tenant

const NOW = Date.parse("2030-01-01T00:00:00Z")
const NEXT_MONTH = Date.parse("2030-02-01T00:00:00Z")
const SECONDS = NEXT_MONTH / 1_000

class Plan extends DgenServer.Service<Plan>()("Plan", {
  hosted: true,
  state: Schema.Int,
  messages: { Renew: DgenServer.cast() }
}) {}

const tuid = ["ada"]
const plan = Plan.client({ tuid })
const Mails = Jobs.make("mails", { data: Schema.String })

const addMail = transact(Mails.add("due", "", { ifExists: "ignore" }))
const pause = (pausedUntil: DateTime.DateTime.Input) => ({ concurrencyKey: "ada", pausedUntil })

type Operation = (time: DateTime.DateTime.Input) => Effect.Effect<unknown, unknown, Tenant.Tenant>

const OPERATIONS: ReadonlyArray<readonly [name: string, option: string, Operation]> = [
  ["castLater", "at", (at) => Effect.flatMap(plan, (client) => client.castLater("Renew", { at }))],
  ["castLaterTx", "first", (first) => transact(Plan.castLaterTx("Renew", { every: "30 days", first, tuid }))],
  ["add", "scheduledAt", (scheduledAt) => transact(Mails.add(1, "", { scheduledAt }))],
  ["addAll", "scheduledAt", (scheduledAt) => transact(Mails.addAll([{ id: 1, data: "" }], { scheduledAt }))],
  ["resubmit", "scheduledAt", (scheduledAt) => transact(Mails.resubmit("due", { scheduledAt }))],
  [
    "resubmitJob",
    "scheduledAt",
    (scheduledAt) =>
      Effect.flatMap(Mails.accept(), (job) => transact(Mails.resubmitJob(Option.getOrThrow(job), { scheduledAt })))
  ],
  ["accept", "maxScheduledTime", (maxScheduledTime) => Mails.accept({ maxScheduledTime, timeout: 0 })],
  ["setLimits", "pausedUntil", (time) => transact(Mails.setLimits(pause(time)))],
  ["Admin.jobs.setLimits", "pausedUntil", (time) => transact(Admin.jobs.setLimits("mails", pause(time)))],
  ["DgenWorkflow.setLimits", "pausedUntil", (time) => transact(DgenWorkflow.setLimits(define("Flow"), pause(time)))]
]

/** Runs an operation at the time `now`, on a new store that has one due job. */
const runAt = <A, E>(now: number, operation: Effect.Effect<A, E, Tenant.Tenant>) =>
  Effect.andThen(
    TestClock.setTime(now),
    Effect.provide(Effect.andThen(addMail, operation), Layer.fresh(DgenTest.layer()))
  )

for (const [name, option, operation] of OPERATIONS) {
  it.effect(`${name} refuses ${option} in seconds, and advises milliseconds`, () =>
    Effect.gen(function*() {
      for (const time of [SECONDS, SECONDS + 0.5, NOW / 1_000 - 60, new Date(SECONDS), DateTime.makeUnsafe(SECONDS)]) {
        const message = yield* defectOf(Effect.orDie(runAt(NOW, operation(time))))
        assert.match(message, new RegExp(`InvalidOption.*\\b${option}\\b.*in seconds: multiply it by 1000`))
      }
    }))

  // An operator's pause must be in the future.
  if (name.startsWith("Admin.")) continue

  it.effect(`${name} accepts other past times as ${option}, and small times while a test's clock is near 0`, () =>
    Effect.gen(function*() {
      const year = 365 * 86_400_000
      for (const now of [0, year]) for (const time of [SECONDS, year / 1_000]) yield* runAt(now, operation(time))
      for (const time of [0, 1, -SECONDS, 86_400_000, year, NOW - 1, NEXT_MONTH]) yield* runAt(NOW, operation(time))
    }))
}

it.effect("a time in seconds leaves the timer that it would replace, which a string can set to January 1970", () =>
  runAt(
    NOW,
    Effect.gen(function*() {
      const client = yield* plan
      yield* client.castLater("Renew", { at: "1970-01-22T00:00:00Z", id: "renewal" })
      yield* client.castLater("Renew", { at: NEXT_MONTH, id: "renewal" })
      yield* Effect.flip(client.castLater("Renew", { at: SECONDS, id: "renewal" }))
      assert.deepStrictEqual((yield* client.timers).map(({ due }) => due.epochMilliseconds), [NEXT_MONTH])
    })
  ))
