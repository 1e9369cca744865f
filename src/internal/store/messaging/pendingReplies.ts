/**
 * Tracks the calls of one tenant layer that are waiting for a reply, and delivers their replies. Other processes append
 * replies to the layer's reply log. One entry holds the short replies of one commit.
 *
 * ```
 * <library> "p" <layer> "reply" <versionstamp> ...  [[reply, call ids], ...], in chunks
 *                       "watch"                     incremented with each commit that appends to the log
 * ```
 *
 * Owner: the tenant layer. A call is registered before its message is enqueued and unregistered when it ends. The
 * caller's fiber awaits the call's `Deferred`. The fibers that read and trim the log run in the layer's scope.
 *
 * 1. A call is resolved at most once: directly by a server that runs in this process, from the log, or when the layer
 *    closes. An entry that is read twice is therefore harmless.
 * 2. The log is read from a cursor, in the transaction that renews the watch, so no reply is missed and a
 *    notification costs one read.
 * 3. Entries are deleted only after they were read, and many at a time. No caller waits for the deletion.
 * 4. The log is read only while calls are waiting.
 */
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import * as Tuple from "../../../Tuple.ts"
import { backgroundLoop, whenRequested } from "../../base/background/backgroundLoop.ts"
import { TransientMap } from "../../base/collections/transientMap.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { forkScopedClean } from "../../base/platform/asyncContext.ts"
import { isBytes } from "../../base/platform/realms.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import { Process, Replies, ReplyWatch } from "../keys/processTables.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { commitBuffer } from "../transaction/attempt/commitBuffer.ts"
import { withAttempt } from "../transaction/attempt/service.ts"
import { exemptFromComparison } from "../transaction/guards/strictMode.ts"
import * as Chunks from "../transaction/operations/chunks.ts"
import { readAfter } from "../transaction/operations/logCursor.ts"
import { runTransaction, transact } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { sendSignal } from "../watches/watch.ts"
import { type WatchLoop, withWatchLoop } from "../watches/watchLoop.ts"

/** Maximum number of rows that one transaction reads. */
const PAGE_ROWS = 1_000

/** Time for which delivered entries are collected before one commit deletes them. */
const TRIM_DELAY_MILLIS = 250

/**
 * Maximum size of a reply that shares an entry with others. A longer one is written at once, so that it counts towards
 * the transaction's size while further messages can still be left out of the batch.
 */
const MAX_SHARED_REPLY_BYTES = 1_000

/** The encoded reply, or "stopped" if no reply will arrive. */
export type ReplyExit = Exit.Exit<Uint8Array, "stopped">

/** One reply, and the ids of the calls that receive it. */
type AddressedReply = readonly [reply: Uint8Array, ids: ReadonlyArray<number>]

interface BufferedReply {
  readonly instance: Uint8Array
  readonly addressed: AddressedReply
}

const replyLogKeys = (tenantPrefix: Uint8Array, instance: Uint8Array) => {
  const process = Process.at(tenantPrefix, [instance])
  return { log: Replies.prefixOf(process), watchKey: ReplyWatch.prefixOf(process) }
}

const appendEntry = (tx: Attempt, instance: Uint8Array, replies: ReadonlyArray<AddressedReply>): void => {
  const { log, watchKey } = replyLogKeys(tx.prefix, instance)
  Chunks.append(tx, log, packValue(replies))
  sendSignal(tx, watchKey)
}

const bufferedReplies = commitBuffer<BufferedReply>("replies", (tx, replies) => {
  for (const group of Map.groupBy(replies, ({ instance }) => Bytes.toLatin1(instance)).values()) {
    appendEntry(tx, group[0]!.instance, group.map(({ addressed }) => addressed))
  }
})

/** Writes a reply to any number of calls from another process, and notifies the callers' tenant layer. */
export const writeReply = (tx: Attempt, instance: Uint8Array, ids: ReadonlyArray<number>, reply: Uint8Array): void => {
  // A call of this layer gets its reply in memory, unless it has ended. The write therefore depends on the state of the
  // process, and strict mode must not expect it in both of its runs.
  if (Context.get(tx.keyspace.services, CurrentPendingReplies)?.isOwn(instance) === true) exemptFromComparison(tx)
  if (reply.length > MAX_SHARED_REPLY_BYTES) appendEntry(tx, instance, [[reply, ids]])
  else bufferedReplies(tx).push({ instance, addressed: [reply, ids] })
}

const isAddressedReply = (value: unknown): value is AddressedReply =>
  Array.isArray(value) && isBytes(value[0]) && Array.isArray(value[1])

/** Decodes an entry. A damaged entry yields no replies, so its calls time out. */
const decodeEntry = (entry: Chunks.ChunkedValue): ReadonlyArray<AddressedReply> => {
  const data = Result.getOrUndefined(unpackValue(Chunks.bytesIfIntact(entry)))
  return Array.isArray(data) ? data.filter(isAddressedReply) : []
}

/** The pending replies of the current transaction's tenant layer. */
export const CurrentPendingReplies = optionalReference<PendingReplies>("tenant/PendingReplies")

/** The calls of one tenant layer that are waiting for a reply. */
export class PendingReplies {
  readonly #waiting = new TransientMap<number, Deferred.Deferred<Uint8Array, "stopped">>()
  readonly #target: TransactionTarget
  readonly #instance: Uint8Array
  readonly #hasWaiters = Latch.makeUnsafe(false)
  readonly #needsTrim = Latch.makeUnsafe(false)
  /** The last key that was read, or the log's prefix. */
  #cursor: Uint8Array
  /** The key up to which the log is deleted. A deletion from the log's prefix would scan the dead rows again. */
  #trimmedUntil: Uint8Array
  #nextId = 1

  private constructor(target: TransactionTarget, instance: Uint8Array) {
    this.#target = target
    this.#instance = instance
    this.#cursor = replyLogKeys(target.prefix, instance).log
    this.#trimmedUntil = this.#cursor
  }

  static make(target: TransactionTarget, instance: Uint8Array): Effect.Effect<PendingReplies, never, Scope.Scope> {
    return Effect.gen(function*() {
      const pending = new PendingReplies(target, instance)
      yield* Effect.addFinalizer(() => Effect.sync(() => pending.#stopAll()))
      const loop = <E>(name: string, step: Effect.Effect<unknown, E>) =>
        backgroundLoop({ component: "replies", name, workClass: "delivery" }, step)
      yield* forkScopedClean(withWatchLoop(target, (watches) => loop("reading replies", pending.#read(watches))))
      const trimLater = Effect.delay(pending.trim, TRIM_DELAY_MILLIS)
      yield* forkScopedClean(loop("deleting replies", whenRequested(pending.#needsTrim, trimLater)))
      return pending
    })
  }

  /** Registers a call. The caller awaits `reply` and must then call `unregister`. */
  register() {
    const id = this.#nextId++
    const deferred = Deferred.makeUnsafe<Uint8Array, "stopped">()
    this.#waiting.add(id, deferred)
    return {
      id,
      reply: Effect.suspend(() => {
        // Local replies are delivered directly. The log is needed for replies from other processes.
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
    return this.#waiting.get(id) !== undefined && this.isOwn(instance)
  }

  isOwn(instance: Uint8Array): boolean {
    return Tuple.equalsBytes(instance, this.#instance)
  }

  resolve(id: number, exit: ReplyExit): void {
    const deferred = this.#waiting.get(id)
    if (deferred !== undefined) Deferred.doneUnsafe(deferred, exit)
  }

  /** Reads the log from its start again. A restore or a failover of the store can bring deleted entries back. */
  resetCursor(): void {
    this.#cursor = replyLogKeys(this.#target.prefix, this.#instance).log
    this.#trimmedUntil = this.#cursor
  }

  /** Deletes the entries that have been delivered. */
  get trim() {
    return runTransaction(this.#target, (tx) => {
      const begin = this.#trimmedUntil
      const end = keyAfter(this.#cursor)
      tx.clearRange(begin, end)
      tx.onCommit.push(() => {
        // `resetCursor` or another trim may have moved the position in the meantime.
        if (this.#trimmedUntil === begin) this.#trimmedUntil = end
      })
      return Effect.void
    })
  }

  #stopAll(): void {
    for (const deferred of this.#waiting.values()) Deferred.doneUnsafe(deferred, Exit.fail("stopped"))
  }

  /** Delivers the new entries of the log and waits for the next notification. */
  #read(loop: WatchLoop) {
    const read = withAttempt((tx) => Effect.gen(() => this.#readPage(tx, loop)))
    const deliver = Effect.map(transact(this.#target, read), ({ entries, more }) => {
      const isCursorInvalid = more === undefined
      if (isCursorInvalid || more.length > 0) loop.wake()
      if (isCursorInvalid) this.resetCursor()
      else this.#deliver(entries)
    })
    return Effect.andThen(this.#hasWaiters.await, loop.iterate(deliver))
  }

  *#readPage(tx: Attempt, loop: WatchLoop) {
    const { log, watchKey } = replyLogKeys(this.#target.prefix, this.#instance)
    loop.watch(tx, watchKey)
    const after = { begin: keyAfter(this.#cursor), end: Ranges.endOf(log) }
    const entries = yield* Chunks.peek(tx, after, PAGE_ROWS, "appended")
    const last = entries.at(-1)?.keys.at(-1)
    // Unless the page was full, the attempt's cache answers this read.
    const more = yield* last === undefined
      ? readAfter(tx, log, this.#cursor, 1)
      : tx.getRange(keyAfter(last), after.end, { limit: 1, snapshot: true })
    return { entries, more }
  }

  /**
   * Delivers the entries, and moves the cursor to their last row. The replies are durable, because
   * the transaction that read them has committed.
   */
  #deliver(entries: ReadonlyArray<Chunks.ChunkedValue>): void {
    // A caller resumes synchronously, and may call `trim`.
    this.#cursor = entries.at(-1)?.keys.at(-1) ?? this.#cursor
    for (const entry of entries) {
      for (const [reply, ids] of decodeEntry(entry)) {
        for (const id of ids) this.resolve(id, Exit.succeed(reply))
      }
    }
    if (entries.length > 0) this.#needsTrim.openUnsafe()
  }
}
