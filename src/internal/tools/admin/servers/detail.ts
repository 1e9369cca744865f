/**
 * The admin queries with which an operator inspects one server: its state, lock, queue, dead letters, timers and
 * idempotency records. All reads are bounded snapshot reads, so they do not disturb the server. A damaged row is shown
 * as such, and does not fail the query.
 *
 * Tools do not have the application's code. They use the *manifest*, the stored description of a server's definition,
 * whose *masks* say which fields are secret. A message holds the server's *lock* while its handler works outside a
 * transaction. The *header* is the row with that lock and the state's size and version.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { mapPage } from "../../../base/encoding/page.ts"
import { UNKNOWN } from "../../../base/redaction/mask.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { type DeadLetterReason, reasonOf } from "../../../queue/deadLetterCause.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import { formatId } from "../../../queue/ids.ts"
import { isFailing } from "../../../queue/itemHeader.ts"
import * as Queue from "../../../queue/queue.ts"
import { decodeAlarm } from "../../../server/storage/agenda/row.ts"
import type { TimerRecurrence } from "../../../server/storage/agenda/timerRows.ts"
import { hasFailed, Records } from "../../../server/storage/idempotency/records.ts"
import type { ServerManifest } from "../../../server/storage/manifest/manifest.ts"
import * as Header from "../../../server/storage/rows/header.ts"
import { OpenCalls } from "../../../server/storage/rows/openCalls.ts"
import { STATE_LIMIT_BYTES } from "../../../server/storage/state/stateSize.ts"
import { readTimerPage } from "../../../server/storage/timers/read.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { type ReadOptions, toDisplayValue, toOptionalDateTime, type Value } from "../display/values.ts"
import { type Count, countKeys } from "../operation/counts.ts"
import type { LookupError } from "../operation/errors.ts"
import type * as Input from "../operation/input.ts"
import { findRepeats } from "../shared/repeats.ts"
import { mayHaveActed } from "./deadLetterAdvice.ts"
import { findServer, readServerSummary, type ServerRow } from "./list.ts"
import { makeReadContext, type ReadContext, readWholeState } from "./state.ts"

/** Number of messages at the head of a queue among which a failing one is looked for. */
const MAX_EXAMINED_MESSAGES = 50

/**
 * Options for listing a server's queue, dead letters, timers or idempotency records.
 *
 * @stability unstable
 */
export interface PageOptions extends ReadOptions {
  /** Maximum number of items in the page, from 1 to 200. Default: 50. */
  readonly limit?: number | undefined
  /** The `cursor` of the previous page. Omit it for the first page. */
  readonly cursor?: string | undefined
}

/**
 * A stored message.
 *
 * @stability unstable
 */
export interface MessageRow {
  readonly id: string
  /** `undefined` if the message cannot be decoded. */
  readonly tag: string | undefined
  readonly payload: Value
  /** The number of failed delivery attempts. */
  readonly attempts: number
  /**
   * Why the queued message last failed or was blocked. `stack` includes the message and the nested causes. A dead
   * letter has a `cause` instead.
   */
  readonly lastError: { readonly message: string; readonly stack: string; readonly at: DateTime.Utc } | undefined
  /** When the process that recorded `lastError` retries the message, if it is still running then. */
  readonly nextRetryAt: DateTime.Utc | undefined
  /** When the message's `timeToLive` ends. */
  readonly expiresAt: DateTime.Utc | undefined
  /** When the message was sent, by the sender's clock. */
  readonly sentAt: DateTime.Utc | undefined
  /** Whether the message is a call, whose caller expects a reply. */
  readonly isCall: boolean
  /** Present if the message is a `DgenWorkflow.call`. Its execution waits even while the message is a dead letter. */
  readonly isFromWorkflow?: true
  readonly idempotencyKey: string | undefined
  /**
   * Present in a page of the queue if the server has taken another message with this idempotency key, or the page has an earlier
   * one. The server handles only one of them.
   */
  readonly isRepeat?: true
  /** The id of the timer that sent the message. */
  readonly timer: string | undefined
  /** When a consumer first failed to decode the message. */
  readonly firstUndecodableAt: DateTime.Utc | undefined
  /** The stored size of the message in bytes. */
  readonly bytes: number
  /** Why the message cannot be decoded, if it is damaged. */
  readonly problem: string | undefined
}

/**
 * A dead letter, as returned by `Admin.deadLetters.list`.
 *
 * @stability unstable
 */
export interface DeadLetterRow extends MessageRow {
  /** When the message was dead-lettered, or `undefined` if the time is unknown. */
  readonly deadLetteredAt: DateTime.Utc | undefined
  /** Why the message was dead-lettered. Decide by it, because the text of `cause` can change. */
  readonly reason: DeadLetterReason
  /** A description of the failure. */
  readonly cause: string
  /** Whether its handler works outside a transaction, as a locked one does. A requeue can then repeat a side effect. */
  readonly mayHaveActed: boolean
}

/**
 * A timer, as returned by `Admin.servers.timers`. If it is damaged, `problem` says why, and `id` and `tag` can be
 * `undefined`.
 *
 * @stability unstable
 */
export interface TimerRow {
  readonly id: string | undefined
  readonly dueAt: DateTime.Utc
  readonly tag: string | undefined
  readonly payload: Value
  /** How the timer repeats, or `undefined` if it fires once. */
  readonly recurrence:
    | { readonly everyMillis: number }
    | { readonly cron: string; readonly timeZone: string }
    | undefined
  readonly problem: string | undefined
}

/**
 * An idempotency record, as returned by `Admin.servers.idempotencyKeys`. Its `state` is one of:
 *
 * - `pending`: the message is being handled.
 * - `completed`: the message was handled, and its result is retained until `expiresAt`.
 * - `failed`: the message took the lock, and then ended with an error such as `DeadLettered`. That error is retained
 *   until `expiresAt`, unless the dead letter is requeued.
 * - `released`: the message never took the lock, and ended without a reply, so the key can be used again.
 * - `damaged`: the record cannot be decoded.
 *
 * @stability unstable
 */
export interface IdempotencyKeyRow {
  readonly idempotencyKey: string
  readonly state: "pending" | "completed" | "failed" | "released" | "damaged"
  readonly tag: string | undefined
  /** The id of the message that created the record. */
  readonly messageId: string | undefined
  /** When the record expires. `undefined` while it is pending. */
  readonly expiresAt: DateTime.Utc | undefined
}

/**
 * The details of one server, as returned by `Admin.servers.get`.
 *
 * @stability unstable
 */
export interface ServerDetail extends ServerRow {
  /** `undefined` if the server has no state or its header is damaged. */
  readonly state: Value | undefined
  /** The size in bytes beyond which no message can grow the state. */
  readonly stateSizeLimit: number
  /** The schema version of the stored state. */
  readonly stateVersion: number | undefined
  /** The first message near the head of the queue that has failed, is blocked or cannot be decoded. */
  readonly failingMessage: MessageRow | undefined
  /** The message that holds the lock. */
  readonly lockedMessage: MessageRow | undefined
  /** The number of calls that wait for a reply, counted up to 1,000. */
  readonly waitingCalls: number
  /** The calls of workflow executions that have no reply. `waitingCalls` omits them, and `workflows.callers` lists them. */
  readonly workflowCalls: Count
  /** When a host next looks at the server's timers. */
  readonly alarmAt: DateTime.Utc | undefined
  /** `undefined` if the definition has no manifest. */
  readonly manifest: DefinitionInfo | undefined
}

/**
 * A summary of a definition's manifest.
 *
 * @stability unstable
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

export const payloadMask = (manifest: ServerManifest | undefined, tag: string) =>
  manifest && (manifest.messages.find((message) => message.tag === tag)?.mask ?? UNKNOWN)

/** Returns the fields that a message has wherever it is stored. */
const decodeMessage = ({ full, manifest, values }: ReadContext, bytes: Uint8Array) => {
  const decoded = Envelopes.decode(bytes)
  const envelope = Result.getOrUndefined(decoded)
  const payload = Result.match(decoded, {
    onFailure: (problem): Value => ({ _tag: "Unreadable", problem, bytes: bytes.length }),
    onSuccess: ({ payload, tag }) =>
      toDisplayValue(payload, bytes.length, { mask: payloadMask(manifest, tag), values, full })
  })
  return {
    lastError: undefined,
    nextRetryAt: undefined,
    expiresAt: toOptionalDateTime(envelope?.expiresMillis),
    tag: envelope && sanitizeText(envelope.tag),
    payload,
    sentAt: toOptionalDateTime(envelope?.millis || undefined),
    isCall: envelope?.caller !== undefined,
    ...envelope?.caller?.openCall !== undefined && { isFromWorkflow: true as const },
    idempotencyKey: envelope?.key,
    timer: envelope?.timer?.id,
    bytes: bytes.length,
    problem: Result.isFailure(decoded) ? decoded.failure : undefined,
    firstUndecodableAt: undefined
  }
}

const toMessageRow = (context: ReadContext, item: Queue.Item): MessageRow => {
  const { failure } = item
  return {
    id: formatId(context.keys.items, item),
    ...decodeMessage(context, item.message),
    attempts: item.attempts,
    lastError: failure &&
      { message: sanitizeText(failure.message), stack: sanitizeText(failure.stack), at: toDateTime(failure.millis) },
    nextRetryAt: toOptionalDateTime(failure?.nextRetryMillis),
    firstUndecodableAt: toOptionalDateTime(item.firstSeenMillis)
  }
}

export const listQueue = Effect.fnUntraced(function*(input: Input.ServerPage) {
  const context = yield* makeReadContext(input)
  const { cursor, items } = yield* Queue.page(context.tx, context.keys, input)
  const repeats = yield* findRepeats(context.tx, context.keys, items)
  const toRow = (item: Queue.Item, index: number): MessageRow => ({
    ...toMessageRow(context, item),
    ...repeats[index] && { isRepeat: true }
  })
  return { items: items.map(toRow), cursor }
})

export const listDeadLetters = Effect.fnUntraced(function*(input: Input.ServerPage) {
  const context = yield* makeReadContext(input)
  const page = yield* DeadLetters.page(context.tx, context.keys, input)
  return mapPage(page, (letter): DeadLetterRow => ({
    id: letter.id,
    ...decodeMessage(context, letter.message),
    attempts: letter.attempts,
    deadLetteredAt: toOptionalDateTime(letter.millis || undefined),
    reason: reasonOf(letter.cause),
    cause: sanitizeText(letter.cause),
    mayHaveActed: mayHaveActed(letter, context.manifest)
  }))
})

const toRecurrenceRow = (recurrence: TimerRecurrence): TimerRow["recurrence"] =>
  "every" in recurrence
    ? { everyMillis: recurrence.every }
    : { cron: sanitizeText(recurrence.cron), timeZone: sanitizeText(recurrence.timeZone) }

export const listTimers = Effect.fnUntraced(function*(input: Input.ServerPage) {
  const context = yield* makeReadContext(input)
  const page = yield* readTimerPage(context.tx, context.keys, { cursor: input.cursor, limit: input.limit })
  return mapPage(page, ({ due, timer }): TimerRow => {
    const dueAt = toDateTime(due)
    if (timer === undefined) {
      const problem = "the stored timer cannot be decoded"
      const payload: Value = { _tag: "Unreadable", problem, bytes: 0 }
      return { id: undefined, dueAt, tag: undefined, payload, recurrence: undefined, problem }
    }
    const { payload, problem, tag } = decodeMessage(context, timer.message)
    const recurrence = timer.recurrence && toRecurrenceRow(timer.recurrence)
    return { id: timer.id, dueAt, tag, payload, recurrence, problem }
  })
})

const RECORD_STATES = { Open: "pending", Done: "completed", Free: "released" } as const

export const listIdempotencyKeys = Effect.fnUntraced(function*(input: Omit<Input.ServerPage, "values">) {
  const { keys, tx } = yield* findServer(input)
  const records = Records.of(keys)
  const page = yield* records.page(tx, { cursor: input.cursor, limit: input.limit })
  return mapPage(page, ({ key, rawKey, value: record }): IdempotencyKeyRow => {
    const ended = record?._tag === "Open" ? undefined : record
    return {
      idempotencyKey: key?.[0] ?? printElement(new Uint8Array(rawKey.subarray(records.prefix.length))),
      state: record === undefined ? "damaged" : hasFailed(record) ? "failed" : RECORD_STATES[record._tag],
      tag: ended && sanitizeText(ended.tag),
      messageId: record?.messageId,
      expiresAt: toOptionalDateTime(ended?.expiryMillis)
    }
  })
})

/** Reads the message that holds the lock. */
const readLockedMessage = (context: ReadContext, { attempts = 0, token }: Header.ServerLock) =>
  Effect.map(
    Chunks.read(context.tx, context.keys.lockedMessageKey(token), "snapshot"),
    (stored): MessageRow | undefined =>
      stored && { id: Bytes.toHex(token), ...decodeMessage(context, stored.bytes), attempts }
  )

export const getServer = Effect.fnUntraced(function*(
  input: Input.Server & ReadOptions
): Effect.fn.Return<ServerDetail, LookupError, Transaction> {
  const context = yield* makeReadContext(input)
  const { keys, manifest, tx } = context
  const readHeader = Effect.map(tx.get(keys.header, "snapshot"), Header.tryDecode)
  // Each call that waits for a reply has one key in this range, its waiting marker.
  const waiting = Tuple.range([], keys.waiting)
  const [summary, header, state, calls, workflowCalls] = yield* allReads([
    readServerSummary(tx, keys.ref),
    readHeader,
    Effect.flatMap(readHeader, (header) => header ? readWholeState(context, header) : Effect.undefined),
    tx.getRange(waiting.begin, waiting.end, { limit: MAX_COUNTED_CALLS, snapshot: true }),
    countKeys(tx, OpenCalls.prefixOf(keys))
  ])
  const failing = (yield* Queue.peek(tx, keys, MAX_EXAMINED_MESSAGES)).find(isFailing)
  return {
    ...summary.row,
    failingMessage: failing && toMessageRow(context, failing),
    state,
    stateSizeLimit: STATE_LIMIT_BYTES,
    stateVersion: header?.stateVersion,
    lockedMessage: header?.lock && (yield* readLockedMessage(context, header.lock)),
    waitingCalls: calls.length,
    workflowCalls,
    // The agenda row stores the alarm: the next time at which the server must be woken.
    alarmAt: toOptionalDateTime(decodeAlarm(yield* tx.get(keys.agenda, "snapshot"))),
    manifest: manifest && toDefinitionInfo(input.definition, manifest)
  }
})
