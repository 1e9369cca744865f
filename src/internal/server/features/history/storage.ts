/**
 * The history of a server: its latest handled messages, from which an operator can see what it has done
 * (`docs/decisions/0028-administration.md`). Entries have increasing positions, and an append clears the oldest.
 *
 * The history is only a diagnostic aid, so it must not make transactions conflict that otherwise would not. That is why
 * it has no counter of positions (2), and leaves some calls out (4).
 *
 * Owner: each transaction attempt owns the entries that it appends, and writes them just before its commit.
 *
 * 1. A server has entries only if its header (the row with its state's version) has `historyLength`. So if a definition
 *    no longer keeps a history, the header shows whether there is one to delete. Every writer has a read conflict on
 *    the header, so no entry outlives the server.
 * 2. A writer reads the last position without a conflict, continues after it, and clears positions that are
 *    `historyLength` or more before its own. Two transactions that change neither the state nor the queue can both
 *    commit, and then use the same position. Their keys still differ, and readers skip the surplus entries.
 * 3. An entry contains no redacted part of its payload, and has a bounded size.
 * 4. A transaction that only reads does not record its `callTx` calls. That write would make it conflict with the
 *    writers of the servers that it has called. If it records its own server's messages, it keeps only the read
 *    conflict on that server's header.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Tuple from "../../../../Tuple.ts"
import { renderValue } from "../../../base/display/valueRenderer.ts"
import { packValue, unpackValue } from "../../../base/encoding/codec.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import type { Mask } from "../../../base/redaction/mask.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import { isCount } from "../../../store/table/limits.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import { type Attempt, TRANSACTION_ID_BYTES } from "../../../store/transaction/attempt/attempt.ts"
import { commitBuffer } from "../../../store/transaction/attempt/commitBuffer.ts"
import { MIN_HIT_STREAK, speculate } from "../../../store/transaction/reads/speculation.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import * as Header from "../../storage/rows/header.ts"
import { writeHeader } from "../../storage/state/stateWrite.ts"

const OUTCOMES = [
  "reply",
  "noReply",
  "error",
  "stop",
  "rejected",
  "crash",
  "deadLettered",
  "expired",
  "removed"
] as const

/**
 * How a message in a server's history ended.
 *
 * - `reply`, `noReply`, `stop`: the outcome that the handler returned.
 * - `error`: the handler failed with the call's declared error.
 * - `rejected`: the call violated a unique index.
 * - `crash`: the locked handler crashed, and the message was not retried.
 * - `deadLettered`: the message was moved to the dead letters.
 * - `expired`: the message's `timeToLive` ended before it was handled.
 * - `removed`: an operator deleted the message from the queue.
 *
 * @stability unstable
 */
export type HistoryOutcome = typeof OUTCOMES[number]

interface EntryFields {
  readonly id: string
  readonly tag: string
  readonly outcome: HistoryOutcome
  readonly attempts: number
  readonly durationMillis: number | undefined
  readonly traceId: string | undefined
  /** The encoded payload, or `null` if the message has none. */
  readonly payload: unknown
}

export interface NewEntry extends EntryFields {
  readonly mask: Mask
  readonly isCallTx?: boolean
}

export interface StoredEntry extends EntryFields {
  readonly isTruncated: boolean
}

/** With these limits, an entry has less than 10 kB. */
const PAYLOAD_LIMITS = { valueChars: 2_000, stringChars: 500 }
const MAX_NAME_CHARS = 256

const encodeEntry = ({ attempts, durationMillis, id, isTruncated, outcome, payload, tag, traceId }: StoredEntry) => {
  const names = [id, tag, traceId].map((name) => name?.slice(0, MAX_NAME_CHARS) ?? null)
  return packValue([...names, outcome, attempts, durationMillis ?? null, payload, isTruncated])
}

const decodeEntry = (bytes: Uint8Array): StoredEntry | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data)) return undefined
  const [id, tag, trace, outcome, attempts, duration, payload, isTruncated] = data
  if (typeof id !== "string" || typeof tag !== "string") return undefined
  if (!OUTCOMES.includes(outcome) || !isCount(attempts)) return undefined
  const traceId = typeof trace === "string" ? trace : undefined
  const durationMillis = Number.isFinite(duration) ? duration : undefined
  return { id, tag, outcome, attempts, durationMillis, traceId, payload, isTruncated: isTruncated === true }
}

export const History = Table.make(ServerSpace, "history", {
  key: [Key.kind<number>(isCount)("position"), Key.millis("time"), Key.bytes("transaction")],
  value: Value.custom(encodeEntry, decodeEntry),
  about: "The latest handled messages."
})

/** The range of the entries from a position on. It excludes damaged keys that do not begin with a position. */
const rangeFrom = (keys: ServerKeys, position: number): Tuple.KeyRange =>
  History.of(keys).bounds({ from: [position], before: [2 ** 52] })

/**
 * Each server's probable next position, with which an append can skip a read. `next` follows this process's last
 * append, and `hits` counts the correct predictions in a row. `epoch` changes when the store may have lost commits.
 */
const predictions = new WeakMap<ServerKeys, { next: number; hits: number; epoch: number }>()

const POSITIONS = Symbol.for("effect-dgen/server/history")

/** Returns the first free position of the attempt's snapshot. Only an attempt's first call reads. */
const readPosition = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> => {
  const positions = tx.getOrCreateLocal(POSITIONS, () => new Map<string, number>())
  const known = positions.get(keys.prefixString)
  if (known !== undefined) return Effect.succeed(known)
  // To _speculate_ is to assume the result of a read, and validate it later. A transaction that already does so also
  // assumes that there is no entry from the predicted position on, which saves a round trip.
  const prediction = predictions.get(keys)
  const isPredictable = prediction?.epoch === tx.epoch && prediction.hits >= MIN_HIT_STREAK
  const first = tx.hasSpeculated && isPredictable ? prediction.next : 0
  const range = rangeFrom(keys, first)
  if (first > 0) speculate(tx, range, undefined)
  return Effect.mapEager(tx.getRange(range.begin, range.end, { limit: 1, reverse: true, snapshot: true }), ([row]) => {
    const last = row && unpackOrEmpty(row.key, History.prefixOf(keys))[0]
    const next = isCount(last) ? last + 1 : first
    if (prediction !== undefined) prediction.hits = prediction.next === next ? prediction.hits + 1 : 0
    positions.set(keys.prefixString, next)
    return next
  })
}

/** Starts the read that `appendHistory` needs, so that it shares a round trip with the header. */
export const prefetchHistory = (
  tx: Attempt,
  { definition, keys }: { readonly definition: { readonly history: number }; readonly keys: ServerKeys }
): Effect.Effect<unknown> => definition.history === 0 ? Effect.void : readPosition(tx, keys)

interface Append {
  readonly keys: ServerKeys
  readonly length: number
  readonly position: number
  readonly entries: ReadonlyArray<NewEntry>
  readonly isResized: boolean
}

const MIN_CLEARED_POSITIONS = 16

/**
 * Returns how many old positions an append clears. Clearing from position 0 would visit the rows of all entries deleted
 * earlier, which PostgreSQL keeps while a snapshot is held. A writer with an old snapshot can fill a position that was
 * already cleared, so an append that reaches a multiple of a power of two clears twice that many. For example, reaching
 * position 64 clears 128 positions.
 */
const clearedCount = (position: number, next: number): number => {
  const highestChangedBit = 32 - Math.clz32(position ^ next)
  return Math.max(MIN_CLEARED_POSITIONS, 2 ** highestChangedBit)
}

// Writing is put off until the transaction's other buffered writes are applied, so that `hasWrites` includes them.
const pendingAppends = commitBuffer<Append>("history", (tx, appends) => {
  tx.beforeCommit.push(() => writeAppends(tx, appends))
})

const writeAppends = (tx: Attempt, all: ReadonlyArray<Append>): void => {
  // Invariant 4. `tx.earlier` is another transaction that shares this one's commit. That commit writes, so this
  // transaction needs its read conflicts anyway.
  const isReadOnly = !tx.hasWrites && tx.hasTransactionalCalls && tx.earlier === undefined
  const appends = isReadOnly ? all.filter(({ entries }) => entries[0]!.isCallTx !== true) : all
  if (isReadOnly && appends.length > 0) tx.keepReadConflict(appends[0]!.keys.header)
  const suffix = [Math.floor(tx.timeMillis), tx.attemptId.slice(0, TRANSACTION_ID_BYTES)] as const
  for (const group of Map.groupBy(appends, ({ keys }) => keys.prefixString).values()) {
    const { keys, length, position } = group.at(-1)!
    const entries = group.flatMap(({ entries }) => entries).slice(-length)
    const next = position + entries.length
    const history = History.of(keys)
    const clearFrom = group.some(({ isResized }) => isResized) ? 0 : next - length - clearedCount(position, next)
    if (next > length) {
      tx.clearRange(clearFrom > 0 ? history.pack([clearFrom]) : history.prefix, history.pack([next - length]))
    }
    entries.forEach((entry, index) => {
      const { isTruncated, value: payload } = renderValue(entry.payload, entry.mask, PAYLOAD_LIMITS)
      history.set(tx, [position + index, ...suffix], { ...entry, payload, isTruncated })
    })
    if (tx.driver.speculativeReads === undefined) continue
    tx.onPreCommitted.push(() => predictions.set(keys, { hits: 0, ...predictions.get(keys), next, epoch: tx.epoch }))
  }
}

export const clearHistory = (tx: Attempt, keys: ServerKeys): void => History.of(keys).clear(tx, [])

/** Appends entries to a history that has `length` in its header. */
export const appendHistory = (
  tx: Attempt,
  keys: ServerKeys,
  length: number,
  entries: ReadonlyArray<NewEntry>,
  isResized = false
): Effect.Effect<void> =>
  entries.length === 0 ? Effect.void : Effect.mapEager(
    readPosition(tx, keys),
    (position) => {
      pendingAppends(tx).push({ keys, length, position, entries, isResized })
    }
  )

/**
 * Like `appendHistory`, and first stores `length` in the header. A length of 0 deletes the history. Does nothing for a
 * server that is not stored.
 */
export const resizeAndAppend = (
  tx: Attempt,
  keys: ServerKeys,
  length: number,
  entries: ReadonlyArray<NewEntry>
): Effect.Effect<void> =>
  Effect.flatMapEager(tx.get(keys.header), (bytes) => {
    const header = Header.tryDecode(bytes)
    if (header === undefined || (length > 0 && entries.length === 0)) return Effect.void
    const isResized = (header.historyLength ?? 0) !== length
    if (isResized) writeHeader(tx, keys, { ...header, historyLength: length || undefined })
    if (length > 0) return appendHistory(tx, keys, length, entries, isResized)
    clearHistory(tx, keys)
    return Effect.void
  })
