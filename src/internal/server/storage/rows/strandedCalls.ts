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
import { itemsThrough } from "./queueCounters.ts"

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

/** The messages of a server, by the ids of their open calls. */
export interface Messages {
  /** Its oldest dead letters. */
  readonly letters: ReadonlyMap<string | undefined, DeadLetters.DeadLetterRow>
  /** All that are queued, locked or dead letters, or `undefined` if there are too many. */
  readonly intact: ReadonlySet<string | undefined> | undefined
}

export const readMessages = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: Keys,
  maxQueued: number
): Effect.fn.Return<Messages> {
  // A read of the whole queue would abort a transaction that has added to it.
  const allItems = itemsThrough(keys, yield* tx.readVersion)
  const [queued, dead, locked] = yield* allReads([
    Queue.peekBatch(tx, { items: keys.items, allItems }, maxQueued),
    DeadLetters.page(tx, keys, { limit: MAX_DEAD_LETTERS, cursor: undefined }),
    readLocked(tx, keys)
  ])
  const letters = new Map(dead.items.map((letter) => [openCallOf(letter.message), letter]))
  if (!queued.isEnd || dead.cursor !== undefined || locked === undefined) return { letters, intact: undefined }
  const others = [...queued.items, ...locked].map(({ message }) => openCallOf(message))
  return { letters, intact: new Set([...letters.keys(), ...others]) }
})

/** Fails the stranded calls with `MessageRemoved`. Those that it cannot find are left to an operator, whom the tools tell. */
export const failStrandedCalls = Effect.fnUntraced(function*(tx: Attempt, keys: Keys): Effect.fn.Return<void> {
  const limit = MAX_QUEUED + MAX_DEAD_LETTERS + MAX_FAILED
  const sent = yield* OpenCalls.OpenCalls.of(keys).range(tx, { within: ["sent"], limit, snapshot: true })
  if (sent.length === 0) return
  const { intact } = yield* readMessages(tx, keys, MAX_QUEUED)
  if (intact === undefined) return
  // This transaction cannot read a message that it has sent or requeued itself, but it has then written the call's row.
  const stranded = sent.filter(Table.isIntact).filter(({ key, rawKey }) => !intact.has(key[1]) && !tx.hasSet(rawKey))
  yield* allReads(
    stranded.slice(0, MAX_FAILED).map(({ key }) => OpenCalls.answer(tx, keys, key[1], { reason: "MessageRemoved" }))
  )
})
