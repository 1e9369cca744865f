/** Tests event logs that exceed what one read or one deletion handles. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant, Transaction } from "effect-dgen"
import { getEventLogKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { killLog } from "../../../../src/internal/server/features/events/removal.ts"
import { clearing, controlledProcess } from "../../../support/commits.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { run } from "../../extensions/projections/feed.ts"
import { chats, eventRows, eventsOf, follow, numbered } from "./support.ts"

const { append, Chat, client, host } = chats()

/** Kills a log, and leaves its deletion to another process. */
const hide = (name: string) => backgroundStep((tx) => killLog(tx, getEventLogKeys(tx.prefix, "Chat", [name])))

/** Starts a projection, waits for a second, and returns the array that collects its events. */
const projected = Effect.gen(function*() {
  const seen: Array<string> = []
  yield* run(
    Chat.layerProjection("p", (batch) => Effect.sync(() => seen.push(...eventsOf(batch))), { batchSize: 1_000 })
  )
  return yield* Effect.as(Effect.sleep(1_000), seen)
})

race("a follower and a projection get an event that is larger than their pages, and the next one", function*() {
  yield* append(["large".padEnd(1_100_000), "next"])
  const follower = yield* follow((yield* client).events())
  for (const events of [yield* follower.take(2), yield* projected]) {
    assert.deepStrictEqual(events.map((event) => event.trim()), ["large", "next"])
  }
})

race("a projection gets an event that follows more bytes of killed events than a batch holds", function*() {
  const process = yield* controlledProcess
  const [seen, deletion] = [yield* process.run(projected), yield* process.hold(clearing("killed"))]
  // One commit wakes the projection only once.
  yield* backgroundStep((tx) =>
    Effect.all([
      Effect.replicateEffect(Chat.emitTx("x".repeat(3_900), { tuid: ["ada"] }), 280),
      Effect.suspend(() => killLog(tx, getEventLogKeys(tx.prefix, "Chat", ["ada"]))),
      Chat.emitTx("kept", { tuid: ["bob"] })
    ])
  )
  yield* Effect.sleep(1_000)
  assert.deepStrictEqual(seen, ["kept"])
  yield* deletion.release
})

race("a projection gets all events of a commit that has more bytes than a batch holds", function*() {
  const seen = yield* projected
  yield* Effect.andThen(append(Array(3).fill("x".repeat(600_000))), Effect.sleep(1_000))
  assert.strictEqual(seen.length, 3)
})

race("a transactional projection reports a single event whose handler writes too much", function*() {
  const value = new Uint8Array(90_000)
  yield* run(Chat.layerProjectionTx("p", () => Effect.forEach(numbered(120), (key) => Transaction.set([key], value))))
  yield* Effect.andThen(append(["a"]), Effect.sleep(50))
  assert.isDefined((yield* Tenant.transact(Admin.projections.get("Chat", "p"))).lastError)
})

race("a host deletes a killed log with more bytes than one transaction deletes", function*() {
  yield* Effect.all([Effect.replicateEffect(append(["x".repeat(4_100_000)]), 5), host, Effect.sleep(100), hide("ada")])
  assert.deepStrictEqual(yield* Effect.delay(eventRows, 1_000), [])
})

race("a host deletes more killed logs than one transaction handles", function*() {
  for (const name of numbered(20)) yield* Effect.andThen(append(["secret"], [name]), hide(name))
  yield* host
  assert.deepStrictEqual(yield* Effect.delay(eventRows, 1_000), [])
})
