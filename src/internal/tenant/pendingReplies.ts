/**
 * The calls of one tenant layer that wait for an answer, and how answers reach them: an answer lies in rows of its own, or,
 * where very many calls of a layer get the same one in one commit, in a row together with their numbers.
 *
 * Owner: the tenant's layer. A call is registered before its message is pushed and removed when it ends; its fiber
 * awaits the deferred. The bell fiber belongs to the layer's scope.
 *
 * 1. A call is settled at most once: by a consumer of this process directly, by the bell fiber, or by the layer's end.
 * 2. An answer from another process is written under this layer's prefix together with an addition to the bell; the
 *    bell fiber reads all answers, tells them, and then clears what it told: no caller waits for that commit. What is read
 *    twice is told once.
 * 3. Looking for answers and arming the watch are one transaction, so no answer is missed (rule R9).
 * 4. The bell fiber runs only while calls wait. It survives failures of the store: it tries again after a pause.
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
import { type TransactionTarget, transact } from "../transaction/retryLoop.ts"
import { CurrentAttempt } from "../transaction/service.ts"
import { type KeyWatch, awaitWatch, watchKey } from "../transaction/watch.ts"
import { processPrefix } from "./layout.ts"
import { CHUNK_BYTES } from "./limits.ts"

/** Rows of answers that one look takes: bounded, more are taken at the next look at once. */
const MAX_ROWS_PER_POLL = 1_000

const RETRY_DELAY_MILLIS = 500

/** The bytes of an answer, or that there will be none. */
export type ReplyExit = Exit.Exit<Uint8Array, "stopped">

/** Rows of answers that one commit writes for a layer; what more calls get lies in shared rows. */
const MAX_INDIVIDUAL_REPLIES = 1_000

/** Calls that share a row: a number has nine bytes at the most, and so the row fits a value. */
const MAX_CALLS_PER_SHARED_ROW = 9_000

const SHARED = "shared"

const replyWatchKey = (prefix: Uint8Array, instance: Uint8Array): Uint8Array =>
  Tuple.pack(["watch"], processPrefix(prefix, instance))

const replyPrefix = (prefix: Uint8Array, instance: Uint8Array): Uint8Array =>
  Tuple.pack(["reply"], processPrefix(prefix, instance))

/** Writes an answer for a call of another process, and rings its bell. */
export const writeReply = (tx: Attempt, instance: Uint8Array, id: number, reply: Uint8Array): void => {
  const prefix = replyPrefix(tx.prefix, instance)
  const chunkCount = Math.max(1, Math.ceil(reply.length / CHUNK_BYTES))
  for (let i = 0; i < chunkCount; i++) {
    tx.set(Tuple.pack([id, i, chunkCount], prefix), Bytes.part(reply, i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES))
  }
  tx.add(replyWatchKey(tx.prefix, instance), Counters.PLUS_ONE)
}

/** Writes one short answer for any number of calls of another process, and rings its bell. */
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
    // a call is answered once, so no other row has its number
    tx.set(Tuple.pack([SHARED, sharedIds[0]!], prefix), packValue([reply, sharedIds]))
  }
}

/** The answers in a shared row; none in one that nobody wrote. */
const decodeSharedRow = (value: Uint8Array): ReadonlyArray<readonly [id: number, bytes: Uint8Array]> => {
  const data = Result.getOrUndefined(unpackValue(value))
  if (!Array.isArray(data)) return []
  const [reply, ids] = data as ReadonlyArray<unknown>
  if (!(reply instanceof Uint8Array) || !Array.isArray(ids)) return []
  return ids.filter((id) => typeof id === "number").map((id) => [id, reply] as const)
}

/** The calls of the layer that a transaction runs in. */
export const CurrentPendingReplies = Context.Reference<PendingReplies | undefined>("effect-dgen/tenant/PendingReplies", {
  defaultValue: () => undefined
})

/** What a look found. */
interface PollResult {
  readonly rowsToClear: ReadonlyArray<KeyValue>
  readonly complete: ReadonlyArray<readonly [id: number, bytes: Uint8Array]>
}

/** The waiting calls of a tenant's layer. */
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
      yield* Effect.forkScoped(keepRunning("replies", "looking for answers", pending.#pollLoop))
      return pending
    })
  }

  /** Registers a call: await `answer`, then `end` it. */
  register(): { readonly id: number; readonly reply: Effect.Effect<Uint8Array, "stopped">; readonly unregister: () => void } {
    const id = this.#nextId++
    const deferred = Deferred.makeUnsafe<Uint8Array, "stopped">()
    this.#waiting.set(id, deferred)
    return {
      id,
      reply: Effect.suspend(() => {
        // an answer of this process comes directly; the bell is for the others
        this.#hasWaiters.openUnsafe()
        return Deferred.await(deferred)
      }),
      unregister: () => {
        this.#waiting.delete(id)
        if (this.#waiting.size === 0) this.#hasWaiters.closeUnsafe()
      }
    }
  }

  /** Whether a call of this layer waits under a number. */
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
          logWarning("looking for answers failed, trying again", cause),
          Effect.sleep(RETRY_DELAY_MILLIS)
        ))
    )
  }

  /** One look: takes the answers that are there, or waits for the bell. */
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
    // an interruption can come between the commit that arms the watch and the wait
    return Effect.onInterrupt(poll, () => Effect.sync(() => watch?.cancel()))
  }

  /** Tells answers, which are durable once their reading is, and then takes them out of the store. */
  #deliver({ complete, rowsToClear }: PollResult): Effect.Effect<void, BackendError> {
    for (const [id, bytes] of complete) this.resolve(id, Exit.succeed(bytes))
    const clear = Effect.map(CurrentAttempt, (tx) => {
      for (const row of rowsToClear) tx.clear(row.key)
    })
    return transact(this.#target, clear)
  }

  /**
   * The answers among rows; the pieces of one that the limit cut are taken at a later look. What is not whole though no
   * rows follow never will be: its call hears what there is. A row whose key is none of ours is taken away.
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
      const isTruncated = id === lastId && rows.length === MAX_ROWS_PER_POLL && chunkRows.length < Math.min(chunkCount, MAX_ROWS_PER_POLL)
      if (isTruncated) continue
      rowsToClear.push(...chunkRows)
      complete.push([id, Bytes.concatAll(chunkRows.map((row) => row.value))])
    }
    return { rowsToClear, complete }
  }
}
