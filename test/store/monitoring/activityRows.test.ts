/** The stored activity keeps every count of the last 50 hours that were written, and nothing else. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { emptyValues, Hours, readActivity, writeActivity } from "../../../src/internal/store/monitoring/activityRows.ts"
import { overtake } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"

const useTenant = Tenant.transact(Jobs.make("mail", { data: Schema.Null }).add("a", null))

const countMessage = (hour: number) =>
  backgroundStep((tx) => writeActivity(tx, hour * 3_600_000, [[["tenant"], { ...emptyValues(), messages: 1 }]]))

/** Returns the messages of each hour from 0 to 2 that has some. */
const messagesByHour = Effect.map(
  backgroundStep((tx) => readActivity(tx, ["tenant"], 0, 120)),
  (rows) => Object.fromEntries(rows.map(([minute, { messages }]) => [minute / 60, messages]))
)

race("the 51st hour of activity deletes only the first, however often each was written", function*() {
  const hours = Array.from({ length: 50 }, (_, hour) => hour)
  yield* Effect.andThen(useTenant, Effect.forEach([...hours, 1], countMessage))
  assert.deepStrictEqual(yield* messagesByHour, { 0: 1, 1: 2, 2: 1 })
  yield* countMessage(50)
  assert.deepStrictEqual(yield* messagesByHour, { 1: 2, 2: 1 })
})

race("two processes that store a tenant's first activity at once keep both counts", function*() {
  yield* Effect.andThen(useTenant, overtake(countMessage(0), countMessage(0)))
  assert.deepStrictEqual(yield* messagesByHour, { 0: 2 })
})

race("a damaged list of hours leaves no activity that would never be deleted", function*() {
  const damage = backgroundStep((tx) => Effect.sync(() => tx.set(Hours.in(tx.prefix, []).prefix, Uint8Array.of(1))))
  yield* Effect.all([useTenant, countMessage(0), damage, countMessage(1)])
  assert.deepStrictEqual(yield* messagesByHour, { 1: 1 })
})

race("a tenant without a definition or a job type gets no activity", function*() {
  assert.isEmpty(yield* Effect.andThen(countMessage(0), messagesByHour))
})
