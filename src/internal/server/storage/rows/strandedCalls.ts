/**
 * Finds the _stranded_ calls of workflows: open calls whose message is damaged or gone. Only a message names its open call,
 * so the deletion of a damaged one would leave its execution waiting for ever. Such a call is found by elimination, if the
 * server has few enough messages to read them all.
 *
 * Snapshot reads suffice, because a message that is in none of its three places never comes back.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import { openCallOf } from "../../../queue/envelope.ts"
import type { InboxKeys } from "../../../queue/inbox.ts"
import type { QueueKeys } from "../../../queue/layout.ts"
import * as Queue from "../../../queue/queue.ts"
import * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import * as Header from "./header.ts"
import * as OpenCalls from "./openCalls.ts"

type Keys = InboxKeys & QueueKeys & {
  readonly header: Uint8Array
  readonly lockedMessageKey: (token: Uint8Array) => Uint8Array
}

const MAX_QUEUED = 1_000
const MAX_DEAD_LETTERS = 100

/** The number of calls that one transaction fails. */
const MAX_FAILED = 100

/** Returns `undefined` if the header is damaged, and so may hide a lock. */
const readLocked = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: Keys
): Effect.fn.Return<ReadonlyArray<{ readonly message: Uint8Array }> | undefined> {
  const bytes = yield* tx.get(keys.header, "snapshot")
  const header = Header.tryDecode(bytes)
  if (bytes !== undefined && header === undefined) return undefined
  const stored = header?.lock && (yield* Chunks.read(tx, keys.lockedMessageKey(header.lock.token), "snapshot"))
  return stored === undefined ? [] : [{ message: stored.bytes }]
})

/** Returns the ids of the calls whose messages are queued, locked or dead letters, or `undefined` if there are too many. */
export const readIntactCalls = (
  tx: Attempt,
  keys: Keys,
  maxQueued: number = MAX_QUEUED
): Effect.Effect<ReadonlySet<string | undefined> | undefined> =>
  Effect.map(
    allReads([
      Queue.peekBatch(tx, keys, maxQueued),
      DeadLetters.page(tx, keys, { limit: MAX_DEAD_LETTERS, cursor: undefined }),
      readLocked(tx, keys)
    ]),
    ([queued, letters, locked]) =>
      queued.isEnd && letters.cursor === undefined && locked !== undefined
        ? new Set([...queued.items, ...letters.items, ...locked].map(({ message }) => openCallOf(message)))
        : undefined
  )

/** Fails the stranded calls with `MessageRemoved`. Those that it cannot find are left to an operator, whom the tools tell. */
export const failStrandedCalls = Effect.fnUntraced(function*(tx: Attempt, keys: Keys): Effect.fn.Return<void> {
  const limit = MAX_QUEUED + MAX_DEAD_LETTERS + MAX_FAILED
  const sent = yield* OpenCalls.OpenCalls.of(keys).range(tx, { within: ["sent"], limit, snapshot: true })
  const intact = sent.length === 0 ? undefined : yield* readIntactCalls(tx, keys)
  if (intact === undefined) return
  const stranded = sent.filter(Table.isIntact).map(({ key }) => key[1]).filter((id) => !intact.has(id))
  yield* allReads(
    stranded.slice(0, MAX_FAILED).map((id) => OpenCalls.answer(tx, keys, id, { reason: "MessageRemoved" }))
  )
})
