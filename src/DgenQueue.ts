/**
 * A durable FIFO queue with dead letters. Every server stores its messages in such a queue, and the `queue` method of
 * its definition returns it. All operations except `requeueAll` and `removeAllDeadLetters` are transaction effects, so
 * they commit atomically with the other writes of their transaction.
 *
 * Messages are ordered by commit, and within a commit by the order in which they were sent. Send them with `cast` or
 * `castTx`, and use this module to inspect the queue and to manage its dead letters.
 *
 * @stability unstable
 * @since 0.1.0
 */
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import { type BackendError, InvalidArgument } from "./BackendError.ts"
import { formatThrownMessage } from "./internal/base/diagnostics/formatError.ts"
import { formatArgument, formatValue } from "./internal/base/diagnostics/formatValue.ts"
import { NameNotFound } from "./internal/base/diagnostics/nameNotFound.ts"
import type { Page } from "./internal/base/encoding/page.ts"
import { findUnknownOption } from "./internal/base/options/unknownOptions.ts"
import type { UnstableShape } from "./internal/base/platform/unstableShape.ts"
import { allReads } from "./internal/base/runtime/eager.ts"
import { CurrentWork } from "./internal/base/scheduling/workClass.ts"
import { type DeadLetterReason, reasonOf } from "./internal/queue/deadLetterCause.ts"
import * as DeadLetters from "./internal/queue/deadLetters.ts"
import { discardDeadLetter, discardDeadLetters } from "./internal/queue/discard.ts"
import * as Envelopes from "./internal/queue/envelope.ts"
import {
  DeadLetterCount,
  isQueueRef,
  type QueueKeys,
  queueKeys,
  type QueueRef,
  readRedactor,
  type RedactPayload
} from "./internal/queue/layout.ts"
import * as Queue from "./internal/queue/queue.ts"
import { CurrentTenant } from "./internal/store/tenant/service.ts"
import type { Attempt } from "./internal/store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "./internal/store/transaction/attempt/service.ts"
import { abortBody } from "./internal/store/transaction/failures/failures.ts"
import { oneAtATime } from "./internal/store/transaction/operations/oneAtATime.ts"
import { type Tenant, transact } from "./Tenant.ts"
import type { Transaction } from "./Transaction.ts"

export type { Page } from "./internal/base/encoding/page.ts"

/** Default and maximum number of items that one operation lists. */
const DEFAULT_LIMIT = 100
const MAX_LIMIT = 1_000

/** Maximum number of characters of an invalid argument that an error message shows. */
const MAX_ARGUMENT_CHARACTERS = 60

/**
 * A reference to a server's queue. The `queue` method of a definition returns it.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface DgenQueue extends QueueRef {}

/**
 * A message that was moved out of the queue, usually after too many failed delivery attempts.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface DeadLetter {
  readonly id: string
  /** The tag of the message, or `undefined` if the message cannot be decoded. */
  readonly tag: string | undefined
  /** Whether the message is a call, which `requeueAll` leaves in place unless a workflow waits for it. */
  readonly isCall: boolean
  /**
   * The encoded payload, or `undefined` if the message cannot be decoded. Parts that any version of the application
   * redacts, or that none describes, are `Redacted` values.
   */
  readonly payload: unknown
  /** The number of failed delivery attempts. */
  readonly attempts: number
  readonly deadLetteredAt: DateTime.Utc
  readonly reason: DeadLetterReason
  /** A description of the failure. */
  readonly cause: string
  /** The stored message, without redaction. The property is not enumerable if any part of `payload` is redacted. */
  readonly bytes: Uint8Array
}

export { NameNotFound } from "./internal/base/diagnostics/nameNotFound.ts"

const withQueue = <A, E>(
  queue: DgenQueue,
  use: (tx: Attempt, keys: QueueKeys) => Effect.Effect<A, E>
): Effect.Effect<A, E, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    if (!isQueueRef(queue)) return failInvalidArgument(tx, "the first argument must be a server's queue")
    const keys = Result.try({ try: () => queueKeys(queue, tx.prefix), catch: formatThrownMessage })
    return Result.isFailure(keys) ? failInvalidArgument(tx, keys.failure) : use(tx, keys.success)
  })

/** Like `withQueue`, for an operation that removes what it has read. */
const changeQueue: typeof withQueue = (queue, use) => oneAtATime(withQueue(queue, use))

const failInvalidArgument = (tx: Attempt, problem: string, operation = ""): Effect.Effect<never> => {
  tx.fail(new InvalidArgument({ message: `DgenQueue${operation}: ${problem}` }))
  return abortBody(tx)
}

/** Returns an error message if `limit` is invalid. */
const validateLimit = (limit: unknown): string | undefined =>
  Number.isInteger(limit) && (limit as number) >= 1 && (limit as number) <= MAX_LIMIT
    ? undefined
    : `limit must be an integer from 1 to ${MAX_LIMIT}, not ${formatArgument(limit)}`

/**
 * Returns the number of items in the queue, including a message that holds the server's lock while it is handled. This
 * is a snapshot read, so it causes no conflicts.
 *
 * @stability unstable
 * @since 0.1.0
 * @category reading
 */
export const length = (queue: DgenQueue): Effect.Effect<number, never, Transaction> => withQueue(queue, Queue.length)

/**
 * Returns a page of dead letters, in the order in which they were dead-lettered. `limit` is the maximum page size, from
 * 1 to 1,000 (default 100). To read the next page, pass the `cursor` of the previous page.
 *
 * This is a snapshot read, so it causes no conflicts. An invalid `limit` or `cursor` fails the transaction with
 * `InvalidArgument`. A row that cannot be decoded is also listed, with its raw bytes, so that it can be removed.
 *
 * **Example** (Listing a message whose handler throws)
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
 * @stability unstable
 * @since 0.1.0
 * @category dead letters
 */
export const peekDeadLetters = (
  queue: DgenQueue,
  options: { readonly limit?: number | undefined; readonly cursor?: string | undefined } = {}
): Effect.Effect<Page<DeadLetter>, never, Transaction> =>
  withQueue(queue, (tx, keys) => {
    const unknown = findUnknownOption(options, ["limit", "cursor"])
    if (unknown !== undefined) {
      return failInvalidArgument(tx, `${unknown.option} ${unknown.problem}`, ".peekDeadLetters")
    }
    const problem = Predicate.isObject(options) ? validatePeekOptions(keys, options) : `the options must be an object`
    if (problem !== undefined) return failInvalidArgument(tx, problem, ".peekDeadLetters")
    const { cursor, limit = DEFAULT_LIMIT } = options
    return Effect.gen(function*() {
      const [rows, redactPayload] = yield* allReads([
        DeadLetters.peek(tx, keys, limit, cursor),
        readRedactor(tx, queue)
      ])
      const last = rows.at(-1)
      const hasMore = last !== undefined && (yield* DeadLetters.peek(tx, keys, 1, last.id)).length > 0
      return {
        items: rows.map((row) => toDeadLetter(row, redactPayload)),
        cursor: hasMore ? last.id : undefined
      }
    })
  })

const validatePeekOptions = (
  keys: QueueKeys,
  { cursor, limit = DEFAULT_LIMIT }: { readonly limit?: unknown; readonly cursor?: unknown }
) =>
  cursor === undefined || (typeof cursor === "string" && DeadLetters.isId(keys, cursor))
    ? validateLimit(limit)
    : `cursor must come from an earlier page, not ${formatArgument(cursor).slice(0, MAX_ARGUMENT_CHARACTERS)}`

const toDeadLetter = (row: DeadLetters.DeadLetterRow, redactPayload: RedactPayload): DeadLetter => {
  const envelope = Envelopes.tryDecode(row.message)
  const payload = redactPayload(envelope?.tag, envelope?.payload)
  const letter: Omit<DeadLetter, "bytes"> = {
    id: row.id,
    tag: envelope?.tag,
    isCall: envelope?.caller !== undefined,
    payload,
    attempts: row.attempts,
    deadLetteredAt: DateTime.makeUnsafe(row.millis),
    reason: reasonOf(row.cause),
    cause: row.cause
  }
  // `bytes` contains any secrets in clear text. If the payload has redacted parts, the property is therefore not
  // enumerable, so that logging omits it.
  const bytes = { value: row.message, enumerable: envelope !== undefined && payload === envelope.payload }
  return Object.defineProperty(letter, "bytes", bytes) as DeadLetter
}

/**
 * Returns the number of dead letters. This is a snapshot read, so it causes no conflicts.
 *
 * @stability unstable
 * @since 0.1.0
 * @category dead letters
 */
export const deadLetterCount = (queue: DgenQueue): Effect.Effect<number, never, Transaction> =>
  withQueue(queue, (tx, keys) => Queue.count(tx, DeadLetterCount.prefixOf(keys)))

/**
 * Moves a dead letter to the end of the queue and resets its delivery attempts. Use it after fixing the cause of the
 * failure. Fails with `NameNotFound`.
 *
 * Check a call first: its caller may have given up or sent it again, and a locked handler may have acted. If the dead letter
 * has kept its idempotency key, a retry with that key now waits for the message's reply.
 *
 * **Example** (Requeuing a message after fixing its handler)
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
 * @stability unstable
 * @since 0.1.0
 * @category dead letters
 */
export const requeue = (
  queue: DgenQueue,
  id: string
): Effect.Effect<void, NameNotFound, Transaction> =>
  changeQueue(
    queue,
    (tx, keys) => Effect.flatMap(DeadLetters.requeue(tx, keys, id), (isFound) => requireFound(isFound, id))
  )

/** Runs one of an operation's transactions. None may be rejected, because that error says that nothing has changed. */
const runStep = <A>(queue: DgenQueue, body: (tx: Attempt, keys: QueueKeys) => Effect.Effect<A>) =>
  Effect.flatMap(
    CurrentTenant,
    ({ gate }) => Effect.provideService(transact(withQueue(queue, body)), CurrentWork, { gate })
  )

/**
 * Moves the dead letters that exist when the operation starts to the end of the queue, except calls. Returns the number of
 * each. A message that is dead-lettered again in the meantime is not requeued a second time. {@link requeue} also moves a
 * call, and says what to check first. A `DgenWorkflow.call` is moved like a cast, unless it has held the lock or its reason is
 * `ImpureHandler`.
 *
 * The operation runs its own transactions, of up to 100 dead letters each, so it is not atomic. Fails with `BackendError`.
 *
 * @stability unstable
 * @since 0.1.0
 * @category dead letters
 */
export const requeueAll = (
  queue: DgenQueue
): Effect.Effect<UnstableShape<DeadLetters.RequeueAllResult>, BackendError, Tenant> =>
  DeadLetters.requeueAll((body) => runStep(queue, body))

const requireFound = (isFound: boolean, id: string): Effect.Effect<void, NameNotFound> =>
  isFound ? Effect.void : Effect.fail(new NameNotFound({ kind: "dead letter", missing: formatValue(id) }))

/**
 * Permanently deletes a dead letter. Fails with `NameNotFound`.
 *
 * @stability unstable
 * @since 0.1.0
 * @category dead letters
 */
export const removeDeadLetter = (
  queue: DgenQueue,
  id: string
): Effect.Effect<void, NameNotFound, Transaction> =>
  changeQueue(
    queue,
    (tx, keys) => Effect.flatMap(discardDeadLetter(tx, keys, id), (isFound) => requireFound(isFound, id))
  )

/**
 * Permanently deletes all dead letters and returns their number. The items in the queue are not affected.
 *
 * The operation runs its own transactions. Fails with `BackendError`.
 *
 * @stability unstable
 * @since 0.1.0
 * @category dead letters
 */
export const removeAllDeadLetters = (queue: DgenQueue): Effect.Effect<number, BackendError, Tenant> =>
  discardDeadLetters((body) => runStep(queue, body))
