/** Tests that a job's data stays readable, and its secrets hidden, when schemas disagree about it. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Option, Schema, SchemaTransformation } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { DATA_LIMIT_BYTES } from "../../src/internal/jobs/definition/model.ts"
import { backUp, race } from "../support/races.ts"
import { acceptNow, openLayer } from "./support.ts"

const { transact } = Tenant
const version = <A, I>(data: Schema.Codec<A, I>) => Jobs.make("work", { data })

/** A worker takes a job with an undeclared field only if that job is older than the worker's first start. */
const acceptAsFirstWorker = <A>(type: Jobs.JobType<A>) => Effect.delay(acceptNow(type), 10)

describe("update", () => {
  race("it refuses data that its schema encodes but cannot decode", function*() {
    const work = version(Schema.String.pipe(Schema.decodeTo(Schema.NonEmptyString, SchemaTransformation.trim())))
    const job = yield* Effect.andThen(transact(work.add("a", "first")), acceptNow(work))
    assert.include(String(yield* Effect.exit(transact(work.update(job!, " ")))), "InvalidData")
    assert.strictEqual(yield* transact(work.getData("a")), "first")
  })

  race("it drops a field of a newer schema that would turn the data into another member of a union", function*() {
    const Refund = Schema.Struct({ cents: Schema.Literal(0), reason: Schema.String })
    const older = version(Schema.Union([Refund, Schema.Struct({ cents: Schema.Int })]))
    const newer = version(Schema.Struct({ cents: Schema.Int, reason: Schema.String }))
    const job = yield* Effect.andThen(
      transact(newer.add("a", { cents: 5, reason: "order" })),
      acceptAsFirstWorker(older)
    )
    yield* transact(older.update(job!, { cents: 0 }))
    assert.deepStrictEqual(yield* transact(older.getData("a")), { cents: 0 })
  })

  race("it drops the fields of a newer schema if the data would be too large with them", function*() {
    const older = version(Schema.Struct({ text: Schema.String }))
    const newer = version(Schema.Struct({ text: Schema.String, note: Schema.optionalKey(Schema.String) }))
    const half = "x".repeat(DATA_LIMIT_BYTES / 2)
    const job = yield* Effect.andThen(transact(newer.add("a", { text: "", note: half })), acceptAsFirstWorker(older))
    yield* transact(older.update(job!, { text: half }))
    assert.hasAllKeys(yield* transact(newer.getData("a")), ["text"])
  })
})

race("accept with a future maxScheduledTime respects the delay of an undecodable job", function*() {
  const [older, newer] = [version(Schema.String), version(Schema.Int)]
  yield* Effect.andThen(transact(newer.add("a", 1)), older.accept({ timeout: "1 minute" }))
  const maxScheduledTime = (yield* Clock.currentTimeMillis) + 3_600_000
  assert.isTrue(Option.isNone(yield* newer.accept({ maxScheduledTime, timeout: 0 })))
  assert.isTrue(Option.isSome(yield* newer.accept({ timeout: "1 hour" })))
})

race("a worker declares its secrets again after the store has returned to an earlier version's manifest", function*() {
  const older = version(Schema.Struct({ pin: Schema.String }))
  const newer = version(Schema.Struct({ pin: Schema.Redacted(Schema.String) }))
  yield* transact(older.add("a", { pin: "1234" }, { delay: "1 hour" }))
  yield* Effect.provide(Effect.sleep(10), older.layerWorker(() => Effect.void))
  const { restore } = yield* backUp
  yield* Effect.all([openLayer(newer.layerWorker(() => Effect.void)), Effect.sleep(10), restore])
  assert.deepInclude((yield* transact(Admin.jobs.get("work", "a"))).data, { value: { pin: "<redacted>" } })
})
