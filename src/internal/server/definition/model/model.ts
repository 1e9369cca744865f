/**
 * The runtime model of a server definition: names, kinds and codecs, with the user's types erased.
 * `declarations/compile.ts` builds it from the user's definition, and the rest of the runtime uses only this model.
 */
import type * as DateTime from "effect/DateTime"
import type * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import type * as Schema from "effect/Schema"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { Parsed } from "../../../base/options/options.ts"
import type { DeadLetterReason } from "../../../queue/deadLetterCause.ts"
import type { HOST_RULES, START_RULES } from "../options/optionRules.ts"
import type { DurableContext, DurableDefinition } from "../outcomes/durable.ts"
import type { ActionRequest, Lock, NoReply, Reply, Stop, Update } from "../outcomes/outcome.ts"
import type { CompiledIndex } from "./indexes.ts"

/** A codec that requires no services. */
export type AnyCodec = Schema.Codec<any, any, never, never>

/**
 * How a message is declared: with `call`, `cast` or `info`.
 *
 * @since 0.1.0
 * @category models
 */
export type MessageKind = "call" | "cast" | "info"

/** A message of a definition. */
export interface Message {
  readonly tag: string
  readonly kind: MessageKind
  /** Whether the handler may return `lock`. */
  readonly locks: boolean
  /** Whether the message is a call that `callTx` can send. */
  readonly transactional: boolean
  /** `undefined` when the message has no payload. */
  readonly payload: AnyCodec | undefined
  readonly success: AnyCodec
  readonly error: AnyCodec
}

/** An action of a definition. */
export interface Action {
  readonly tag: string
  readonly payload: AnyCodec | undefined
  /** The options of a durable action, or `undefined` for an ordinary action. */
  readonly durable: DurableDefinition | undefined
}

/** The schema versions of a state or an event. */
export interface Versioned {
  /** The latest schema. */
  readonly schema: AnyCodec
  /** The previous schemas, oldest first. Each `step` migrates a value to the next version. */
  readonly previousVersions: ReadonlyArray<{ readonly schema: AnyCodec; readonly step: (value: any) => unknown }>
}

/** The event options of a definition. */
export interface EventLogDefinition extends Versioned {
  /** `Infinity` if events are kept forever. */
  readonly retentionMillis: number
}

/** A compiled server definition. */
export interface Definition {
  readonly name: string
  /**
   * Whether a host runs the servers on demand. Otherwise the application starts each server. This decides what every
   * writer stores, such as the ready markers that tell hosts which servers have work, whether or not its process is a
   * host.
   */
  readonly hosted: boolean
  /** The schema of the tuids, if the definition declares one (`storage/layout/tuid.ts`). */
  readonly tuid?: AnyCodec | undefined
  /** Number of handled messages that each server keeps, or 0. */
  readonly history: number
  /** Maximum number of timers per server. */
  readonly maxTimers: number
  /** Maximum number of queued messages per server, or `Infinity` if there is no limit. */
  readonly maxQueueLength: number
  readonly idempotencyRetentionMillis: number
  /** The latest schema of the state. */
  readonly state: AnyCodec
  readonly previousVersions: Versioned["previousVersions"]
  /** `undefined` if the definition has no event log. */
  readonly events: EventLogDefinition | undefined
  readonly messages: ReadonlyMap<string, Message>
  readonly actions: ReadonlyMap<string, Action>
  /** The tags of the messages whose handlers may return `lock`. */
  readonly lockingTags: ReadonlyArray<string>
  readonly hasTransactionalCalls: boolean
  readonly hasDurableActions: boolean
  readonly indexes: ReadonlyArray<CompiledIndex>
}

export type { ActionRequest }

/** The result of a message handler. */
export type Outcome = FinalOutcome | Lock<unknown>

/** An outcome that completes the handling of a message: any outcome except `Lock`. */
export type FinalOutcome = Reply<unknown, unknown, string> | NoReply<unknown, string> | Stop<unknown, string>

/** The result of a locked handler: an outcome, or a function that computes the outcome from the latest state. */
export type LockedOutcome = FinalOutcome | Update<unknown, FinalOutcome, unknown>

/** Identifies the caller of a call. It is derived from the envelope, and users can store it in their state. */
export interface From {
  readonly server: string
  readonly tag: string
  /** The server's tuid in its stored form. */
  readonly tuid: Tuple.Tuple
  /** The id of the calling tenant layer. `id` below is the call's sequence number within that layer. */
  readonly process: Uint8Array
  readonly id: number
  readonly sentAtMillis: number
  /** A call with an idempotency key has both. A workflow's call has only `messageId`, and a suffix on its `server`. */
  readonly idempotencyKey?: string
  readonly messageId?: string
}

/** The third argument of a message handler. */
export interface HandlerContext<Tuid = unknown> {
  readonly from: From | undefined
  readonly attempt: number
  /** The message's identity. Priority and info messages also have one. */
  readonly id: string
  readonly tuid: Tuid
  /** The id and due time of the timer that sent the message, if any. */
  readonly timer: { readonly id: string; readonly due: DateTime.Utc } | undefined
}

/** The third argument of a locked handler. */
export interface LockedContext<Tuid = unknown> extends HandlerContext<Tuid> {
  readonly kind: MessageKind
}

export type Handler = (
  payload: unknown,
  state: unknown,
  context: HandlerContext
) => Outcome | Effect.Effect<Outcome, unknown, Transaction>

/** The result of `init`. `tuid` is set only if `init` returned `DgenServer.at`. */
export interface InitialState {
  readonly tuid: unknown
  readonly state: unknown
}

/** The pure code of a server: `init` and the message handlers. */
export interface Behaviour {
  readonly definition: Definition
  readonly init: (options: { readonly tuid: unknown }) => Effect.Effect<InitialState, unknown, Transaction>
  readonly handlers: ReadonlyMap<string, Handler>
}

/** The second argument of an ordinary action's handler. */
export interface ActionContext<State = unknown, Tuid = unknown> {
  /** The committed state: after the action's message, or after its batch if `consumeK` is above 1. */
  readonly state: State
  readonly tuid: Tuid
  /** The id of the message that requested the action. */
  readonly id: string
}

export type ActionHandler = (payload: unknown, context: ActionContext) => Effect.Effect<unknown, never, never>

export type DurableHandler = (
  payload: unknown,
  context: DurableContext<unknown>
) => Effect.Effect<unknown, unknown, never>

export type LockedHandler = (
  payload: unknown,
  state: unknown,
  context: LockedContext
) => LockedOutcome | Effect.Effect<LockedOutcome, unknown, never>

/**
 * A dead-lettered message, as passed to the dead-letter handler. `payload` is the decoded payload. If it cannot be decoded,
 * or if the `reason` is `"UndeclaredField"`, it is the stored JSON, in which secrets and undeclared fields are `Redacted`.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadLetterMessage<Tuid = Tuple.Tuple> extends LockedContext<Tuid> {
  readonly tag: string
  readonly payload: unknown
  readonly attempts: number
  readonly reason: DeadLetterReason
  readonly cause: string
}

export type DeadLetterHandler = (deadLetter: DeadLetterMessage<unknown>) => Effect.Effect<void, never, never>

/** The handlers of a server that may have side effects. Their services are already provided. */
export interface SideEffectHandlers {
  /** The entries for durable actions are actually `DurableHandler`s. */
  readonly actions: ReadonlyMap<string, ActionHandler>
  readonly locked: ReadonlyMap<string, LockedHandler>
  readonly deadLetter: DeadLetterHandler | undefined
}

/** The validated options of a running server, with defaults applied. */
export interface Options extends Parsed<typeof START_RULES> {
  readonly tuid: unknown
  /** True for a host without an explicit `consumeK`. It chooses the size of each batch itself. */
  readonly isAdaptive: boolean
  /** The crashes of its ordinary handler at which a call is dead-lettered. Finite on a host, unless its threshold is set to `Infinity`. */
  readonly maxCallCrashes: number
}

/** The validated options of a host, with defaults applied. */
export type HostOptions = Parsed<typeof HOST_RULES> & Pick<Options, "isAdaptive" | "maxCallCrashes">

/** The validated options of a message: its idempotency key and its expiry time. */
export interface SendTerms {
  readonly key?: string | undefined
  readonly expiresMillis?: number | undefined
}

export type CastInput = readonly [tag: string, payload?: unknown, options?: unknown]

/** The `call` of a client or handle, after its options have been validated. */
export type CallMethod = (
  tag: string,
  payload: unknown,
  timeoutMillis: number,
  terms?: SendTerms
) => Effect.Effect<unknown, unknown>

/** The decoded reply to a call. */
export type ReplyExit = Exit.Exit<unknown, unknown>

/** The property of a service class that holds its `Definition`. */
export const DefinitionKey = Symbol.for("effect-dgen/DgenServer/definition")
