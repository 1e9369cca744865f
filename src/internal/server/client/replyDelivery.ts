/**
 * Answers on their way to callers: written with the commit of the transaction that made them, handed over in memory
 * where the caller is in this process, and written under the caller's process with its bell rung where it is not.
 *
 * 1. A call is answered once: whoever answers it takes away the key that says it waits (rule R9).
 * 2. An inline call has no such key yet while its handler runs. What answers it in its own transaction is kept beside the
 *    transaction.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import type { Caller } from "../../queue/envelope.ts"
import { processPrefix } from "../../tenant/layout.ts"
import { CurrentPendingReplies, writeReply, writeSharedReply } from "../../tenant/pendingReplies.ts"
import { CurrentProcessHeartbeat } from "../../tenant/processHeartbeat.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { signalKey } from "../../transaction/watch.ts"
import type { ServerKeys } from "../storage/layout.ts"

/** What says that a call waits: for its turn, or, handled and left open, for somebody who answers it. */
const WAITING = Uint8Array.of(1)
const DEFERRED = Uint8Array.of(2)

/** Calls that were left open, of one server that ends: more do not fit the transaction that ends it. */
const MAX_WAITING_MARKERS = 20_000

interface InlineCallReply {
  readonly caller: Caller
  reply: Uint8Array | undefined
}

const INLINE_CALL = Symbol("effect-dgen/server/openCall")

const getInlineCall = (tx: Attempt): InlineCallReply | undefined => tx.getLocal<InlineCallReply>(INLINE_CALL)

const isSameCaller = (a: Caller, b: Caller): boolean => a.id === b.id && Tuple.equalsBytes(a.instance, b.instance)

/** Says that a call waits for its answer. */
export const markWaiting = (tx: Attempt, keys: ServerKeys, caller: Caller, isDeferred = false): void => {
  Context.get(tx.keyspace.services, CurrentProcessHeartbeat)?.renewIfDue(tx)
  tx.set(keys.waitingKey(caller.millis, caller.instance, caller.id), isDeferred ? DEFERRED : WAITING)
}

/** Says that a call was handled and left open, if it still waits. */
export const markDeferred = (tx: Attempt, keys: ServerKeys, caller: Caller): Effect.Effect<void> => {
  const key = keys.waitingKey(caller.millis, caller.instance, caller.id)
  return Effect.map(tx.get(key), (waiting) => waiting === undefined ? undefined : tx.set(key, DEFERRED))
}

/** The rows of the calls that were left open. */
export const readDeferredCalls = (tx: Attempt, keys: ServerKeys): Effect.Effect<ReadonlyArray<KeyValue>> => {
  const { begin, end } = Tuple.range([], keys.waiting)
  return Effect.map(
    tx.getRange(begin, end, { limit: MAX_WAITING_MARKERS }),
    (rows) => rows.filter(({ value }) => value[0] === DEFERRED[0])
  )
}

/** Says that a call is handled in this very transaction (2). */
export const registerInlineCall = (tx: Attempt, caller: Caller | undefined): void => {
  if (caller !== undefined) tx.setLocal(INLINE_CALL, { caller, reply: undefined } satisfies InlineCallReply)
}

/** The answer that this transaction gave to the call that it handles, if it did. */
export const getInlineReply = (tx: Attempt): Uint8Array | undefined => getInlineCall(tx)?.reply

/** Answers a call with the commit of a transaction, if it still waits. */
export const replyIfWaiting = (
  keys: ServerKeys,
  tx: Attempt,
  caller: Caller,
  reply: Uint8Array
): Effect.Effect<void> => {
  const inlineCall = getInlineCall(tx)
  if (inlineCall !== undefined && isSameCaller(inlineCall.caller, caller)) {
    inlineCall.reply ??= reply
    return Effect.void
  }
  const key = keys.waitingKey(caller.millis, caller.instance, caller.id)
  return Effect.mapEager(tx.get(key), (waiting) => {
    if (waiting === undefined) return
    tx.clear(key)
    sendReply(tx, caller, reply)
  })
}

/** Sends an answer to a call whose waiting key is taken care of. */
export const sendReply = (
  tx: Attempt,
  caller: Pick<Caller, "instance" | "id">,
  reply: Uint8Array
): void => {
  const pendingReplies = Context.get(tx.keyspace.services, CurrentPendingReplies)
  if (pendingReplies !== undefined && pendingReplies.has(caller.instance, caller.id)) {
    tx.onCommit.push(() => pendingReplies.resolve(caller.id, Exit.succeed(reply)))
    return
  }
  writeReply(tx, caller.instance, caller.id, reply)
  notifyProcess(tx, caller.instance)
}

const notifyProcess = (tx: Attempt, instance: Uint8Array): void =>
  signalKey(tx.keyspace, tx, Tuple.pack(["watch"], processPrefix(tx.prefix, instance)))

/** The calls of one layer. */
interface ProcessCalls {
  readonly instance: Uint8Array
  readonly ids: Array<number>
}

/** Calls by their layers: many calls take little memory so. */
export class CallerSet {
  readonly #byProcess = new Map<string, ProcessCalls>()

  add({ id, instance }: Pick<Caller, "instance" | "id">): void {
    const key = Bytes.toText(instance)
    const existing = this.#byProcess.get(key)
    if (existing === undefined) this.#byProcess.set(key, { instance, ids: [id] })
    else existing.ids.push(id)
  }

  /** Sends all of them the same short answer, as `sendAnswer` does; any number fits a transaction. */
  send(tx: Attempt, reply: Uint8Array): void {
    const pendingReplies = Context.get(tx.keyspace.services, CurrentPendingReplies)
    for (const { ids, instance } of this.#byProcess.values()) {
      const remoteIds = pendingReplies === undefined ? ids : ids.filter((id) => !pendingReplies.has(instance, id))
      if (pendingReplies !== undefined && remoteIds.length < ids.length) {
        tx.onCommit.push(() => {
          for (const id of ids) pendingReplies.resolve(id, Exit.succeed(reply))
        })
      }
      if (remoteIds.length === 0) continue
      writeSharedReply(tx, instance, remoteIds, reply)
      notifyProcess(tx, instance)
    }
  }
}
