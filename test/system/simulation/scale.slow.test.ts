/** Tests that processes share the background work of timers and retention, and still do the share of one that fails. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { DgenServer, Jobs, Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { type Load, LOADS } from "../../../bench/scale/loads.ts"
import { measure } from "../../../bench/scale/measure.ts"
import { CleanerCursor } from "../../../src/internal/jobs/maintenance/cleaner.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { seed } from "../../support/seed.ts"
import { tenant, test } from "./counters.ts"

const range = (count: number) => Array.from({ length: count }, (_, index) => index)

describe("rows read per operation", () => {
  const loads: Record<string, Load> = {
    "a timer": LOADS.timers,
    "a late timer": LOADS["late-timers"],
    "the removal of a finished job": LOADS["job-removal"]
  }
  for (const [operation, load] of Object.entries(loads)) {
    it(`the rows read for ${operation} at most double from 2 to 12 processes`, async () => {
      const [few, many] = [await measure(load, 2, seed), await measure(load, 12, seed)]
      assert.isAtMost(many.rows, 2 * few.rows)
      assert.isAtLeast(many.rate, few.rate)
    })
  }
})

describe("the alarms of another host", () => {
  class Bell extends DgenServer.Service<Bell>()("Bell", {
    hosted: true,
    state: Schema.Int,
    messages: { Ring: DgenServer.cast() }
  }) {}
  const host = Bell.layerHost(Bell.behaviour({
    init: Effect.succeed(0),
    handlers: { Ring: (_, rings) => DgenServer.noReply(rings + 1) }
  }))
  const withClockBehind = (clock: Clock.Clock, millis: number): Clock.Clock =>
    Object.assign(Object.create(clock), {
      currentTimeMillisUnsafe: () => clock.currentTimeMillisUnsafe() - millis,
      currentTimeMillis: Effect.sync(() => clock.currentTimeMillisUnsafe() - millis)
    })

  test("a host fires the timers of a host whose clock is behind, about a second late", (world) =>
    Effect.gen(function*() {
      const bells = yield* Effect.forEach(range(200), (id) => Bell.client({ tuid: [id] }))
      const at = (yield* Clock.currentTimeMillis) + 10_000
      yield* Effect.forEach(bells, (bell) => bell.castLater("Ring", undefined, { at }), { concurrency: "unbounded" })
      const run = Layer.launch(Layer.provide(host, tenant))
      yield* world.spawn("right", run)
      yield* world.spawn("behind", Effect.updateService(run, Clock.Clock, (clock) => withClockBehind(clock, 20_000)))
      const rung = Effect.map(
        Effect.forEach(bells, (bell) => bell.state, { concurrency: "unbounded" }),
        (states) => states.filter((rings) => rings === 1).length
      )
      yield* Effect.sleep(at + 500 - (yield* Clock.currentTimeMillis))
      assert.isBelow(yield* rung, bells.length)
      yield* Effect.sleep(1_500)
      assert.strictEqual(yield* rung, bells.length)
    }))
})

describe("the cleaner", () => {
  const mail = (retention: number) => Jobs.make("mail", { data: Schema.Int, retention })
  const Mail = mail(3_600_000)
  const worker = (type: typeof Mail) =>
    Layer.launch(Layer.provide(type.layerWorker(() => Effect.void, { concurrency: 100 }), tenant))
  const hasCursor = Tenant.transact(
    Effect.flatMap(
      CurrentAttempt,
      (tx) => Effect.map(CleanerCursor.in(tx.prefix, ["mail"]).get(tx, ["finished"]), (cursor) => cursor !== undefined)
    )
  )

  // With latency, time passes between the taking of a range and its removal.
  const test = (title: string, program: (world: Simulation.World) => Effect.Effect<void, unknown, Tenant.Tenant>) =>
    it.live(
      title,
      () => Simulation.run({ seed, faults: { latencyMillis: 4 } }, (world) => Effect.provide(program(world), tenant))
    )

  test("another process removes the jobs that a killed process had taken, and leaves no cursor", (world) =>
    Effect.gen(function*() {
      yield* Tenant.transact(Effect.forEach(range(300), (id) => Mail.add(id, 0)))
      const first = yield* world.spawn("first", worker(Mail))
      yield* Effect.sleep("5 seconds")
      yield* first.kill
      const killed = yield* world.spawn("killed", worker(mail(1)))
      while (!(yield* hasCursor)) yield* Effect.sleep(1)
      yield* killed.kill
      const finished = Effect.map(Tenant.transact(Mail.counts), (counts) => counts.finished)

      yield* world.spawn("survivor", worker(mail(1)))
      yield* Effect.sleep("2 seconds")
      const left = yield* finished
      assert.isAbove(left, 0, "the killed process had finished its range")
      assert.isBelow(left, 100, "the survivor did not continue after that range")
      yield* Effect.sleep("20 seconds")
      assert.strictEqual(yield* finished, 0)
      assert.isFalse(yield* hasCursor)
    }))
})
