/**
 * One server, looked at closely: its state, its lock, what waits, its dead letters, timers and keys. By snapshot, in pages.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../Backend.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { tryOr } from "../../diagnostics/formatValue.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { union, UNKNOWN } from "../../encoding/redactionMask.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import * as Chunks from "../../queue/chunks.ts"
import * as DeadLetters from "../../queue/deadLetters.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import * as Header from "../../server/storage/header.ts"
import * as IdempotencyRecords from "../../server/storage/idempotencyRecords.ts"
import type { Address, ServerKeys } from "../../server/storage/layout.ts"
import type { DefinitionRecord } from "../../server/storage/manifest.ts"
import { readWake } from "../../server/storage/readyIndex.ts"
import type { Recurrence } from "../../server/timers/storage.ts"
import * as TimerRows from "../../server/timers/storage.ts"
import { parseRows, plainOf } from "../../state/read.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { InvalidOption, ServerLookupError } from "./errors.ts"
import * as Paging from "./pagination.ts"
import { bareKeys, findServer, lookAt, recordOf, type ServerRow } from "./serverList.ts"
import { textOf } from "./tupleSyntax.ts"
import { NO_RECORD, type Value, valueOf } from "./values.ts"

/** The most messages, timers or keys of one page: each can be long. */
export const MESSAGES_LIMIT = 200

const MESSAGES_DEFAULT = 50

/** A state is read so far to be shown. */
const STATE_BYTES = 2_000_000
const STATE_ROWS = 200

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
  readonly after?: string | undefined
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
  readonly sentAt: number | undefined
  /** Whether somebody waits for its answer. */
  readonly isCall: boolean
  readonly key: string | undefined
  /** The timer that sent it. */
  readonly timer: string | undefined
  readonly unreadableSince: number | undefined
  readonly bytes: number
  readonly problem: string | undefined
}

/**
 * A page of messages that wait, the first one first.
 *
 * @since 0.1.0
 * @category models
 */
export interface QueuePage {
  readonly messages: ReadonlyArray<MessageRow>
  readonly next: string | undefined
}

/**
 * A dead letter.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadLetterRow extends MessageRow {
  readonly diedAt: number
  readonly cause: string
}

/**
 * A page of dead letters, in the order in which they died.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadLetterPage {
  readonly letters: ReadonlyArray<DeadLetterRow>
  readonly next: string | undefined
}

/**
 * A timer.
 *
 * @since 0.1.0
 * @category models
 */
export interface TimerRow {
  readonly id: string | undefined
  readonly due: number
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
 * A page of timers, in the order of their times.
 *
 * @since 0.1.0
 * @category models
 */
export interface TimerPage {
  readonly timers: ReadonlyArray<TimerRow>
  readonly next: string | undefined
}

/**
 * The key of a message, and what became of that.
 *
 * @since 0.1.0
 * @category models
 */
export interface KeyRow {
  readonly key: string
  readonly state: "open" | "done" | "free" | "damaged"
  readonly tag: string | undefined
  /** The message that it was opened for. */
  readonly message: string | undefined
  /** Until when it is kept. */
  readonly until: number | undefined
}

/**
 * A page of keys.
 *
 * @since 0.1.0
 * @category models
 */
export interface KeyPage {
  readonly keys: ReadonlyArray<KeyRow>
  readonly next: string | undefined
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
  readonly locked: MessageRow | undefined
  /** Calls that wait for an answer: at most 1,000 are counted. */
  readonly waitingCalls: number
  /** When the index of its definition wakes a hosted server next, or a terminated server's next key expires. */
  readonly wakeAt: number | undefined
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

const WAITING_LIMIT = 1_000

export const infoOf = (name: string, { hosted, messages }: DefinitionRecord): DefinitionInfo => ({
  name,
  hosted,
  messages: messages.map(({ hasPayload, kind, locks, tag }) => ({ tag: sanitizeText(tag), kind, locks, hasPayload }))
})

/** A server that is looked at. */
interface Seen {
  readonly tx: Attempt
  readonly keys: ServerKeys
  readonly record: DefinitionRecord | undefined
  readonly address: Address
  readonly values: boolean
}

const see = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  options: ReadOptions
): Effect.fn.Return<Seen, ServerLookupError, Transaction> {
  const tx = yield* CurrentAttempt
  const address = yield* findServer(tx, name, tuid)
  const record = yield* recordOf(tx, name)
  return { tx, keys: bareKeys(tx, address), address, record, values: options.values === true }
})

const payloadMask = (record: DefinitionRecord | undefined, tag: string) =>
  record && (record.messages.find((one) => one.tag === tag)?.mask ?? UNKNOWN)

const messageRow = ({ record, values }: Pick<Seen, "record" | "values">, bytes: Uint8Array) =>
  Result.match(Envelopes.decode(bytes), {
    onFailure: (problem) => ({
      ...UNREADABLE,
      payload: { _tag: "Unreadable", problem, bytes: bytes.length } as Value,
      bytes: bytes.length,
      problem
    }),
    onSuccess: ({ caller, key, millis, payload, tag, timer }) => ({
      tag: sanitizeText(tag),
      payload: valueOf(payload, bytes.length, { mask: payloadMask(record, tag), values }),
      sentAt: millis === 0 ? undefined : millis,
      isCall: caller !== undefined,
      key,
      timer: timer?.id,
      bytes: bytes.length,
      problem: undefined
    })
  })

const UNREADABLE = { tag: undefined, sentAt: undefined, isCall: false, key: undefined, timer: undefined }

const itemRow = (seen: Seen, item: Queue.Item): MessageRow => ({
  id: Chunks.formatId(seen.keys.items, item),
  ...messageRow(seen, item.message),
  attempts: item.attempts,
  unreadableSince: item.firstSeenMillis
})

/** Whether anything lies behind a key of a range. */
const hasMore = (tx: Attempt, last: Uint8Array, end: Uint8Array): Effect.Effect<boolean> =>
  Effect.map(tx.getRange(Bytes.next(last), end, { limit: 1, snapshot: true }), (rows) => rows.length > 0)

const pageOptions = Effect.fnUntraced(function*(input: PageOptions | undefined) {
  const options = yield* Paging.optionsOf(input)
  return { ...options, limit: yield* Paging.limitOf(options.limit, MESSAGES_DEFAULT, MESSAGES_LIMIT) }
})

/** Where a page of byte strings begins: behind the one that a cursor names. */
const behind = (prefix: Uint8Array, after: unknown): Effect.Effect<Uint8Array | undefined, InvalidOption> => {
  if (after === undefined) return Effect.undefined
  const range = typeof after === "string" ? Chunks.rangeForId(prefix, after) : undefined
  return range === undefined ? Paging.refuse("after", "must be the \"next\" of a page") : Effect.succeed(range.end)
}

/** Options whose cursor names a byte string. They are validated before the server is looked up. */
const messagePageOptions = (input: PageOptions | undefined) =>
  Effect.tap(pageOptions(input), ({ after }) => behind(new Uint8Array(), after))

/** What a page of byte strings ends with: the name of the last one, if something follows. */
const nextOf = (tx: Attempt, prefix: Uint8Array, last: Chunks.ChunkedValue | undefined) =>
  last === undefined
    ? Effect.undefined
    : Effect.map(
      hasMore(tx, last.keys.at(-1)!, Tuple.range([], prefix).end),
      (more) => more ? Chunks.formatId(prefix, last) : undefined
    )

/** A page of the messages that wait. */
export const queue = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<QueuePage, ServerLookupError, Transaction> {
  const { after, limit, ...options } = yield* messagePageOptions(input)
  const seen = yield* see(name, tuid, options)
  const { keys, tx } = seen
  const items = yield* Queue.peek(tx, keys, limit, yield* behind(keys.items, after))
  return {
    messages: items.map((item) => itemRow(seen, item)),
    next: yield* nextOf(tx, keys.items, items.at(-1))
  }
})

/** A page of the dead letters. */
export const deadLetters = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<DeadLetterPage, ServerLookupError, Transaction> {
  const { after, limit, ...options } = yield* messagePageOptions(input)
  const seen = yield* see(name, tuid, options)
  const { keys, tx } = seen
  const rows = yield* DeadLetters.peek(tx, keys, limit, after)
  const last = rows.at(-1)
  const isMore = last !== undefined && (yield* DeadLetters.peek(tx, keys, 1, last.id)).length > 0
  return {
    letters: rows.map(({ attempts, cause, id, message, millis }) => ({
      id,
      ...messageRow(seen, message),
      attempts,
      unreadableSince: undefined,
      diedAt: millis,
      cause: sanitizeText(cause)
    })),
    next: isMore ? last.id : undefined
  }
})

const recurrenceOf = (recurrence: Recurrence | undefined): TimerRow["recurrence"] =>
  recurrence === undefined
    ? undefined
    : "every" in recurrence
    ? { everyMillis: recurrence.every }
    : { cron: sanitizeText(recurrence.cron), timeZone: sanitizeText(recurrence.timeZone) }

/** A page of the timers. */
export const timers = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<TimerPage, ServerLookupError, Transaction> {
  const { after, limit, ...options } = yield* pageOptions(input)
  const seen = yield* see(name, tuid, options)
  const { keys, tx } = seen
  const range = Tuple.range([], keys.timers)
  const begin = yield* Paging.beginOf(range, keys.timers, after)
  const found = yield* tx.getRange(begin, range.end, { limit: limit + 1, snapshot: true })
  const isEnd = found.length <= limit
  const rows = TimerRows.assemble(keys, isEnd ? found : found.slice(0, limit), isEnd)
  const last = rows.at(-1)?.keys.at(-1)
  return {
    timers: rows.map(({ due, timer }): TimerRow => {
      if (timer === undefined) {
        const bytes = 0
        const payload: Value = { _tag: "Unreadable", problem: "the row cannot be read", bytes }
        return { id: undefined, due, tag: undefined, payload, recurrence: undefined, problem: "the row cannot be read" }
      }
      const { payload, problem, tag } = messageRow(seen, timer.message)
      return { id: timer.id, due, tag, payload, recurrence: recurrenceOf(timer.recurrence), problem }
    }),
    next: isEnd || last === undefined ? undefined : Paging.cursorAt(Bytes.next(last), keys.timers)
  }
})

const keyRow = (keys: ServerKeys, { key: at, value }: KeyValue): KeyRow => {
  const key = Result.getOrUndefined(Tuple.unpackResult(at, keys.keyed.rows.length))?.[0]
  const row = IdempotencyRecords.decode(value)
  if (row === undefined || typeof key !== "string") {
    const text = typeof key === "string" ? key : textOf(new Uint8Array(at.subarray(keys.keyed.rows.length)))
    return { key: text, state: "damaged", tag: undefined, message: undefined, until: undefined }
  }
  if (row._tag === "Open") return { key, state: "open", tag: undefined, message: row.message, until: undefined }
  return {
    key,
    state: row._tag === "Done" ? "done" : "free",
    tag: sanitizeText(row.tag),
    message: row.message,
    until: row.endMillis
  }
}

/** A page of the keys of messages. */
export const keys = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<KeyPage, ServerLookupError, Transaction> {
  const { after, limit } = yield* pageOptions(input)
  const tx = yield* CurrentAttempt
  const keys = bareKeys(tx, yield* findServer(tx, name, tuid))
  const prefix = keys.keyed.rows
  const range = Tuple.range([], prefix)
  const begin = yield* Paging.beginOf(range, prefix, after)
  const rows = yield* tx.getRange(begin, range.end, { limit: limit + 1, snapshot: true })
  const shown = rows.slice(0, limit)
  return {
    keys: shown.map((row) => keyRow(keys, row)),
    next: rows.length > limit ? Paging.cursorAt(Bytes.next(shown.at(-1)!.key), prefix) : undefined
  }
})

/** The state of a server, as far as anybody reads it to look. */
const stateOf = Effect.fnUntraced(function*(
  { keys, record, tx, values }: Seen,
  head: Header.Head
): Effect.fn.Return<Value> {
  const { begin } = Tuple.range([], keys.state)
  const end = Ranges.endOf(keys.state)
  const rows: Array<KeyValue> = []
  let bytes = 0
  for (let at = begin; bytes <= STATE_BYTES;) {
    const found = yield* tx.getRange(at, end, { limit: STATE_ROWS, snapshot: true })
    for (const row of found) bytes += row.key.length - keys.state.length + row.value.length
    rows.push(...found)
    if (found.length < STATE_ROWS) break
    at = Bytes.next(found.at(-1)!.key)
  }
  if (bytes > STATE_BYTES) return { _tag: "TooLarge", bytes }
  if (rows.length === 0) return { _tag: "Unreadable", problem: "it is missing", bytes }
  // A field that a later state version redacts is already a secret before the state is migrated.
  const mask = record && union(...record.states.slice(head.stateVersion - 1))
  if (mask === undefined && !values) return { _tag: "Hidden", reason: NO_RECORD, bytes }
  const plain = Result.try({
    try: () => plainOf(parseRows(rows, keys.state), []),
    catch: (thrown) =>
      tryOr(() => sanitizeText(String((thrown as { problem?: unknown }).problem ?? thrown)), "it cannot be read")
  })
  return Result.match(plain, {
    onFailure: (problem): Value => ({ _tag: "Unreadable", problem, bytes }),
    onSuccess: (data) => valueOf(data, bytes, { mask, values })
  })
})

/** The message under a lock. */
const lockedRow = (seen: Seen, { attempts = 0, token }: Header.Lock): Effect.Effect<MessageRow | undefined> => {
  const { begin, end } = Tuple.range([], seen.keys.lockMessage(token))
  return Effect.map(seen.tx.getRange(begin, end, { snapshot: true }), (rows) =>
    rows.length === 0 ? undefined : {
      id: Buffer.from(token).toString("hex"),
      ...messageRow(seen, Bytes.concatAll(rows.map(({ value }) => value))),
      attempts,
      unreadableSince: undefined
    })
}

/** A server, closely. */
export const server = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: ReadOptions
): Effect.fn.Return<ServerDetail, ServerLookupError, Transaction> {
  const seen = yield* see(name, tuid, yield* Paging.optionsOf(input))
  const { address, keys, record, tx } = seen
  const looked = yield* lookAt(tx, address)
  const bytes = yield* tx.get(keys.head, true)
  const head = bytes && Result.getOrUndefined(Header.decode(bytes))
  const waiting = Tuple.range([], keys.waiting)
  const calls = yield* tx.getRange(waiting.begin, waiting.end, { limit: WAITING_LIMIT, snapshot: true })
  return {
    ...looked.row,
    state: head && (yield* stateOf(seen, head)),
    stateVersion: head?.stateVersion,
    locked: head?.lock && (yield* lockedRow(seen, head.lock)),
    waitingCalls: calls.length,
    wakeAt: readWake(yield* tx.get(keys.wake, true)),
    definition: record && infoOf(name, record)
  }
})
