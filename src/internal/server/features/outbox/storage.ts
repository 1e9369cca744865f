/**
 * The transactional outbox: the durable actions of each server, in order. They commit with the handler's state, so a
 * crash cannot lose one. Only the first action, the _head_, is a job, and `Heads` names it. The others wait as rows of
 * `WaitingActions`, and `NextSequences` has the sequence number for the next such row.
 *
 * 1. At most one action per server is an active job: the head. Actions therefore run one at a time in order of sequence
 *    number, which is the commit order of the transactions that requested them.
 * 2. When the head's job finishes, becomes dead or is removed, the same transaction turns the first row into a job, or
 *    deletes the server's keys in `Heads` and `NextSequences` if there is no row. It reads only up to that row, so it
 *    does not conflict with appends behind the row.
 * 3. A transaction that appends actions reads `NextSequences` with a read conflict. If that has no number, the outbox
 *    is empty, and the first action becomes a job immediately.
 * 4. The outbox is stored outside the server's prefix, so it survives when the server terminates or is killed.
 * 5. A row that cannot be decoded becomes a job with the tag "", which no action can have. No worker claims that job,
 *    so a background loop (`janitor.ts`) eventually marks it dead and the actions behind it proceed.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { packValue, unpackZeroCopy } from "../../../base/encoding/codec.ts"
import { hashString } from "../../../base/encoding/hashString.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { genericJobScope, type JobScope } from "../../../jobs/definition/model.ts"
import { TYPE_PREFIXES } from "../../../jobs/definition/typeNames.ts"
import { addEncoded } from "../../../jobs/operations/operations.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../../store/transaction/cache/reads.ts"
import { Heads, NextSequences, type OutboxEntry, Tags, WaitingActions, WaitingCount } from "./layout.ts"

/** The tag given to rows that cannot be decoded. */
export const DAMAGED_TAG = ""

/** Returns the job type for a definition name and an action tag. */
export const actionJobType = (name: string, tag: string): Tuple.Element => [TYPE_PREFIXES.action, name, tag]

/** Returns the definition name and action tag of a job type, or `undefined` if the type is not a durable action. */
export const parseActionJobType = (
  type: Tuple.Element
): { readonly name: string; readonly tag: string } | undefined => {
  if (!Array.isArray(type) || type.length !== 3 || type[0] !== TYPE_PREFIXES.action) return undefined
  const [, name, tag] = type as Array<unknown>
  return typeof name === "string" && typeof tag === "string" ? { name, tag } : undefined
}

/** Builds the job data of an action from the server's tuid and the encoded payload. */
export const encodeActionData = (tuid: Tuple.Tuple, payload: unknown) => [Tuple.pack(tuid), payload] as const

/** Extracts the server's tuid from an action's job data. Returns `undefined` if the data is malformed. */
export const decodeActionTuid = (data: unknown): Tuple.Tuple | undefined =>
  Array.isArray(data) && data.length >= 2 && isBytes(data[0])
    ? Result.getOrUndefined(Tuple.unpackResult(data[0]))
    : undefined

/** Extracts the server's tuid from the stored bytes of an action's job data. */
export const unpackActionTuid = (data: Uint8Array): Tuple.Tuple | undefined =>
  decodeActionTuid(Result.getOrUndefined(unpackZeroCopy(data)))

/** Returns the job scope of an action's tag, for operations that need no definition. */
export const actionJobScope = (tx: Attempt, name: string, tag: string): JobScope =>
  genericJobScope(tx, actionJobType(name, tag))

/** Maximum number of stored tags that are read per definition. It is far above any realistic number. */
const MAX_TAGS = 10_000

/** Reads the tags that have ever been used, sorted. This version of the application may not declare all of them. */
export const readStoredTags = (tx: Attempt, name: string): Effect.Effect<ReadonlyArray<string>> =>
  Effect.map(
    Tags.in(tx.prefix, [name]).range(tx, { limit: MAX_TAGS, snapshot: true }),
    (rows) => rows.flatMap(({ key }) => key ?? []).sort()
  )

/** Counts a waiting action in, or out if `amount` is -1. A damaged action has no tag. */
export const countWaiting = (tx: Attempt, name: string, tag: string | undefined, amount: 1 | -1): void => {
  WaitingCount.in(tx.prefix, [name]).add(tx, [], amount)
  if (tag !== undefined) Tags.in(tx.prefix, [name]).add(tx, [tag], amount)
}

/** Deletes an outbox that has no waiting action. */
export const clearOutbox = (tx: Attempt, name: string, tuid: Tuple.Tuple): void => {
  Heads.in(tx.prefix, [name]).clear(tx, [tuid])
  NextSequences.in(tx.prefix, [name]).clear(tx, [tuid])
}

/** Adds the job of a new head as running, or returns `false`. `isAlone` is whether no action waits behind it. */
export type StartHead = (entry: OutboxEntry, isAlone: boolean) => Effect.Effect<boolean>

const recordHead = (tx: Attempt, name: string, tuid: Tuple.Tuple, { id, tag }: OutboxEntry): void => {
  Heads.in(tx.prefix, [name]).set(tx, [tuid], { tag, id })
  // Adding zero creates the tag's row if it is missing, without a conflict.
  Tags.in(tx.prefix, [name]).add(tx, [tag], 0)
}

const queueHead = (tx: Attempt, name: string, tuid: Tuple.Tuple, { id, tag, ...job }: OutboxEntry) =>
  addEncoded(actionJobScope(tx, name, tag), id, { ...job, identity: id, requester: tuid })

/** Appends actions to a server's outbox in the given order. A new head that `start` does not take waits for a claim. */
export const appendToOutbox = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple,
  entries: ReadonlyArray<OutboxEntry>,
  start: StartHead = () => Effect.succeed(false)
): Effect.fn.Return<void> {
  const sequences = NextSequences.in(tx.prefix, [name])
  const waiting = WaitingActions.in(tx.prefix, [name])
  const stored = yield* sequences.read(tx, [tuid])
  let next = stored?.value
  if (stored?.damage !== undefined) {
    const [last] = yield* waiting.range(tx, { within: [tuid], limit: 1, reverse: true })
    next = (last?.key?.[1] ?? -1) + 1
  }
  for (const entry of entries) {
    if (next === undefined) {
      recordHead(tx, name, tuid, entry)
      if (!(yield* start(entry, entries.length === 1))) yield* queueHead(tx, name, tuid, entry)
      next = 0
    } else {
      waiting.set(tx, [tuid, next], entry)
      next++
      countWaiting(tx, name, entry.tag, 1)
    }
  }
  sequences.set(tx, [tuid], next!)
})

/** Makes the first row the head, or deletes the outbox's keys if there is no row. */
export const promoteNextAction = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple
): Effect.fn.Return<void> {
  const waiting = WaitingActions.in(tx.prefix, [name])
  const [row] = yield* waiting.range(tx, { within: [tuid], limit: 1 })
  if (row === undefined) return clearOutbox(tx, name, tuid)
  // A damaged action keeps its stored bytes as its payload.
  const entry = row.value ?? {
    id: `damaged-${hashString(Bytes.toHex(row.rawKey)).toString(16)}-${tx.transactionId}`,
    tag: DAMAGED_TAG,
    data: packValue(encodeActionData(
      tuid,
      Bytes.concatAll(yield* Effect.forEach(row.chunkKeys!, (key) => Effect.map(tx.get(key), (chunk) => chunk!)))
    )),
    trace: undefined
  }
  waiting.remove(tx, row)
  countWaiting(tx, name, row.value?.tag, -1)
  recordHead(tx, name, tuid, entry)
  yield* queueHead(tx, name, tuid, entry)
})

/** Returns the reads with which `advanceOutbox` finds the head and the first row. */
export const readsOfAdvance = (tx: Attempt, name: string, tuid: Tuple.Tuple): ReadonlyArray<Read> => [
  Heads.in(tx.prefix, [name]).pack([tuid]),
  { ...WaitingActions.in(tx.prefix, [name]).bounds({ within: [tuid] }), limit: 1, reverse: false }
]

/**
 * Returns the hook that promotes the next action when a job ends. The hook ignores a job that is no
 * longer the head.
 */
export const advanceOutbox =
  (name: string, tag: string) => ({ tx }: JobScope, id: Tuple.Element, data: Uint8Array): Effect.Effect<void> => {
    const tuid = unpackActionTuid(data)
    // The job's data is damaged and does not identify the server. The janitor will find that the head's job has ended,
    // and will promote the next action.
    if (tuid === undefined) return Effect.void
    return Effect.flatMap(
      Heads.in(tx.prefix, [name]).get(tx, [tuid]),
      (head) => head?.id === id && head.tag === tag ? promoteNextAction(tx, name, tuid) : Effect.void
    )
  }
