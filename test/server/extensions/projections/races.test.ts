/** Tests commits of projections that another process overtakes. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Schedule } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { getEventKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { eraseProjectionErrors } from "../../../../src/internal/server/features/events/projectionRows.ts"
import { trimExpired } from "../../../../src/internal/server/features/events/removal.ts"
import { clearing, controlledProcess, overtake } from "../../../support/commits.ts"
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

race("a slow registration does not restart a projection that another process has begun", function*() {
  yield* emit([1])
  yield* overtake(project, Effect.andThen(project, caughtUp()), "origin")
  assert.deepStrictEqual(yield* listSoon, [1])
})

race("a running projection registers again after a restore has lost its registration", function*() {
  const { restore } = yield* Effect.andThen(emit([1]), backUp)
  yield* Effect.all([project, caughtUp(), restore, emit([2])])
  assert.deepStrictEqual(yield* listSoon, [1, 2])
})

race("the error of a batch does not quote an event that was purged before the error is stored", function*() {
  const failing = Feed.layerProjection("p", () => Effect.die("a secret"), { retry: Schedule.recurs(0) })
  const owner = yield* controlledProcess
  const failure = yield* owner.hold("a secret")
  yield* Effect.all([emit([1], "ada"), owner.run(run(failing)), failure.reached, Feed.purge({ prefix: ["ada"] })])
  const { lastError } = yield* owner.whileAsleep(Effect.andThen(failure.release, status()))
  assert.notInclude(lastError?.message ?? "", "a secret")
})

for (const [signal, slow] of [["a standby's probe", 1], ["the owner's answer to a probe", 0]] as const) {
  race(`${signal} does not undo the removal of a projection`, function*() {
    const processes = [yield* controlledProcess, yield* controlledProcess] as const
    for (const process of processes) {
      yield* Effect.andThen(process.run(run(Feed.layerProjection("p", () => Effect.never))), Effect.sleep(100))
    }
    const held = yield* processes[slow].hold("signal")
    const remove = Tenant.transact(Admin.projections.remove("Feed", "p"))
    yield* Effect.all([emit([1]), held.reached, processes[slow].whileAsleep(Effect.andThen(remove, held.release))])
    assert.strictEqual((yield* Effect.flip(Effect.delay(status(), 1_000)))._tag, "NameNotFound")
  })
}

race("a projection gets an event between a batch of killed events and their deletion", function*() {
  const seen: Array<unknown> = []
  const note = (item: unknown) => Effect.sync(() => void seen.push(item))
  const options = { batchSize: 1, onDelete: () => note("deletion") }
  const start = Effect.suspend(() => run(Feed.layerProjection("p", (batch) => note(batch[0]!.event), options)))
  yield* Effect.all([Effect.flatten(start), emit([1], "a"), emit([2], "b")])
  // The kill and the projection each start to delete the killed event.
  const process = yield* controlledProcess
  const deletions = yield* Effect.replicateEffect(process.hold(clearing("killed")), 2)
  yield* process.run(Effect.all([Effect.flatMap(Feed.client({ tuid: ["a"] }), ({ kill }) => kill), start]))
  const delivered = yield* Effect.delay(Effect.sync(() => [...seen]), 1_000)
  for (const { release } of deletions) yield* release
  assert.deepStrictEqual(delivered, [2, "deletion"])
})
