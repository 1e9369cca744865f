/**
 * The server's side of `DgenWorkflow.call`. The caller is an execution, which outlives every process. In place of a waiting
 * marker, the server therefore keeps an _open call_: a row that never expires, and that says where the reply goes. A call
 * is _held_ once its handler has deferred the reply.
 *
 * A kill loses all open calls, and a termination or a reset the held ones. Each of their executions must be woken, so they may not fit
 * one transaction. That transaction then only records a _loss_, and `failLostCalls` follows in pages.
 *
 * Owner: no process. Any number of them can fail the lost calls of one server at once.
 *
 * 1. The transaction that deletes an open call stores a reply in the execution's history. So a call gets one reply, and of a
 *    handler and a withdrawal exactly one decides.
 * 2. A message without an open call is not handled, unless it has held the lock.
 * 3. A dead letter stays open, so that its requeue answers the execution.
 * 4. Whoever writes an open call reads the server's loss with a conflict, and copies its number into the row. A row
 *    with an older number is lost. Whoever meets it fails it, so a loss takes effect in its own commit, and spares the calls
 *    to a later server with that tuid.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type { BackendError } from "../../../../BackendError.ts"
import { toHex } from "../../../base/encoding/bytes.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import { getMask, hasSecret } from "../../../base/redaction/deriveMask.ts"
import { mergeMasks } from "../../../base/redaction/maskVersions.ts"
import { decodeMask, encodeMask } from "../../../base/redaction/storedMask.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Replies from "../../../executions/replies.ts"
import type { InboxKeys } from "../../../queue/inbox.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt, ReadMode } from "../../../store/transaction/attempt/attempt.ts"
import { exemptFromComparison } from "../../../store/transaction/guards/strictMode.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"

const Flag = Schema.optionalKey(Schema.Boolean)

const StoredCall = Schema.Struct({
  workflow: Schema.String,
  id: Schema.String,
  startedAt: Schema.Finite,
  reply: Schema.String,
  /** The caller's masks of the success and the error, if its schemas have secrets. The host may not know them yet. */
  masks: Schema.optionalKey(Schema.Struct({ Success: Schema.Unknown, Failure: Schema.Unknown })),
  hasLocked: Flag,
  /** Whether its handler has tried a side effect without the lock. */
  isImpure: Flag,
  /** Whether its message is a dead letter. */
  isDead: Flag,
  /** Whether the execution has withdrawn it, and only waits for the locked handler. */
  isLeaving: Flag,
  /** The `token` and the `count` of the loss, if the server had one when the row was written (4). */
  afterLoss: Schema.optionalKey(Schema.Tuple([Schema.String, Schema.Int]))
})

type StoredCall = typeof StoredCall.Type

export const OpenCalls = Table.make(ServerSpace, "workflowCall", {
  key: [Key.oneOf("stage", ["held", "sent"]), Key.string("message")],
  value: Value.schema(StoredCall),
  about: "The calls of workflow executions that have no reply yet."
})

/**
 * `count` is the number of kills and terminations since the row was created, and `killedAt` is the number of the latest
 * kill among them, or 0. `token` tells these numbers from those of an earlier row.
 */
const Loss = Schema.Struct({ token: Schema.String, count: Schema.Int, killedAt: Schema.Int })

type Loss = typeof Loss.Type

export const Losses = Table.make(Table.Library, "lostCalls", {
  key: [Key.string("name"), Key.tuid],
  value: Value.schema(Loss),
  about: "The killed or terminated servers whose calls of workflows are still being failed."
})

export interface OpenCall extends StoredCall {
  readonly isHeld: boolean
}

/** What the handler has answered: the encoded `value` of its success or its declared error, and the schema of that. */
export interface HandlerAnswer {
  readonly outcome: "Success" | "Failure"
  readonly value: unknown
  readonly schema: Schema.Top
}

/** `hasRun` says that the handler has run in this transaction, although it has not replied. */
export type LibraryAnswer = Pick<Replies.NoReply, "reason" | "cause"> & { readonly hasRun?: boolean }

const WITHDRAWN: LibraryAnswer = { reason: "Timeout" }
const KILLED: LibraryAnswer = { reason: "ServerKilled" }

// --- one call ---

const readLoss = (tx: Attempt, { ref, tuid }: InboxKeys, mode?: ReadMode): Effect.Effect<Loss | undefined> =>
  Losses.in(tx.prefix, []).get(tx, [ref.name, tuid], mode)

const isLost = ({ afterLoss, isHeld }: OpenCall, loss: Loss | undefined): boolean =>
  loss !== undefined && (afterLoss?.[0] === loss.token ? afterLoss[1] : 0) < (isHeld ? loss.count : loss.killedAt)

const keyOf = (id: string, { isHeld }: Pick<OpenCall, "isHeld">) => [isHeld ? "held" : "sent", id] as const

/** Returns the keys that any change of a call reads first. */
export const keysToRead = (tx: Attempt, keys: InboxKeys, id: string): ReadonlyArray<Uint8Array> => [
  OpenCalls.of(keys).pack(["held", id]),
  OpenCalls.of(keys).pack(["sent", id]),
  Losses.in(tx.prefix, []).pack([keys.ref.name, keys.tuid])
]

/** Reads an open call, even a lost one. */
export const read = (
  tx: Attempt,
  keys: InboxKeys,
  id: string,
  mode?: ReadMode
): Effect.Effect<OpenCall | undefined> => {
  const rows = OpenCalls.of(keys)
  return Effect.mapEager(
    allReads([rows.get(tx, ["held", id], mode), rows.get(tx, ["sent", id], mode)]),
    ([held, sent]) => held === undefined ? sent && { ...sent, isHeld: false } : { ...held, isHeld: true }
  )
}

const write = (tx: Attempt, keys: InboxKeys, id: string, { isHeld, ...call }: OpenCall, loss: Loss | undefined): void =>
  OpenCalls.of(keys).set(tx, keyOf(id, { isHeld }), { ...call, ...loss && { afterLoss: [loss.token, loss.count] } })

/** A part of a reply is hidden if the schemas of the host or of the caller mark it as secret. */
const toMask = ({ masks }: OpenCall, { outcome, schema }: HandlerAnswer): ReadonlyArray<unknown> | false => {
  if (masks !== undefined) return encodeMask(mergeMasks(getMask(schema), decodeMask(masks[outcome])))
  return hasSecret(schema) && encodeMask(getMask(schema))
}

const toReply = (call: OpenCall, answer: HandlerAnswer | LibraryAnswer): Replies.StoredReply => {
  if ("outcome" in answer) return Replies.fromHandler(answer.outcome, answer.value, toMask(call, answer))
  const { hasRun = false, ...failure } = answer
  const hasActed = call.hasLocked === true || call.isImpure === true
  return Replies.fromLibrary({ ...failure, hasActed, mayHaveRun: hasRun || hasActed || call.isHeld })
}

const close = (
  tx: Attempt,
  keys: InboxKeys,
  id: string,
  call: OpenCall,
  answer: HandlerAnswer | LibraryAnswer
): Effect.Effect<boolean> => {
  OpenCalls.of(keys).clear(tx, keyOf(id, call))
  // The server takes the `false` of a `replyTo` to mean that its reply does not count.
  return Replies.deliver(tx, call, toReply(call, answer), call.isHeld ? toReply(call, WITHDRAWN) : undefined)
}

/** Passes an open call to `use`, unless it is lost (4). Returns `false` otherwise. */
const withCall = (
  tx: Attempt,
  keys: InboxKeys,
  id: string,
  use: (call: OpenCall, loss: Loss | undefined) => Effect.Effect<boolean>
): Effect.Effect<boolean> =>
  Effect.flatMap(allReads([read(tx, keys, id), readLoss(tx, keys)]), ([call, loss]) => {
    if (call === undefined) return Effect.succeed(false)
    return isLost(call, loss) ? Effect.as(close(tx, keys, id, call, KILLED), false) : use(call, loss)
  })

/** Writes the open call of a message that this transaction enqueues. */
export const open = (
  tx: Attempt,
  keys: InboxKeys,
  id: string,
  caller: Replies.ReplyAddress,
  { error, success }: Record<"success" | "error", Schema.Top>
): Effect.Effect<void> =>
  Effect.map(readLoss(tx, keys), (loss) => {
    const masks = (hasSecret(success) || hasSecret(error)) &&
      { masks: { Success: encodeMask(getMask(success)), Failure: encodeMask(getMask(error)) } }
    write(tx, keys, id, { ...caller, ...masks, isHeld: false }, loss)
  })

/** Answers a call, and returns whether its execution receives that answer. */
export const answer = (
  tx: Attempt,
  keys: InboxKeys,
  id: string,
  answer: HandlerAnswer | LibraryAnswer
): Effect.Effect<boolean> => withCall(tx, keys, id, (call) => close(tx, keys, id, call, answer))

/** Returns whether a message that has never held the lock must be handled (2). */
export const isAwaited = (tx: Attempt, keys: InboxKeys, id: string): Effect.Effect<boolean> =>
  withCall(tx, keys, id, (call) =>
    Effect.tap(
      Replies.canReceive(tx, call),
      (canReceive) => canReceive ? Effect.void : close(tx, keys, id, call, WITHDRAWN)
    ))

/** Whether a call's locked handler has yet to end. */
export const awaitsLock = ({ hasLocked, isDead, isHeld }: OpenCall): boolean =>
  hasLocked === true && !isHeld && isDead !== true

export type Change = Partial<Pick<OpenCall, "hasLocked" | "isDead" | "isHeld" | "isImpure" | "isLeaving">>

/**
 * Records what has become of a call, or that its execution wants to leave. Only a locked handler that has yet to end makes
 * that execution wait. Returns whether the call was open.
 */
export const update = (tx: Attempt, keys: InboxKeys, id: string, change: Change): Effect.Effect<boolean> =>
  withCall(tx, keys, id, (before, loss) => {
    const call = { ...before, ...change }
    if (call.isHeld !== before.isHeld) OpenCalls.of(keys).clear(tx, keyOf(id, before))
    if (call.isLeaving === true && !awaitsLock(call)) return Effect.as(close(tx, keys, id, call, WITHDRAWN), true)
    write(tx, keys, id, call, loss)
    return Effect.succeed(true)
  })

// --- the end of a server ---

/** A kill or a termination fails this many calls itself. A purge kills many servers in one transaction. */
const MAX_CALLS_OF_END = 16

const PAGE_CALLS = 200

type Row = Table.Row<readonly ["held" | "sent", string], StoredCall>

/** Fails the rows that `isSelected` accepts. A damaged one names no execution, and is only deleted. */
const failRows = (
  tx: Attempt,
  keys: InboxKeys,
  rows: ReadonlyArray<Row>,
  isSelected: (call: OpenCall) => boolean
): Effect.Effect<unknown> =>
  allReads(rows.map((row) => {
    if (!Table.isIntact(row)) return Effect.sync(() => OpenCalls.of(keys).remove(tx, row))
    const call = { ...row.value, isHeld: row.key[0] === "held" }
    return isSelected(call) ? close(tx, keys, row.key[1], call, KILLED) : Effect.void
  }))

/** A kill loses `"all"` calls, and a termination or a reset the `"held"` ones. */
type Selection = "all" | "held"

const boundsOf = (selection: Selection) => selection === "held" ? { within: ["held"] as const } : {}

const writeLoss = (tx: Attempt, { ref, tuid }: InboxKeys, selection: Selection, earlier: Loss | undefined): void => {
  // Strict mode compares the writes of two attempts, whose ids differ.
  exemptFromComparison(tx)
  const { count, killedAt, token } = earlier ?? { token: toHex(tx.attemptId), count: 0, killedAt: 0 }
  const loss = { token, count: count + 1, killedAt: selection === "all" ? count + 1 : killedAt }
  Losses.in(tx.prefix, []).set(tx, [ref.name, tuid], loss)
}

/** Records that all calls are lost, without a conflict with new ones. `failLostCalls` must follow the commit. */
export const recordKill = (tx: Attempt, keys: InboxKeys): Effect.Effect<void> =>
  Effect.map(readLoss(tx, keys), (earlier) => writeLoss(tx, keys, "all", earlier))

/**
 * Fails calls with `ServerKilled`. Returns `true` if it has only recorded their loss. The caller must then leave the rows
 * of `OpenCalls` in place, and run `failLostCalls` after the commit.
 */
export const lose = (tx: Attempt, keys: InboxKeys, selection: Selection): Effect.Effect<boolean> => {
  const table = OpenCalls.of(keys)
  const bounds = boundsOf(selection)
  const first = table.range(tx, { ...bounds, limit: MAX_CALLS_OF_END + 1, snapshot: true })
  return Effect.flatMapEager(allReads([first, readLoss(tx, keys)]), ([rows, earlier]) => {
    if (earlier !== undefined || rows.length > MAX_CALLS_OF_END) {
      writeLoss(tx, keys, selection, earlier)
      return Effect.succeed(true)
    }
    tx.addReadConflict(table.bounds(bounds))
    return Effect.as(failRows(tx, keys, rows, () => true), false)
  })
}

/** How far a scan has come, and for which loss. */
interface Scan {
  readonly loss: Loss
  readonly next: Uint8Array
}

/** A lost row can change only by being failed, and no row becomes lost without a change of the loss. So a snapshot will do. */
const failPage = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: InboxKeys,
  scan: Scan | undefined
): Effect.fn.Return<Scan | undefined> {
  const loss = yield* readLoss(tx, keys)
  const begin = scan?.loss.token === loss?.token && scan?.loss.count === loss?.count ? scan?.next : undefined
  if (loss !== undefined) {
    const limit = tx.pageSize(PAGE_CALLS)
    const bounds = boundsOf(loss.killedAt > 0 ? "all" : "held")
    const rows = yield* OpenCalls.of(keys).range(tx, { ...bounds, begin, limit, snapshot: true })
    yield* failRows(tx, keys, rows, (call) => isLost(call, loss))
    if (rows.length === limit) return { loss, next: keyAfter(rows.at(-1)!.rawKey) }
  }
  Losses.in(tx.prefix, []).clear(tx, [keys.ref.name, keys.tuid])
  return undefined
})

/** Fails the lost calls of a server, and then deletes its loss. After a crash, the rows that are left are the work. */
export const failLostCalls = Effect.fnUntraced(
  function*(tenant: TenantRuntime, keys: InboxKeys): Effect.fn.Return<void, BackendError> {
    let scan: Scan | undefined
    do scan = yield* runTransaction(tenant, (tx) => failPage(tx, keys, scan))
    while (scan !== undefined)
  }
)
