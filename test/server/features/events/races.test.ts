/** Tests reads and deletions of an event log that another process overtakes. */
import { assert } from "@effect/vitest"
import { Effect, Stream } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { followLog } from "../../../../src/internal/server/features/events/followedLog.ts"
import { getEventKeys, getEventLogKeys } from "../../../../src/internal/server/features/events/layout.ts"
import {
  cleanKilledLog,
  killLog,
  terminateLog,
  trimExpired
} from "../../../../src/internal/server/features/events/removal.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { interceptCommits, overtake } from "../../../support/commits.ts"
import { containing } from "../../../support/matchers.ts"
import { backgroundStep, backUp, race } from "../../../support/races.ts"
import { atOnce } from "../../../support/within.ts"
import { otherTenantLayer } from "../../support.ts"
import { chats, errorTag, eventRows, eventsOf, follow, tuid } from "./support.ts"

const { append, Chat, client, host, read, texts } = chats()
const kill = Effect.flatMap(client, ({ kill }) => kill)

/** The two steps of a kill. */
const hide = backgroundStep((tx) => killLog(tx, getEventLogKeys(tx.prefix, "Chat", tuid)))
const clean = backgroundStep((tx) => cleanKilledLog(tx, getEventLogKeys(tx.prefix, "Chat", tuid)))

const terminate = backgroundStep((tx) => terminateLog(tx, getEventLogKeys(tx.prefix, "Chat", tuid)))
const trim = (limit = 10) => backgroundStep((tx) => trimExpired(tx, getEventKeys(tx.prefix, "Chat"), 0, limit))
const firstCursor = Effect.map(read(), ({ items }) => items[0]!.cursor)

race("a kill deletes a first event that was appended before its commit", function*() {
  yield* overtake(kill, append(["secret"]))
  assert.deepStrictEqual(yield* texts(), [])
})

race("a second kill deletes an event that was appended before its commit", function*() {
  yield* append(["old"])
  yield* hide
  yield* overtake(kill, append(["secret"]))
  assert.deepStrictEqual(yield* texts(), [])
})

race("the cursor of the last trimmed event stays valid after a slower process has trimmed fewer events", function*() {
  yield* append(["a", "b"])
  const { cursor } = (yield* read()).items[1]!
  yield* Effect.all([Effect.sleep(10), overtake(trim(1), trim(2)), append(["c"])])
  assert.deepStrictEqual(yield* texts({ cursor }), ["c"])
})

race("a transaction does not copy the events of a server that was killed before its commit", function*() {
  yield* append(["secret", "later"])
  const copy = Effect.flatMap(
    Chat.readEvents({ tuid, limit: 1 }),
    ({ items }) => Chat.emitTx(items[0]?.event ?? "none", { tuid: ["copy"] })
  )
  yield* overtake(Tenant.transact(copy), hide)
  assert.deepStrictEqual(yield* texts({ tuid: ["copy"] }), ["none"])
})

for (
  const [removal, before, slow] of [
    ["the deletion of a killed log", hide, clean],
    ["the termination of a server whose events have expired", trim(), terminate],
    ["the expiry of a terminated server's last event", terminate, trim(1)]
  ] as const
) {
  race(`an event that is appended during ${removal} is kept`, function*() {
    yield* Effect.all([
      append(["old"]),
      before,
      overtake(Effect.asVoid<unknown, unknown, Tenant.Tenant>(slow), append(["new"]))
    ])
    assert.deepStrictEqual(yield* texts(), ["new"])
  })
}

race("the deletion of a killed log does not reveal the events of a second kill", function*() {
  yield* Effect.all([append(["old"]), hide, append(["secret"]), overtake(clean, hide)])
  assert.deepStrictEqual(yield* texts(), [])
})

race("two processes can delete the same killed log", function*() {
  yield* Effect.all([append(["old"]), hide, overtake(clean, clean)])
  assert.deepStrictEqual(yield* eventRows, [])
})

race("a server that terminates during the expiry of its last event leaves no row", function*() {
  yield* Effect.all([append(["old"]), overtake(trim(), terminate)])
  assert.deepStrictEqual(yield* eventRows, [])
})

race("a server that is created again during the expiry of its last event keeps that event's cursor", function*() {
  const [, cursor] = yield* Effect.all([append(["old"]), firstCursor, terminate, host])
  assert.deepStrictEqual(yield* texts(), ["old"])
  yield* overtake(trim(), (yield* client).call("Say", []))
  assert.deepStrictEqual(yield* texts({ cursor }), [])
})

race("a killed event that expires before it is deleted leaves neither a valid cursor nor a row", function*() {
  const [, cursor] = yield* Effect.all([append(["old"]), firstCursor, hide, trim()])
  assert.strictEqual(yield* errorTag(read({ cursor })), "CursorExpired")
  assert.deepStrictEqual(yield* Effect.andThen(clean, eventRows), [])
})

race("the deletion of a killed log keeps the cursor of a later event that has expired", function*() {
  yield* Effect.all([append(["old"]), hide, append(["new"])])
  const [cursor] = yield* Effect.all([firstCursor, trim(), clean])
  assert.deepStrictEqual(yield* texts({ cursor }), [])
})

race("a slow follower gets no event that another follower has read before a restore lost it", function*() {
  const start = Effect.flatMap(client, ({ events }) => Stream.toPull(events()))
  const [slow, fast] = yield* Effect.all([start, start])
  const [, { restore }] = yield* Effect.all([append(["kept"]), backUp, slow, fast, Effect.sleep(100)])
  yield* Effect.all([append(["lost"]), fast, restore, append(["new"])])
  assert.deepStrictEqual(eventsOf(yield* slow), ["new"])
})

race("a follower learns of a kill before the events are deleted", function*() {
  const follower = yield* follow((yield* client).events())
  yield* Effect.all([append(["old"]), follower.take(), Effect.sleep(100), hide])
  assert.strictEqual(yield* atOnce(errorTag(follower.take())), "CursorExpired")
})

/** Returns the function with which a follower reads the page after an event. */
const joinLog = Effect.flatMap(
  CurrentTenant,
  (tenant) => followLog(tenant, getEventLogKeys(tenant.prefix, "Chat", tuid))
)

race("a follower gets an event that is appended between its read and its wait", function*() {
  const nextPage = yield* joinLog
  const { changed } = yield* Effect.delay(nextPage(undefined), 100)
  yield* Effect.all([append(["new"]), Effect.sleep(100), atOnce(changed!)])
  assert.lengthOf((yield* nextPage(undefined)).events, 1)
})

race("a read that a kill overtakes is not shared with a follower that asks after the kill", function*() {
  const backend = yield* Backend.Backend
  const isEvent = containing("event")
  // Only the reads of events are slow, so the process hears of the kill at once.
  const begin = Effect.map(
    interceptCommits(backend, (_, commit) => commit).begin,
    (driver): Backend.DriverTransaction => ({
      ...driver,
      getRange: (...range) => Effect.tap(driver.getRange(...range), Effect.sleep(isEvent(range[0]) ? 1_000 : 0))
    })
  )
  const process = yield* Effect.provideService(otherTenantLayer, Backend.Backend, { ...backend, begin })
  const [, nextPage] = yield* Effect.all([append(["secret"]), Effect.provide(joinLog, process), Effect.sleep(100)])
  yield* Effect.all([nextPage(undefined), Effect.delay(hide, 100)], { concurrency: 2 })
  assert.isEmpty((yield* nextPage(undefined)).events)
})
