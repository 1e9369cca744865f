/**
 * A durable first-in-first-out queue with its dead letters: what a server's messages lie in. All operations are
 * transaction effects, so that a push or a take commits with whatever else its transaction writes.
 *
 * Items are ordered by the commits that pushed them, and within one commit by the order of the pushes. Pushes never
 * conflict with each other, nor with a consumer; two consumers that take the same item conflict, and one of them runs
 * again. A server's queue is named by the server's `queue`; what you push there yourself must be messages of that
 * server, so for sending use `cast` and `castTx`, and this module for looking and for its dead letters.
 *
 * @since 0.1.0
 */
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { type BackendError, InvalidArgument } from "./BackendError.ts"
import { Suggestions, formatSuggestion } from "./internal/diagnostics/closestNames.ts"
import { formatThrownMessage } from "./internal/diagnostics/formatError.ts"
import { formatValue } from "./internal/diagnostics/formatValue.ts"
import type { Page } from "./internal/encoding/page.ts"
import * as Chunks from "./internal/queue/chunks.ts"
import * as DeadLetters from "./internal/queue/deadLetters.ts"
import * as Envelopes from "./internal/queue/envelope.ts"
import { isQueueRef, queueKeys, type QueueRef, type QueueKeys, type RedactPayload, payloadRedactor } from "./internal/queue/layout.ts"
import * as Queue from "./internal/queue/queue.ts"
import type { Attempt } from "./internal/transaction/attempt.ts"
import { CurrentAttempt } from "./internal/transaction/service.ts"
import { toPublicWatch, watchKey } from "./internal/transaction/watch.ts"
import { type Tenant, transact } from "./Tenant.ts"
import type { Transaction, Watch } from "./Transaction.ts"

export type { Page }

/** So many items fit a transaction that takes or lists them. */
const DEFAULT_LIMIT = 100
const MAX_LIMIT = 1_000

/** So much of a wrong argument is enough to know it by. */
const MAX_ARGUMENT_CHARACTERS = 60

/**
 * A queue, as a server names it.
 *
 * @since 0.1.0
 * @category models
 */
export interface DgenQueue extends QueueRef {}

/**
 * An item that was taken: `id` tells it from all others of its queue, and later items have greater ones; `attempts` is
 * how often handling it has failed.
 *
 * @since 0.1.0
 * @category models
 */
export interface Item {
  readonly id: string
  readonly attempts: number
  readonly bytes: Uint8Array
}

/**
 * A message that was taken off the queue because handling it failed too often: its tag and
 * payload (as plain data; `undefined` when the bytes cannot be read), how often it was tried, when it died, and why. Parts
 * of the payload that its schema redacts or does not describe are `Redacted` values. `bytes` contains them in clear text,
 * and is then not enumerable.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadLetter {
  readonly id: string
  readonly tag: string | undefined
  readonly payload: unknown
  readonly attempts: number
  readonly deadLetteredAt: DateTime.Utc
  readonly cause: string
  readonly bytes: Uint8Array
}

/**
 * There is no dead letter of that id in the queue. Nothing was written.
 *
 * @since 0.1.0
 * @category errors
 */
export class DeadLetterNotFound
  extends Schema.TaggedError<DeadLetterNotFound>("effect-dgen/DgenQueue/DeadLetterNotFound")("DeadLetterNotFound", {
    id: Schema.String,
    /** The closest existing ids, when `Admin` reports the error. */
    suggestions: Suggestions
  })
{
  override get message(): string {
    return `there is no dead letter ${this.id}: it was requeued or deleted, or it is another queue's. List them again` +
      formatSuggestion(this.suggestions)
  }
}

const withQueue = <A, E>(
  queue: DgenQueue,
  use: (tx: Attempt, keys: QueueKeys) => Effect.Effect<A, E>
): Effect.Effect<A, E, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    if (!isQueueRef(queue)) return failInvalidArgument(tx, "the first argument must be a queue of a server")
    const keys = Result.try({ try: () => queueKeys(queue, tx.prefix), catch: formatThrownMessage })
    return Result.isFailure(keys) ? failInvalidArgument(tx, keys.failure) : use(tx, keys.success)
  })

const failInvalidArgument = (tx: Attempt, problem: string, operation = ""): Effect.Effect<never> => {
  tx.fail(new InvalidArgument({ message: `DgenQueue${operation}: ${problem}` }))
  return Effect.die(tx.failure)
}

/** Runs what only writes; what is refused fails the try. */
const writeToQueue = (
  queue: DgenQueue,
  use: (tx: Attempt, keys: QueueKeys) => void
): Effect.Effect<void, never, Transaction> =>
  withQueue(queue, (tx, keys) => {
    use(tx, keys)
    return tx.failure === undefined ? Effect.void : Effect.die(tx.failure)
  })

/** What is wrong with a limit, if it is none. */
const validateLimit = (limit: unknown): string | undefined =>
  Number.isInteger(limit) && (limit as number) >= 1 && (limit as number) <= MAX_LIMIT
    ? undefined
    : `the limit must be a whole number from 1 to ${MAX_LIMIT}, not ${formatValue(limit)}`

/**
 * Adds items at the end, in their order.
 *
 * @since 0.1.0
 * @category pushing
 */
export const pushAll = (
  queue: DgenQueue,
  items: ReadonlyArray<Uint8Array>
): Effect.Effect<void, never, Transaction> =>
  withQueue(queue, (tx, keys) => {
    if (!Array.isArray(items) || !Array.from(items).every((item) => item instanceof Uint8Array)) {
      return failInvalidArgument(tx, "the items must be an array of Uint8Arrays", ".pushAll")
    }
    for (const item of items) Queue.push(tx, keys, item)
    if (items.length > 0) keys.notify(tx)
    return tx.failure === undefined ? Effect.void : Effect.die(tx.failure)
  })

/**
 * Takes the first items, at most `limit` (1 to 1,000), oldest first.
 *
 * @since 0.1.0
 * @category taking
 */
export const consume = (
  queue: DgenQueue,
  limit: number
): Effect.Effect<ReadonlyArray<Item>, never, Transaction> =>
  withQueue(queue, (tx, keys) => {
    const problem = validateLimit(limit)
    if (problem !== undefined) return failInvalidArgument(tx, problem, ".consume")
    return Effect.flatMap(Queue.peek(tx, keys, limit), (items) => {
      Queue.take(tx, keys, items)
      const consumed = items.map(({ attempts, message, stamp }): Item => ({
        id: Chunks.formatStamp(stamp),
        attempts,
        bytes: new Uint8Array(message)
      }))
      return items.length === 0 ? Effect.succeed(consumed) : Effect.as(keys.afterConsume(tx), consumed)
    })
  })

/**
 * How many items wait, or are under the lock of their server. By snapshot: it conflicts with nobody.
 *
 * @since 0.1.0
 * @category looking
 */
export const length = (queue: DgenQueue): Effect.Effect<number, never, Transaction> => withQueue(queue, Queue.length)

/**
 * A watch that fires when something is pushed, armed when this transaction commits: await its `changed` afterwards.
 * Make it in a transaction that writes nothing, because a watch is a read conflict.
 *
 * @since 0.1.0
 * @category looking
 */
export const watchPush = (queue: DgenQueue): Effect.Effect<Watch, never, Transaction> =>
  withQueue(queue, (tx, keys) => Effect.sync(() => toPublicWatch(watchKey(tx, keys.push))))

const delete_ = (queue: DgenQueue): Effect.Effect<void, never, Transaction> => writeToQueue(queue, Queue.remove)

export {
  /**
   * Removes all items, dead letters and counters.
   *
   * @since 0.1.0
   * @category deleting
   */
  delete_ as delete
}

/**
 * The first dead letters, at most `limit` (1 to 1,000, default 100), in the order in which they died, after the one with
 * the id `after` if it is given. By snapshot: looking conflicts with nobody. A limit or an `after` that is none fails the
 * transaction with `InvalidArgument`. A row that cannot be read is listed too, with its bytes, so that it can be deleted.
 *
 * **Example** (A message that cannot be handled)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Logger, Schema } from "effect"
 * import { DgenServer, DgenQueue, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Parser extends DgenServer.Service<Parser>()("Parser", {
 *   state: Schema.Array(Schema.Int),
 *   messages: { Parse: DgenServer.call({ payload: { text: Schema.String } }) }
 * }) {}
 *
 * const behaviour = Parser.behaviour({
 *   init: Effect.succeed([]),
 *   // JSON.parse throws
 *   handlers: { Parse: ({ text }, parsed) => DgenServer.reply(undefined, [...parsed, JSON.parse(text)]) }
 * })
 *
 * const program = Effect.gen(function*() {
 *   const parser = yield* Parser.start(behaviour, { tuid: ["Parser"], deadLetterThreshold: 2 })
 *   const error = yield* Effect.flip(parser.call("Parse", { text: "one" }))
 *   const { items } = yield* Tenant.transact(DgenQueue.peekDeadLetters(Parser.queue()))
 *   return [error._tag, items.map(({ attempts, payload, tag }) => ({ tag, payload, attempts }))]
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide([TestStore, Logger.layer([])])))
 * // => ["DeadLettered", [{ tag: "Parse", payload: { text: "one" }, attempts: 2 }]]
 * ```
 *
 * @since 0.1.0
 * @category dead letters
 */
export const peekDeadLetters = (
  queue: DgenQueue,
  options: { readonly limit?: number | undefined; readonly cursor?: string | undefined } = {}
): Effect.Effect<Page<DeadLetter>, never, Transaction> =>
  withQueue(queue, (tx, keys) => {
    const problem = Predicate.isObject(options) ? validatePeekOptions(keys, options) : `the options must be an object`
    if (problem !== undefined) return failInvalidArgument(tx, problem, ".peekDeadLetters")
    const { cursor, limit = DEFAULT_LIMIT } = options
    return Effect.gen(function*() {
      const rows = yield* DeadLetters.peek(tx, keys, limit, cursor)
      const last = rows.at(-1)
      const hasMore = last !== undefined && (yield* DeadLetters.peek(tx, keys, 1, last.id)).length > 0
      return { items: rows.map((row) => toDeadLetter(row, payloadRedactor(queue))), cursor: hasMore ? last.id : undefined }
    })
  })

const validatePeekOptions = (
  keys: QueueKeys,
  { cursor, limit = DEFAULT_LIMIT }: { readonly limit?: unknown; readonly cursor?: unknown }
) =>
  cursor === undefined || (typeof cursor === "string" && DeadLetters.isId(keys, cursor))
    ? validateLimit(limit)
    : `cursor must come from an earlier page, not ${formatValue(cursor).slice(0, MAX_ARGUMENT_CHARACTERS)}`

const toDeadLetter = (row: DeadLetters.DeadLetterRow, redactPayload: RedactPayload): DeadLetter => {
  const envelope = Result.getOrUndefined(Envelopes.decode(row.message))
  const payload = redactPayload(envelope?.tag, envelope?.payload)
  const letter = {
    id: row.id,
    tag: envelope?.tag,
    payload,
    attempts: row.attempts,
    at: DateTime.makeUnsafe(row.millis),
    cause: row.cause
  }
  // what the payload hides is in the bytes in clear: who prints the letter does not print them
  const bytes = { value: row.message, enumerable: envelope !== undefined && payload === envelope.payload }
  return Object.defineProperty(letter, "bytes", bytes) as unknown as DeadLetter
}

/**
 * How many dead letters there are. By snapshot: it conflicts with nobody.
 *
 * @since 0.1.0
 * @category dead letters
 */
export const deadLetterCount = (queue: DgenQueue): Effect.Effect<number, never, Transaction> =>
  withQueue(queue, (tx, keys) => Queue.count(tx, keys.deadCount))

/**
 * Moves a dead letter back to the end of the queue, with no attempts behind it, for when the cause is fixed. Fails with
 * `DeadLetterNotFound`.
 *
 * **Example** (Handling it when the handler is mended)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Logger, Schema } from "effect"
 * import { DgenServer, DgenQueue, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Parser extends DgenServer.Service<Parser>()("Parser", {
 *   state: Schema.Array(Schema.Int),
 *   messages: { Parse: DgenServer.call({ payload: { text: Schema.String } }) }
 * }) {}
 *
 * const parsing = (parse: (text: string) => number) =>
 *   Parser.behaviour({
 *     init: Effect.succeed([]),
 *     handlers: { Parse: ({ text }, parsed) => DgenServer.reply(undefined, [...parsed, parse(text)]) }
 *   })
 *
 * const program = Effect.gen(function*() {
 *   const options = { tuid: ["Parser"], deadLetterThreshold: 1 }
 *   const broken = Parser.start(parsing((text) => JSON.parse(text)), options)
 *   yield* Effect.scoped(Effect.flatMap(broken, (parser) => Effect.flip(parser.call("Parse", { text: "one" }))))
 *
 *   const queue = Parser.queue()
 *   const { items } = yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))
 *   yield* Tenant.transact(DgenQueue.requeue(queue, items[0]!.id))
 *
 *   const parser = yield* Parser.start(parsing((text) => text.length), options)
 *   yield* parser.call("Parse", { text: "twelve" })
 *   return yield* parser.state
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide([TestStore, Logger.layer([])])))
 * // => [3, 6]
 * ```
 *
 * @since 0.1.0
 * @category dead letters
 */
export const requeue = (
  queue: DgenQueue,
  id: string
): Effect.Effect<void, DeadLetterNotFound, Transaction> =>
  withQueue(
    queue,
    (tx, keys) => Effect.flatMap(DeadLetters.requeue(tx, keys, id), (isFound) => requireFound(isFound, id))
  )

/**
 * Moves every dead letter that exists when the operation starts to the end of the queue, and returns their number. A
 * message that is dead-lettered again in the meantime is not requeued a second time.
 *
 * The operation runs its own transactions, of up to 100 dead letters each, so it is not atomic. Fails with `BackendError`.
 *
 * @since 0.1.0
 * @category dead letters
 */
export const requeueAll: (queue: DgenQueue) => Effect.Effect<number, BackendError, Tenant> = Effect.fnUntraced(
  function*(queue) {
    const startVersion = yield* transact(withQueue(queue, (tx) => tx.readVersion))
    const requeueBatch = transact(withQueue(queue, (tx, keys) => DeadLetters.requeueBatch(tx, keys, startVersion)))
    for (let total = 0;;) {
      const count = yield* requeueBatch
      if (count === 0) return total
      total += count
    }
  }
)

const requireFound = (isFound: boolean, id: string): Effect.Effect<void, DeadLetterNotFound> =>
  isFound ? Effect.void : Effect.fail(new DeadLetterNotFound({ id: formatValue(id) }))

/**
 * Removes a dead letter for good. Fails with `DeadLetterNotFound`.
 *
 * @since 0.1.0
 * @category dead letters
 */
export const remove = (
  queue: DgenQueue,
  id: string
): Effect.Effect<void, DeadLetterNotFound, Transaction> =>
  withQueue(
    queue,
    (tx, keys) => Effect.flatMap(DeadLetters.remove(tx, keys, id), (row) => requireFound(row !== undefined, id))
  )

/**
 * Removes all dead letters for good.
 *
 * @since 0.1.0
 * @category dead letters
 */
export const removeAll = (queue: DgenQueue): Effect.Effect<number, never, Transaction> =>
  Effect.tap(deadLetterCount(queue), () => writeToQueue(queue, DeadLetters.purge))
