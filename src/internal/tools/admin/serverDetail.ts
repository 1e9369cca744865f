/**
 * One server, looked at closely: its state, its lock, what waits, its dead letters, timers and keys. By snapshot, in pages.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../Backend.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { tryOr } from "../../diagnostics/formatValue.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as Bytes from "../../encoding/bytes.ts"
import type { Page } from "../../encoding/page.ts"
import { union, UNKNOWN } from "../../encoding/redactionMask.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { toDateTime } from "../../jobs/definition/model.ts"
import * as Chunks from "../../queue/chunks.ts"
import * as DeadLetters from "../../queue/deadLetters.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import * as Header from "../../server/storage/header.ts"
import * as IdempotencyRecords from "../../server/storage/idempotencyRecords.ts"
import type { Address, ServerKeys } from "../../server/storage/layout.ts"
import type { ServerManifest } from "../../server/storage/manifest.ts"
import { decodeAlarm } from "../../server/storage/alarmIndex.ts"
import type { Recurrence } from "../../server/timers/storage.ts"
import * as TimerRows from "../../server/timers/storage.ts"
import { parseRows, plainOf } from "../../state/read.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { InvalidOption, ServerLookupError } from "./errors.ts"
import * as Pagination from "./pagination.ts"
import { serverKeysFor, findServer, readServerSummary, readManifest, type ServerRow } from "./serverList.ts"
import { formatElement } from "./tupleSyntax.ts"
import { NO_MANIFEST, type Value, toDisplayValue, toOptionalDateTime } from "./values.ts"

/** The most messages, timers or keys of one page: each can be long. */
export const MAX_PAGE_SIZE = 200

const DEFAULT_PAGE_SIZE = 50

/** A state is read so far to be shown. */
const MAX_STATE_BYTES = 2_000_000
const STATE_ROWS_PER_READ = 200

/**
 * How values are shown: `values` shows those of which nothing says what of them is redacted.
 *
 * @since 0.1.0
 * @category models
 */
export interface ReadOptions {
  readonly values?: boolean | undefined
}

/**
 * Which page of a list: 1 to 200 rows, 50 if `limit` is absent; `after` is the `next` of the page before.
 *
 * @since 0.1.0
 * @category models
 */
export interface PageOptions extends ReadOptions {
  readonly limit?: number | undefined
  readonly cursor?: string | undefined
}

/**
 * A message, as it waits. Times are milliseconds since 1970.
 *
 * @since 0.1.0
 * @category models
 */
export interface MessageRow {
  readonly id: string
  /** `undefined` where the message cannot be read. */
  readonly tag: string | undefined
  readonly payload: Value
  readonly attempts: number
  /** When it was sent, by its sender's clock. */
  readonly sentAt: DateTime.Utc | undefined
  /** Whether somebody waits for its answer. */
  readonly isCall: boolean
  readonly idempotencyKey: string | undefined
  /** The timer that sent it. */
  readonly timer: string | undefined
  readonly undecodableSince: DateTime.Utc | undefined
  readonly bytes: number
  readonly problem: string | undefined
}

/**
 * A dead letter.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadLetterRow extends MessageRow {
  readonly deadLetteredAt: DateTime.Utc | undefined
  readonly cause: string
}

/**
 * A timer.
 *
 * @since 0.1.0
 * @category models
 */
export interface TimerRow {
  readonly id: string | undefined
  readonly due: DateTime.Utc
  readonly tag: string | undefined
  readonly payload: Value
  /** How it comes again; `undefined` of one that comes once. */
  readonly recurrence:
    | { readonly everyMillis: number }
    | { readonly cron: string; readonly timeZone: string }
    | undefined
  readonly problem: string | undefined
}

/**
 * The key of a message, and what became of that.
 *
 * @since 0.1.0
 * @category models
 */
export interface IdempotencyKeyRow {
  readonly idempotencyKey: string
  readonly state: "pending" | "completed" | "released" | "damaged"
  readonly tag: string | undefined
  /** The message that it was opened for. */
  readonly messageId: string | undefined
  /** Until when it is kept. */
  readonly expiresAt: DateTime.Utc | undefined
}

/**
 * A server, looked at closely. `definition` is what its definition's record says, and `undefined` without one.
 *
 * @since 0.1.0
 * @category models
 */
export interface ServerDetail extends ServerRow {
  readonly state: Value | undefined
  /** Which version of its schema the state has. */
  readonly stateVersion: number | undefined
  /** The message under the lock. */
  readonly lockedMessage: MessageRow | undefined
  /** Calls that wait for an answer: at most 1,000 are counted. */
  readonly waitingCalls: number
  /** When the index of its definition wakes a hosted server next, or a terminated server's next key expires. */
  readonly alarmAt: DateTime.Utc | undefined
  readonly definition: DefinitionInfo | undefined
}

/**
 * What the record of a definition says.
 *
 * @since 0.1.0
 * @category models
 */
export interface DefinitionInfo {
  readonly name: string
  readonly hosted: boolean
  readonly messages: ReadonlyArray<{
    readonly tag: string
    readonly kind: "call" | "cast" | "info"
    readonly locks: boolean
    readonly hasPayload: boolean
  }>
}

const MAX_COUNTED_CALLS = 1_000

export const toDefinitionInfo = (name: string, { hosted, messages }: ServerManifest): DefinitionInfo => ({
  name,
  hosted,
  messages: messages.map(({ hasPayload, kind, locks, tag }) => ({ tag: sanitizeText(tag), kind, locks, hasPayload }))
})

/** A server that is looked at. */
interface ReadContext {
  readonly tx: Attempt
  readonly keys: ServerKeys
  readonly manifest: ServerManifest | undefined
  readonly address: Address
  readonly values: boolean
}

const makeReadContext = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  options: ReadOptions
): Effect.fn.Return<ReadContext, ServerLookupError, Transaction> {
  const tx = yield* CurrentAttempt
  const address = yield* findServer(tx, name, tuid)
  const manifest = yield* readManifest(tx, name)
  return { tx, keys: serverKeysFor(tx, address), address, manifest, values: options.values === true }
})

const payloadMask = (manifest: ServerManifest | undefined, tag: string) =>
  manifest && (manifest.messages.find((message) => message.tag === tag)?.mask ?? UNKNOWN)

const decodeMessage = ({ manifest, values }: Pick<ReadContext, "manifest" | "values">, bytes: Uint8Array) =>
  Result.match(Envelopes.decode(bytes), {
    onFailure: (problem) => ({
      ...UNDECODABLE_MESSAGE,
      payload: { _tag: "Unreadable", problem, bytes: bytes.length } as Value,
      bytes: bytes.length,
      problem
    }),
    onSuccess: ({ caller, key, millis, payload, tag, timer }) => ({
      tag: sanitizeText(tag),
      payload: toDisplayValue(payload, bytes.length, { mask: payloadMask(manifest, tag), values }),
      sentAt: millis === 0 ? undefined : toDateTime(millis),
      isCall: caller !== undefined,
      idempotencyKey: key,
      timer: timer?.id,
      bytes: bytes.length,
      problem: undefined
    })
  })

const UNDECODABLE_MESSAGE = { tag: undefined, sentAt: undefined, isCall: false, idempotencyKey: undefined, timer: undefined }

const toMessageRow = (context: ReadContext, item: Queue.Item): MessageRow => ({
  id: Chunks.formatId(context.keys.items, item),
  ...decodeMessage(context, item.message),
  attempts: item.attempts,
  undecodableSince: toOptionalDateTime(item.firstSeenMillis)
})

/** Whether anything lies behind a key of a range. */
const hasMore = (tx: Attempt, last: Uint8Array, end: Uint8Array): Effect.Effect<boolean> =>
  Effect.map(tx.getRange(Bytes.next(last), end, { limit: 1, snapshot: true }), (rows) => rows.length > 0)

const validatePageOptions = Effect.fnUntraced(function*(input: PageOptions | undefined) {
  const options = yield* Pagination.validateOptions(input)
  return { ...options, limit: yield* Pagination.validateLimit(options.limit, DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE) }
})

/** Where a page of byte strings begins: behind the one that a cursor names. */
const decodeMessageCursor = (prefix: Uint8Array, cursor: unknown): Effect.Effect<Uint8Array | undefined, InvalidOption> => {
  if (cursor === undefined) return Effect.undefined
  const range = typeof cursor === "string" ? Chunks.rangeForId(prefix, cursor) : undefined
  return range === undefined ? Pagination.invalidOption("cursor", "must be the cursor of a previous page") : Effect.succeed(range.end)
}

/** Options whose cursor names a byte string. They are validated before the server is looked up. */
const validateMessagePageOptions = (input: PageOptions | undefined) =>
  Effect.tap(validatePageOptions(input), ({ cursor }) => decodeMessageCursor(new Uint8Array(), cursor))

/** What a page of byte strings ends with: the name of the last one, if something follows. */
const nextMessageCursor = (tx: Attempt, prefix: Uint8Array, last: Chunks.ChunkedValue | undefined) =>
  last === undefined
    ? Effect.undefined
    : Effect.map(
      hasMore(tx, last.keys.at(-1)!, Tuple.range([], prefix).end),
      (more) => more ? Chunks.formatId(prefix, last) : undefined
    )

/** A page of the messages that wait. */
export const listQueue = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<Page<MessageRow>, ServerLookupError, Transaction> {
  const { cursor, limit, ...options } = yield* validateMessagePageOptions(input)
  const context = yield* makeReadContext(name, tuid, options)
  const { keys, tx } = context
  const items = yield* Queue.peek(tx, keys, limit, yield* decodeMessageCursor(keys.items, cursor))
  return {
    items: items.map((item) => toMessageRow(context, item)),
    cursor: yield* nextMessageCursor(tx, keys.items, items.at(-1))
  }
})

/** A page of the dead letters. */
export const listDeadLetters = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<Page<DeadLetterRow>, ServerLookupError, Transaction> {
  const { cursor, limit, ...options } = yield* validateMessagePageOptions(input)
  const context = yield* makeReadContext(name, tuid, options)
  const { keys, tx } = context
  const rows = yield* DeadLetters.peek(tx, keys, limit, cursor)
  const last = rows.at(-1)
  const hasNextPage = last !== undefined && (yield* DeadLetters.peek(tx, keys, 1, last.id)).length > 0
  return {
    items: rows.map(({ attempts, cause, id, message, millis }) => ({
      id,
      ...decodeMessage(context, message),
      attempts,
      undecodableSince: undefined,
      deadLetteredAt: millis === 0 ? undefined : toDateTime(millis),
      cause: sanitizeText(cause)
    })),
    cursor: hasNextPage ? last.id : undefined
  }
})

const toRecurrenceRow = (recurrence: Recurrence | undefined): TimerRow["recurrence"] =>
  recurrence === undefined
    ? undefined
    : "every" in recurrence
    ? { everyMillis: recurrence.every }
    : { cron: sanitizeText(recurrence.cron), timeZone: sanitizeText(recurrence.timeZone) }

/** A page of the timers. */
export const listTimers = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<Page<TimerRow>, ServerLookupError, Transaction> {
  const { cursor, limit, ...options } = yield* validatePageOptions(input)
  const context = yield* makeReadContext(name, tuid, options)
  const { keys, tx } = context
  const range = Tuple.range([], keys.timers)
  const begin = yield* Pagination.decodeCursor(range, keys.timers, cursor)
  const entries = yield* tx.getRange(begin, range.end, { limit: limit + 1, snapshot: true })
  const isLastPage = entries.length <= limit
  const rows = TimerRows.assemble(keys, isLastPage ? entries : entries.slice(0, limit), isLastPage)
  const last = rows.at(-1)?.keys.at(-1)
  return {
    items: rows.map(({ due: dueMillis, timer }): TimerRow => {
      const due = toDateTime(dueMillis)
      if (timer === undefined) {
        const bytes = 0
        const payload: Value = { _tag: "Unreadable", problem: "the row cannot be read", bytes }
        return { id: undefined, due, tag: undefined, payload, recurrence: undefined, problem: "the row cannot be read" }
      }
      const { payload, problem, tag } = decodeMessage(context, timer.message)
      return { id: timer.id, due, tag, payload, recurrence: toRecurrenceRow(timer.recurrence), problem }
    }),
    cursor: isLastPage || last === undefined ? undefined : Pagination.encodeCursor(Bytes.next(last), keys.timers)
  }
})

const toIdempotencyKeyRow = (keys: ServerKeys, { key: storeKey, value }: KeyValue): IdempotencyKeyRow => {
  const idempotencyKey = Result.getOrUndefined(Tuple.unpackResult(storeKey, keys.idempotency.records.length))?.[0]
  const row = IdempotencyRecords.decode(value)
  if (row === undefined || typeof idempotencyKey !== "string") {
    const text = typeof idempotencyKey === "string" ? idempotencyKey : formatElement(new Uint8Array(storeKey.subarray(keys.idempotency.records.length)))
    return { idempotencyKey: text, state: "damaged", tag: undefined, messageId: undefined, expiresAt: undefined }
  }
  if (row._tag === "Open") return { idempotencyKey, state: "pending", tag: undefined, messageId: row.messageId, expiresAt: undefined }
  return {
    idempotencyKey,
    state: row._tag === "Done" ? "completed" : "released",
    tag: sanitizeText(row.tag),
    messageId: row.messageId,
    expiresAt: toDateTime(row.expiryMillis)
  }
}

/** A page of the keys of messages. */
export const listIdempotencyKeys = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<Page<IdempotencyKeyRow>, ServerLookupError, Transaction> {
  const { cursor, limit } = yield* validatePageOptions(input)
  const tx = yield* CurrentAttempt
  const keys = serverKeysFor(tx, yield* findServer(tx, name, tuid))
  const prefix = keys.idempotency.records
  const range = Tuple.range([], prefix)
  const begin = yield* Pagination.decodeCursor(range, prefix, cursor)
  const rows = yield* tx.getRange(begin, range.end, { limit: limit + 1, snapshot: true })
  const pageRows = rows.slice(0, limit)
  return {
    items: pageRows.map((row) => toIdempotencyKeyRow(keys, row)),
    cursor: rows.length > limit ? Pagination.encodeCursor(Bytes.next(pageRows.at(-1)!.key), prefix) : undefined
  }
})

/** The state of a server, as far as anybody reads it to look. */
const readState = Effect.fnUntraced(function*(
  { keys, manifest, tx, values }: ReadContext,
  header: Header.ServerHeader
): Effect.fn.Return<Value> {
  const { begin } = Tuple.range([], keys.state)
  const end = Ranges.endOf(keys.state)
  const rows: Array<KeyValue> = []
  let bytes = 0
  for (let position = begin; bytes <= MAX_STATE_BYTES;) {
    const entries = yield* tx.getRange(position, end, { limit: STATE_ROWS_PER_READ, snapshot: true })
    for (const row of entries) bytes += row.key.length - keys.state.length + row.value.length
    rows.push(...entries)
    if (entries.length < STATE_ROWS_PER_READ) break
    position = Bytes.next(entries.at(-1)!.key)
  }
  if (bytes > MAX_STATE_BYTES) return { _tag: "TooLarge", bytes }
  if (rows.length === 0) return { _tag: "Unreadable", problem: "it is missing", bytes }
  // A field that a later state version redacts is already a secret before the state is migrated.
  const mask = manifest && union(...manifest.states.slice(header.stateVersion - 1))
  if (mask === undefined && !values) return { _tag: "Hidden", reason: NO_MANIFEST, bytes }
  const decoded = Result.try({
    try: () => plainOf(parseRows(rows, keys.state), []),
    catch: (thrown) =>
      tryOr(() => sanitizeText(String((thrown as { problem?: unknown }).problem ?? thrown)), "it cannot be read")
  })
  return Result.match(decoded, {
    onFailure: (problem): Value => ({ _tag: "Unreadable", problem, bytes }),
    onSuccess: (data) => toDisplayValue(data, bytes, { mask, values })
  })
})

/** The message under a lock. */
const readLockedMessage = (context: ReadContext, { attempts = 0, token }: Header.ServerLock): Effect.Effect<MessageRow | undefined> => {
  const { begin, end } = Tuple.range([], context.keys.lockMessage(token))
  return Effect.map(context.tx.getRange(begin, end, { snapshot: true }), (rows) =>
    rows.length === 0 ? undefined : {
      id: Buffer.from(token).toString("hex"),
      ...decodeMessage(context, Bytes.concatAll(rows.map(({ value }) => value))),
      attempts,
      undecodableSince: undefined
    })
}

/** A server, closely. */
export const getServer = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: ReadOptions
): Effect.fn.Return<ServerDetail, ServerLookupError, Transaction> {
  const context = yield* makeReadContext(name, tuid, yield* Pagination.validateOptions(input))
  const { address, keys, manifest, tx } = context
  const summary = yield* readServerSummary(tx, address)
  const bytes = yield* tx.get(keys.header, true)
  const header = bytes && Result.getOrUndefined(Header.decode(bytes))
  const waiting = Tuple.range([], keys.waiting)
  const calls = yield* tx.getRange(waiting.begin, waiting.end, { limit: MAX_COUNTED_CALLS, snapshot: true })
  return {
    ...summary.row,
    state: header && (yield* readState(context, header)),
    stateVersion: header?.stateVersion,
    lockedMessage: header?.lock && (yield* readLockedMessage(context, header.lock)),
    waitingCalls: calls.length,
    alarmAt: toOptionalDateTime(decodeAlarm(yield* tx.get(keys.alarm, true))),
    definition: manifest && toDefinitionInfo(name, manifest)
  }
})
