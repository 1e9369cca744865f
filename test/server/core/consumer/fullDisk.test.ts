/** Tests that a consumer whose commits fail waits for its restart delay, and does not retry in a tight loop. */
import { assert } from "@effect/vitest"
import { Effect, Schedule, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { failWith } from "../../../support/commits.ts"
import { race } from "../../../support/races.ts"
import { inTenant, interceptedTenant } from "../../support.ts"

class Tally extends DgenServer.Service<Tally>()("Tally", { state: Schema.Int, messages: { Add: DgenServer.cast() } }) {}

const behaviour = Tally.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.noReply(count + 1) }
})

/** The disk has space again after this many refused commits, so that a tight loop ends. */
const MAX_REFUSALS = 50

/** Starts the server in another process, whose commits fail while `disk.isFull` is set. */
const start = Effect.gen(function*() {
  const disk = { isFull: false, refusals: 0 }
  const tenant = yield* interceptedTenant({
    before: () => disk.isFull && ++disk.refusals <= MAX_REFUSALS ? failWith("DiskFull") : Effect.void
  })
  yield* inTenant(tenant)(Tally.start(behaviour, { tuid: ["a"], restart: Schedule.spaced("2 seconds") }))
  return { disk, tally: yield* Tally.client({ tuid: ["a"] }) }
})

race("a consumer that cannot fire a timer waits, although its previous message has left the queue", function*() {
  const { disk, tally } = yield* start
  yield* Effect.all([tally.cast("Add"), tally.castLater("Add", { delay: 200 }), Effect.sleep(100)])
  disk.isFull = true
  yield* Effect.sleep("1 second")
  disk.isFull = false
  assert.isAbove(disk.refusals, 0)
  assert.isBelow(disk.refusals, 10)
  assert.strictEqual(yield* Effect.delay(tally.state, "2 seconds"), 2)
})

race("a consumer that cannot drop an expired message does not keep skipping its delay", function*() {
  const { disk, tally } = yield* start
  disk.isFull = true
  yield* Effect.all([tally.cast("Add", undefined, { timeToLive: 100 }), Effect.sleep("1 second")])
  disk.isFull = false
  assert.isAbove(disk.refusals, 0)
  assert.isBelow(disk.refusals, 10)
  yield* Effect.sleep("2 seconds")
  assert.deepStrictEqual([yield* tally.state, yield* tally.queueLength], [0, 0])
})
