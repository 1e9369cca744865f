/** Tests reads and deletions of an event log that another process overtakes. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { getEventKeys, getEventLogKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { killLog, trimExpired } from "../../../../src/internal/server/features/events/removal.ts"
import { overtake } from "../../../support/commits.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { chats, tuid } from "./support.ts"

const { append, Chat, client, read, texts } = chats()
const kill = Effect.flatMap(client, ({ kill }) => kill)

race("a kill deletes a first event that was appended before its commit", function*() {
  yield* overtake(kill, append(["secret"]))
  assert.deepStrictEqual(yield* texts(), [])
})

race("a second kill deletes an event that was appended before its commit", function*() {
  yield* append(["old"])
  yield* backgroundStep((tx) => killLog(tx, getEventLogKeys(tx.prefix, "Chat", tuid)))
  yield* overtake(kill, append(["secret"]))
  assert.deepStrictEqual(yield* texts(), [])
})

race("the cursor of the last trimmed event stays valid after a slower process has trimmed fewer events", function*() {
  const trim = (limit: number) => backgroundStep((tx) => trimExpired(tx, getEventKeys(tx.prefix, "Chat"), 0, limit))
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
  yield* overtake(Tenant.transact(copy), backgroundStep((tx) => killLog(tx, getEventLogKeys(tx.prefix, "Chat", tuid))))
  assert.deepStrictEqual(yield* texts({ tuid: ["copy"] }), ["none"])
})
