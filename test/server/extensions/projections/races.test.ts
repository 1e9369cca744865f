/** Tests commits of projections that another process overtakes. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Schedule } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { getEventKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { eraseProjectionErrors } from "../../../../src/internal/server/features/events/projectionRows.ts"
import { trimExpired } from "../../../../src/internal/server/features/events/removal.ts"
import { controlledProcess, overtake } from "../../../support/commits.ts"
import { backgroundStep, backUp, race } from "../../../support/races.ts"
import { untilTrue } from "../../../support/until.ts"
import { appendToList, caughtUp, emit, eventsOf, Feed, run, status, storedList, untilAttempts } from "./feed.ts"

const project = Effect.suspend(() => run(Feed.layerProjectionTx("p", appendToList, { leaseTimeout: "1 second" })))
const listSoon = Effect.delay(storedList, "3 seconds")

/** Runs a projection that stops at its first event, and shuts it down. */
const fail = Effect.gen(function*() {
  const stop = yield* run(Feed.layerProjectionTx("p", () => Effect.die("a bug"), { retry: Schedule.recurs(0) }))
  yield* Effect.andThen(untilAttempts(1), stop)
})

race("retention keeps the events of a projection that is registered during a trim", function*() {
  yield* Effect.andThen(emit([1]), Effect.sleep(10))
  yield* overtake(backgroundStep((tx) => trimExpired(tx, getEventKeys(tx.prefix, "Feed"), 0, 10)), fail)
  assert.deepStrictEqual(yield* Effect.andThen(project, listSoon), [1])
})

race("a purge that erases the error of a projection does not undo its progress", function*() {
  yield* Effect.andThen(emit([1]), fail)
  yield* overtake(backgroundStep((tx) => eraseProjectionErrors(tx, "Feed")), Effect.andThen(project, caughtUp()))
  assert.deepStrictEqual(yield* listSoon, [1])
})

race("a process that takes over an expired lease does not repeat a batch that commits meanwhile", function*() {
  const owner = yield* controlledProcess
  const batch = yield* owner.hold("[1]")
  yield* Effect.all([emit([1]), owner.run(project), batch.reached])
  yield* owner.whileAsleep(overtake(project, batch.release, "owner"))
  assert.deepStrictEqual(yield* listSoon, [1])
})

race("a batch that commits after a reset does not undo the reset", function*() {
  const owner = yield* controlledProcess
  const batch = yield* owner.hold("[1,2]")
  yield* Effect.all([emit([1]), owner.run(project), caughtUp(), emit([2]), batch.reached])
  yield* Effect.andThen(Tenant.transact(Admin.projections.reset("Feed", "p")), batch.release)
  assert.deepStrictEqual(yield* listSoon, [1, 1, 2])
})

race("a shutdown that releases the lease does not undo a reset", function*() {
  const owner = yield* controlledProcess
  const [, stop] = yield* Effect.all([emit([1]), owner.run(project), caughtUp()])
  const release = yield* owner.hold("signal")
  yield* Effect.andThen(Effect.forkChild(stop), release.reached)
  yield* Effect.andThen(Tenant.transact(Admin.projections.reset("Feed", "p")), release.release)
  assert.strictEqual((yield* status()).pending.count, 1)
})

race("a batch that was read before a restore does not skip the events that the restore brings back", function*() {
  const [owner, seen, proceed] = [yield* controlledProcess, [] as Array<number>, Latch.makeUnsafe()]
  yield* owner.run(run(Feed.layerProjection("p", (batch) => (seen.push(...eventsOf(batch)), proceed.await))))
  yield* Effect.sleep(100)
  const { kill } = yield* Feed.client({ tuid: ["a"] })
  const [, , { restore }] = yield* owner.whileAsleep(Effect.all([emit([1], "a"), emit([2], "b"), backUp, kill]))
  yield* Effect.all([untilTrue(() => seen.length > 0), restore, proceed.open, caughtUp()])
  assert.deepStrictEqual(seen, [2, 1, 2])
})
