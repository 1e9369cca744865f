/** Tests when a runner of a projection gives up its lease, and when a short run takes it. */
import { assert } from "@effect/vitest"
import { Clock, DateTime, Effect, Latch, Option } from "effect"
import { Admin, Tenant } from "effect-dgen"
import {
  NO_POSITION,
  ProjectionKeys,
  TimedProbe
} from "../../../../src/internal/server/features/events/projectionRows.ts"
import { controlledProcess } from "../../../support/commits.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { caughtUp, emit, Feed, run, status } from "./feed.ts"

const HOUR = 3_600_000

const project = (handler: Effect.Effect<unknown> = Effect.void) =>
  run(Feed.layerProjection("p", () => handler, { leaseTimeout: "1 minute", shutdownGrace: 100 }))

for (
  const [probe, offsetMillis, consumed] of [
    ["from before the owner's latest progress", -HOUR, [1]],
    ["from a clock that was ahead", HOUR, []]
  ] as const
) {
  race(`a short run gives a silent owner one lease timeout, despite a probe ${probe}`, function*() {
    const owner = yield* controlledProcess
    yield* Effect.all([owner.run(project()), emit(consumed), caughtUp(), Effect.sleep(100)])
    const writeProbe = backgroundStep((tx) => {
      const probe = TimedProbe.encode({ millis: tx.timeMillis + offsetMillis, position: NO_POSITION })
      return Effect.sync(() => new ProjectionKeys(tx.prefix, "Feed", "p").notify(tx, "probe", probe))
    })
    const [, , , next] = yield* owner.whileAsleep(Effect.all([emit([2]), writeProbe, project(), Tenant.runUntilIdle()]))
    const waitMillis = DateTime.toEpochMillis(Option.getOrThrow(next)) - (yield* Clock.currentTimeMillis)
    assert.approximately(waitMillis, 60_000, 1_000)
  })
}

race("a later short run takes over from an owner that has not answered the probe of an earlier one", function*() {
  const owner = yield* controlledProcess
  yield* Effect.andThen(owner.run(project()), Effect.sleep(100))
  const shortRun = Effect.suspend(() =>
    Effect.scoped(Effect.andThen(project(), Tenant.runUntilIdle({ timeout: 1_000 })))
  )
  const [, , , { pending }] = yield* owner.whileAsleep(
    Effect.all([emit([1]), shortRun, Effect.delay(shortRun, "61 seconds"), status()])
  )
  assert.strictEqual(pending.count, 0)
})

race("the probe of a short run does not undo the removal of a projection", function*() {
  const short = yield* controlledProcess
  yield* Effect.all([project(Effect.never), emit([1]), Effect.sleep(100), short.run(project())])
  const probe = yield* short.hold("signal")
  yield* Effect.andThen(Effect.forkChild(short.run(Tenant.runUntilIdle())), probe.reached)
  yield* short.whileAsleep(Effect.andThen(Tenant.transact(Admin.projections.remove("Feed", "p")), probe.release))
  assert.strictEqual((yield* Effect.flip(Effect.delay(status(), 1_000)))._tag, "NameNotFound")
})

race("a shutdown interrupts a batch at the end of its grace", function*() {
  const [started, ended] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const stop = yield* project(Effect.ensuring(Effect.andThen(started.open, Effect.never), ended.open))
  yield* Effect.all([emit([1]), started.await, Effect.forkChild(stop), Effect.sleep(500)])
  assert.isTrue(ended.isOpen())
})

race("a runner that may start no work gives up its lease when an event arrives", function*() {
  yield* Effect.all([
    project(),
    Effect.sleep(100),
    Tenant.transact(Admin.tenants.pause()),
    emit([1]),
    Effect.sleep(100)
  ])
  const row = yield* backgroundStep((tx) => new ProjectionKeys(tx.prefix, "Feed", "p").read(tx))
  assert.isNull(row?.value?.lease)
})
