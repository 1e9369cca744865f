/**
 * Tracks the calls of one tenant layer that are waiting for a reply, and delivers their replies. A reply from another
 * process is stored in its own rows. If one commit sends the same reply to very many calls of a layer, it uses shared
 * rows that list the call ids.
 *
 * Owner: the tenant layer. A call is registered before its message is enqueued and unregistered when it ends. The
 * caller's fiber awaits the call's `Deferred`. The polling fiber runs in the layer's scope.
 *
 * 1. A call is resolved at most once: directly by a consumer in this process, by the polling fiber, or when the layer
 *    closes.
 * 2. Another process writes the reply under this layer's prefix and increments the layer's watch key in the same
 *    commit. The polling fiber reads all replies, delivers them and then deletes them, so no caller waits for the
 *    deletion. A reply that is read twice is delivered once.
 * 3. Reading the replies and arming the watch happen in one transaction, so no reply is missed (rule R9).
 * 4. The polling fiber is active only while calls are waiting. After a store failure it retries with a delay.
 */
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import type { KeyValue } from "../../Backend.ts"
import type { BackendError } from "../../BackendError.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import { packValue, unpackValue } from "../encoding/codec.ts"
import * as Counters from "../encoding/counters.ts"
import { keepRunning } from "../runtime/backgroundLoop.ts"
import { logWarning } from "../telemetry/logging.ts"
import type { Attempt } from "../transaction/attempt.ts"
import { CHUNK_BYTES } from "../transaction/chunks.ts"
import { transact, type TransactionTarget } from "../transaction/retryLoop.ts"
import { CurrentAttempt } from "../transaction/service.ts"
import { awaitWatch, type KeyWatch, watchKey } from "../transaction/watch.ts"
import { processPrefix } from "./layout.ts"

/** Maximum number of reply rows that one poll reads. If there are more, the next poll follows immediately. */
const MAX_ROWS_PER_POLL = 1_000

const RETRY_DELAY_MILLIS = 500

/** The encoded reply, or "stopped" if no reply will arrive. */
export type ReplyExit = Exit.Exit<Uint8Array, "stopped">

/** Maximum number of calls for which `writeSharedReply` writes individual rows. Further calls use shared rows. */
const MAX_INDIVIDUAL_REPLIES = 1_000

/** Maximum number of call ids in a shared row. An id takes at most nine bytes, so the row fits in one value. */
const MAX_CALLS_PER_SHARED_ROW = 9_000

const SHARED = "shared"

const replyWatchKey = (prefix: Uint8Array, instance: Uint8Array): Uint8Array =>
  Tuple.pack(["watch"], processPrefix(prefix, instance))

const replyPrefix = (prefix: Uint8Array, instance: Uint8Array): Uint8Array =>
  Tuple.pack(["reply"], processPrefix(prefix, instance))

/** Writes the reply to a call from another process, and notifies the caller's tenant layer. */
export const writeReply = (tx: Attempt, instance: Uint8Array, id: number, reply: Uint8Array): void => {
  const prefix = replyPrefix(tx.prefix, instance)
  const chunkCount = Math.max(1, Math.ceil(reply.length / CHUNK_BYTES))
  for (let i = 0; i < chunkCount; i++) {
    tx.set(Tuple.pack([id, i, chunkCount], prefix), Bytes.readonlySlice(reply, i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES))
  }
  tx.add(replyWatchKey(tx.prefix, instance), Counters.PLUS_ONE)
}

/** Writes one short reply to any number of calls from another process, and notifies the caller's tenant layer. */
export const writeSharedReply = (
  tx: Attempt,
  instance: Uint8Array,
  ids: ReadonlyArray<number>,
  reply: Uint8Array
): void => {
  for (const id of ids.slice(0, MAX_INDIVIDUAL_REPLIES)) writeReply(tx, instance, id, reply)
  const prefix = replyPrefix(tx.prefix, instance)
  for (let from = MAX_INDIVIDUAL_REPLIES; from < ids.length; from += MAX_CALLS_PER_SHARED_ROW) {
    const sharedIds = ids.slice(from, from + MAX_CALLS_PER_SHARED_ROW)
    // The first call id is a unique key for the row, because each call gets only one reply.
    tx.set(Tuple.pack([SHARED, sharedIds[0]!], prefix), packValue([reply, sharedIds]))
  }
}

/** Decodes a shared row into one reply per call id. A corrupt row yields no replies. */
const decodeSharedRow = (value: Uint8Array): ReadonlyArray<readonly [id: number, bytes: Uint8Array]> => {
  const data = Result.getOrUndefined(unpackValue(value))
  if (!Array.isArray(data)) return []
  const [reply, ids] = data as ReadonlyArray<unknown>
  if (!(reply instanceof Uint8Array) || !Array.isArray(ids)) return []
  return ids.filter((id) => typeof id === "number").map((id) => [id, reply] as const)
}

/** The pending replies of the current transaction's tenant layer. */
export const CurrentPendingReplies = Context.Reference<PendingReplies | undefined>(
  "effect-dgen/tenant/PendingReplies",
  {
    defaultValue: () => undefined
  }
)

interface PollResult {
  readonly rowsToClear: ReadonlyArray<KeyValue>
  readonly complete: ReadonlyArray<readonly [id: number, bytes: Uint8Array]>
}

/** The calls of one tenant layer that are waiting for a reply. */
export class PendingReplies {
  readonly #waiting = new Map<number, Deferred.Deferred<Uint8Array, "stopped">>()
  readonly #target: TransactionTarget
  readonly #instance: Uint8Array
  readonly #hasWaiters = Latch.makeUnsafe(false)
  #nextId = 1

  private constructor(target: TransactionTarget, instance: Uint8Array) {
    this.#target = target
    this.#instance = instance
  }

  static make(target: TransactionTarget, instance: Uint8Array): Effect.Effect<PendingReplies, never, Scope.Scope> {
    return Effect.gen(function*() {
      const pending = new PendingReplies(target, instance)
      yield* Effect.addFinalizer(() => Effect.sync(() => pending.#stopAll()))
      yield* Effect.forkScoped(keepRunning("replies", "the reply poller", pending.#pollLoop))
      return pending
    })
  }

  /** Registers a call. The caller awaits `reply` and must then call `unregister`. */
  register(): {
    readonly id: number
    readonly reply: Effect.Effect<Uint8Array, "stopped">
    readonly unregister: () => void
  } {
    const id = this.#nextId++
    const deferred = Deferred.makeUnsafe<Uint8Array, "stopped">()
    this.#waiting.set(id, deferred)
    return {
      id,
      reply: Effect.suspend(() => {
        // Local replies are delivered directly. Polling is needed for replies from other processes.
        this.#hasWaiters.openUnsafe()
        return Deferred.await(deferred)
      }),
      unregister: () => {
        this.#waiting.delete(id)
        if (this.#waiting.size === 0) this.#hasWaiters.closeUnsafe()
      }
    }
  }

  /** Returns whether `instance` is the id of this tenant layer and the call `id` is still waiting. */
  has(instance: Uint8Array, id: number): boolean {
    return this.#waiting.has(id) && Tuple.equalsBytes(instance, this.#instance)
  }

  resolve(id: number, exit: ReplyExit): void {
    const deferred = this.#waiting.get(id)
    if (deferred !== undefined) Deferred.doneUnsafe(deferred, exit)
  }

  #stopAll(): void {
    for (const deferred of this.#waiting.values()) Deferred.doneUnsafe(deferred, Exit.fail("stopped"))
  }

  get #pollLoop(): Effect.Effect<never> {
    const step = Effect.flatMap(this.#hasWaiters.await, () => this.#poll)
    return Effect.forever(
      Effect.catchCause(step, (cause) =>
        Effect.andThen(
          logWarning("polling for replies failed and will be retried", cause),
          Effect.sleep(RETRY_DELAY_MILLIS)
        ))
    )
  }

  /** Delivers the stored replies, or waits on the watch key if there are none. */
  get #poll(): Effect.Effect<void, BackendError> {
    const { begin, end } = Tuple.range([], replyPrefix(this.#target.prefix, this.#instance))
    const key = replyWatchKey(this.#target.prefix, this.#instance)
    let watch: KeyWatch | undefined
    const read = Effect.flatMap(
      CurrentAttempt,
      (tx) =>
        Effect.map(tx.getRange(begin, end, { limit: MAX_ROWS_PER_POLL }), (rows) => {
          watch = undefined
          return rows.length === 0 ? watch = watchKey(tx, key) : this.#collect(rows)
        })
    )
    const poll = Effect.flatMap(
      transact(this.#target, read),
      (result) => "rowsToClear" in result ? this.#deliver(result) : awaitWatch(this.#target, result)
    )
    // The fiber can be interrupted between the commit that arms the watch and the wait.
    return Effect.onInterrupt(poll, () => Effect.sync(() => watch?.cancel()))
  }

  /**
   * Delivers replies and then deletes their rows. The replies are durable, because the transaction that read them has
   * committed.
   */
  #deliver({ complete, rowsToClear }: PollResult): Effect.Effect<void, BackendError> {
    for (const [id, bytes] of complete) this.resolve(id, Exit.succeed(bytes))
    const clear = Effect.map(CurrentAttempt, (tx) => {
      for (const row of rowsToClear) tx.clear(row.key)
    })
    return transact(this.#target, clear)
  }

  /**
   * Assembles rows into replies. A reply that the row limit truncated is left for the next poll. Any other incomplete
   * reply can never be completed, so the caller receives the chunks that exist. Rows with invalid keys are deleted.
   */
  #collect(rows: ReadonlyArray<KeyValue>): PollResult {
    const offset = replyPrefix(this.#target.prefix, this.#instance).length
    const replies = new Map<number, { readonly chunkCount: number; readonly chunkRows: Array<KeyValue> }>()
    const rowsToClear: Array<KeyValue> = []
    const complete: Array<readonly [id: number, bytes: Uint8Array]> = []
    let lastId: number | undefined
    for (const row of rows) {
      const key = Result.getOrUndefined(Tuple.unpackResult(row.key, offset))
      if (key === undefined || typeof key[0] !== "number") {
        rowsToClear.push(row)
        if (key?.[0] === SHARED) complete.push(...decodeSharedRow(row.value))
        continue
      }
      lastId = key[0]
      const reply = replies.get(lastId)
      if (reply === undefined) replies.set(lastId, { chunkCount: Number(key[2]), chunkRows: [row] })
      else reply.chunkRows.push(row)
    }
    for (const [id, { chunkCount, chunkRows }] of replies) {
      const isTruncated = id === lastId && rows.length === MAX_ROWS_PER_POLL &&
        chunkRows.length < Math.min(chunkCount, MAX_ROWS_PER_POLL)
      if (isTruncated) continue
      rowsToClear.push(...chunkRows)
      complete.push([id, Bytes.concatAll(chunkRows.map((row) => row.value))])
    }
    return { rowsToClear, complete }
  }
}
