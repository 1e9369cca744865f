/**
 * The types that the steps of the pipeline (`apply.ts`) pass to each other. The pipeline runs the handlers of several
 * messages in one transaction:
 *
 * 1. A `MessageSource` gives it one `Delivery` after the other. The source hides whether they come from the queue or
 *    bypass it (_direct_ messages), so that all messages follow the same rules.
 * 2. Each handled message is added to the attempt's `Batch` as an `AppliedMessage`.
 * 3. The transaction returns a `FinishedBatch`. If it fails instead, `BatchProgress` tells which message to blame.
 */
import type * as Context from "effect/Context"
import type * as Effect from "effect/Effect"
import type * as Tracer from "effect/Tracer"
import type { Envelope } from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { IndexWriter } from "../../features/indexes/writer.ts"
import type { ServerLock } from "../../storage/rows/header.ts"
import type { ServerRecord } from "../../storage/state/state.ts"
import type { PreparedActions } from "../actions/prepare.ts"
import type { HandlerCrash, HandlerResult, IncomingMessage } from "../handlers/invoke.ts"
import { type HandlerInvoker, LogBuffer } from "../handlers/purity.ts"
import type { ServerInstance } from "../instance/instance.ts"
import type { Limit } from "../instance/limit.ts"
import type { LoadedRecord } from "../instance/record.ts"

/** One message as its source passes it to the pipeline. */
export interface Delivery {
  readonly input: IncomingMessage
  /** The encoded payload. */
  readonly data: unknown
  /** The number of times that the message has taken the lock before. Default: 0. */
  readonly lockCount?: number | undefined
  /** The timer that sent the message. */
  readonly timer?: Envelope["timer"]
  /** The sender's context, in which a direct message's handler runs. */
  readonly context?: Context.Context<never>
  /** Returns the envelope to store if the message acquires the lock. A priority or info message has none. */
  readonly toEnvelope?: ((tx: Attempt) => Uint8Array) | undefined
  /** Replaces the message's handler. It produces the outcome of a locked handler. */
  readonly run?: (invoker: HandlerInvoker, state: unknown) => Effect.Effect<HandlerResult, HandlerCrash>
}

/** The messages of one transaction. */
export interface MessageSource {
  /**
   * A direct message's reply is returned to its source instead of being sent. The message of a `lock` source already
   * holds the lock, and releases it. The message of a `transaction` source is a `callTx`, which shares its transaction
   * with other batches and can be rolled back.
   */
  readonly kind: "queue" | "direct" | "lock" | "transaction"
  /**
   * Whether this process only handles its own calls to a server that another process hosts. It runs no side effects, so
   * a message that locks or requests an action that is not durable fails with `GuestCrash`.
   */
  readonly isGuest?: boolean
  /** Returns the message at `index`, or `undefined` to end the batch. */
  readonly next: (index: number) => Delivery | undefined
  /** How long the attempt has waited for its first reads. The slower the store, the longer the batch may run. */
  readonly waitedMillis?: number | undefined
  /** Number of messages that were read from the queue. */
  readonly queuedCount?: number
  /**
   * Takes a permit of the host's `maxLocked` or `maxActions` for a message's locked handler or actions. If that fails,
   * the batch fails with `LimitCrash`.
   */
  readonly tryAcquire?: (index: number, limit: Limit) => boolean
}

/** How far the latest transaction attempt got. It outlives the attempt, so that a failure can be attributed. */
export class BatchProgress {
  logs = LogBuffer.none
  /** The message that the attempt started last. */
  input: IncomingMessage | undefined = undefined
  /** Number of messages that the attempt has started to apply. */
  startedCount = 0
  /** True after the last message, when a failure can no longer be attributed to one message. */
  isFinishing = false
  /**
   * True while the attempt loads the stored state or writes a migrated one. If the transaction then exceeds a limit of
   * the store, the state is the cause, and no message is blamed.
   */
  isInStateTransfer = false
  /** The invoker of the attempt's handlers. */
  invoker: HandlerInvoker | undefined = undefined

  beginAttempt(invoker: HandlerInvoker, first: IncomingMessage): void {
    this.logs = invoker.logs
    this.input = first
    this.startedCount = 0
    this.isFinishing = false
    this.invoker = invoker
  }

  get isHandlerSlow(): boolean {
    return this.startedCount > 0 && this.invoker?.isHandlerSlow === true
  }

  get tag(): string | undefined {
    return this.input?.message.tag
  }
}

/** A message that the transaction has applied. */
export interface AppliedMessage {
  readonly delivery: Delivery
  /** What the handler has returned, or `undefined` if the message was dropped without running its handler. */
  readonly handled: HandlerResult | undefined
  readonly outcome: HandlerResult["outcome"] | "crash" | "staleTimer" | "duplicate" | "expired"
  /** The encoded reply, unless the message is not a call or its reply comes later. */
  readonly reply: Uint8Array | undefined
  readonly actions: PreparedActions
  /** The state after this message, as it would be read from the store. */
  state: unknown
  /** How long applying the message took. It is measured only if the definition has the `history` option. */
  durationMillis?: number
}

/** One transaction attempt of the pipeline. */
export interface Batch {
  readonly server: ServerInstance
  readonly tx: Attempt
  readonly invoker: HandlerInvoker
  readonly progress: BatchProgress
  readonly source: MessageSource
  /** The server's header and state before the first message. */
  readonly loaded: LoadedRecord
  readonly applied: Array<AppliedMessage>
  /** Returns a state as it would be read from the store, or `undefined` if it does not match the schema. */
  readonly normalize: (state: unknown) => { readonly value: unknown; readonly size: number } | undefined
  /** Created for the first state that can affect an index. */
  indexWriter: IndexWriter | undefined
  /** How long the batch may start further messages, in milliseconds. */
  readonly limitMillis: number
  /** The monotonic time at which `limitMillis` ends. */
  endMillis: number
  /**
   * The number of messages after which the batch ends. It is `Infinity` until time runs out for the batch or for its
   * _look-ahead_: a trial run of the handlers, which finds the keys that they read, to fetch those in one round trip.
   */
  maxCount: number
  /** Whether the current message has waited for a look-ahead, so that the time limit starts again after it. */
  hasLookedAhead: boolean
}

/** A lock that this process has just acquired. */
export interface AcquiredLock {
  readonly lock: ServerLock
  readonly input: IncomingMessage
  /** The encoded payload. */
  readonly data: unknown
  /** The span of the message handler that acquired the lock. */
  readonly span: Tracer.AnySpan | undefined
  /** The state as of the commit that acquired the lock. */
  readonly state: unknown
  readonly version: string
  /** The monotonic time at which `lockTimeout` ends. It is set when the commit is durable. */
  expiryMillis: number
}

/** The result of a transaction of the pipeline. */
export interface FinishedBatch {
  readonly applied: ReadonlyArray<AppliedMessage>
  /** The lock that the last message acquired. */
  readonly acquired: AcquiredLock | undefined
  /** The server's header and state after the last message. */
  readonly saved: ServerRecord
}
