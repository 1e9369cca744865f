/**
 * The types of a user's definition: its messages and actions, and the handlers, arguments and outcomes derived from
 * them. `compile.ts` converts a definition to the runtime model.
 */
import type * as Duration from "effect/Duration"
import type * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import type * as Schema from "effect/Schema"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { TransactionError } from "../errors/transactionError.ts"
import type * as Model from "../model/model.ts"
import type { AnyDurable, Durable, DurableContext } from "../outcomes/durable.ts"
import type {
  ActionRequest,
  At,
  BareStateNotAllowed,
  HaltActions,
  Lock,
  LockNotAllowed,
  NoReply,
  OnlyDurableActions,
  Reply,
  ReplyNotAllowed,
  ReplyRequired,
  SecondLockNotAllowed,
  Stop,
  Terminate,
  TerminateNotAllowed,
  Update,
  UpdateNotAllowed
} from "../outcomes/outcome.ts"
import type { StateVersions } from "./versions.ts"

/**
 * A schema that requires no services.
 *
 * @since 0.1.0
 * @category utility types
 */
export type PureSchema = Schema.Codec<any, any, never, never>

/** Struct fields whose schemas require no services. */
export type PureFields = { readonly [field: string]: PureSchema }

/** The `tuid` option: a schema of tuples whose encoded elements are tuple elements. */
export type TuidSchema<Tuid> = Schema.Codec<Tuid, Tuple.Tuple, never, never>

/**
 * The type of a state schema, or of its latest version.
 *
 * @since 0.1.0
 * @category utility types
 */
export type StateType<S> = S extends StateVersions<infer Newest> ? Newest["Type"]
  : S extends PureSchema ? S["Type"]
  : never

/**
 * The `payload` option: a schema, struct fields, or `undefined` for no payload.
 *
 * @since 0.1.0
 * @category utility types
 */
export type PayloadInput = PureSchema | PureFields | undefined

/**
 * The schema for a `payload` option.
 *
 * @since 0.1.0
 * @category utility types
 */
export type PayloadSchema<P> = P extends PureSchema ? P
  : P extends PureFields ? Schema.Struct<P>
  : undefined

/**
 * The type of a payload schema, or `void` if there is no payload.
 *
 * @since 0.1.0
 * @category utility types
 */
export type PayloadType<P> = P extends Schema.Constraint ? P["Type"] : void

export const MessageTypeId = "~effect-dgen/DgenServer/Message"

/**
 * The definition of a call: a message whose caller waits for a reply.
 *
 * @since 0.1.0
 * @category models
 */
export interface Call<Payload, Success, Error, Locks extends boolean = false> {
  readonly [MessageTypeId]: "call"
  readonly payload: Payload
  readonly success: Success
  readonly error: Error
  readonly locks: Locks
}

/**
 * The definition of a call that can also run inside the caller's transaction, with `callTx`.
 *
 * @since 0.1.0
 * @category models
 */
export interface TransactionalCall<Payload, Success, Error> extends Call<Payload, Success, Error> {
  readonly transactional: true
}

/**
 * The definition of a cast: a queued message without a reply.
 *
 * @since 0.1.0
 * @category models
 */
export interface Cast<Payload, Locks extends boolean = false> {
  readonly [MessageTypeId]: "cast"
  readonly payload: Payload
  readonly locks: Locks
}

/**
 * The definition of an info message, which bypasses the queue and has no reply.
 *
 * @since 0.1.0
 * @category models
 */
export interface Info<Payload, Locks extends boolean = false> {
  readonly [MessageTypeId]: "info"
  readonly payload: Payload
  readonly locks: Locks
}

/**
 * Any message definition. The schema types are deliberately omitted. If this constraint declared them as `any`,
 * TypeScript would infer `any` instead of `never` for a call without an `error` option.
 */
export interface AnyMessage {
  readonly [MessageTypeId]: "call" | "cast" | "info"
}

/**
 * The `messages` option: definitions of messages by their tags. Use it as the constraint of a function that builds
 * protocols.
 *
 * @since 0.1.0
 * @category models
 */
export type Messages = { readonly [tag: string]: AnyMessage }

export const ProtocolTypeId = "~effect-dgen/Protocol"

/**
 * The public interface of a server: its name, its messages and the type of its tuids.
 *
 * @since 0.1.0
 * @category models
 */
export interface Protocol<out Name extends string, out M, out Tuid = Tuple.Tuple> {
  readonly [ProtocolTypeId]: {
    readonly name: Name
    readonly messages: M
    readonly tuid: TuidSchema<Tuid> | undefined
  }
}

export type Actions = { readonly [tag: string]: PureSchema | PureFields | AnyDurable }

/** The payload type of an action, or `void` if there is no payload. */
export type ActionPayload<Action> = PayloadType<Action extends Durable<infer P, any, any> ? P : PayloadSchema<Action>>

/**
 * The tags of a protocol's calls, casts, info messages and locking messages. The indirection through `["tags"]` makes
 * compiler errors show the tags instead of the alias name.
 */
export type CallTag<M> = {
  readonly tags: { [T in keyof M]: M[T] extends Call<any, any, any, any> ? T : never }[keyof M] & string
}["tags"]
export type CastTag<M> = {
  readonly tags: { [T in keyof M]: M[T] extends Cast<any, any> ? T : never }[keyof M] & string
}["tags"]
export type InfoTag<M> = {
  readonly tags: { [T in keyof M]: M[T] extends Info<any, any> ? T : never }[keyof M] & string
}["tags"]
export type LockingTag<M> = {
  readonly tags: { [T in keyof M]: M[T] extends { readonly locks: true } ? T : never }[keyof M] & string
}["tags"]
export type TransactionalTag<M> = {
  readonly tags: { [T in keyof M]: M[T] extends { readonly transactional: true } ? T : never }[keyof M] & string
}["tags"]

/**
 * The payload type of a message's definition.
 *
 * @since 0.1.0
 * @category utility types
 */
export type PayloadOf<Message> = Message extends { readonly payload: infer P } ? PayloadType<P> : never

/**
 * The reply type of a call's definition.
 *
 * @since 0.1.0
 * @category utility types
 */
export type SuccessOf<Message> = Message extends Call<any, infer S, any, any> ?
  S extends Schema.Constraint ? S["Type"] : never
  : never

/**
 * The declared error type of a call's definition.
 *
 * @since 0.1.0
 * @category utility types
 */
export type ErrorOf<Message> = Message extends Call<any, any, infer E, any> ?
  E extends Schema.Constraint ? E["Type"] : never
  : never

/**
 * Identifies the caller of a call. The handler can store it in the state to reply later with `replyTo`. `C` is the
 * call's definition, or `any` for any call of the server.
 *
 * @since 0.1.0
 * @category models
 */
export interface From<in out C = any> extends Model.From {
  readonly "~effect-dgen/DgenServer/From"?: (call: C) => C
}

/** The reply that `replyTo` accepts: the types of the call `C`, or of all the server's calls if `C` is `any`. */
export type ReplyExitFor<M, C> = 0 extends 1 & C ? Exit.Exit<SuccessOf<M[CallTag<M>]>, ErrorOf<M[CallTag<M>]>>
  : Exit.Exit<SuccessOf<C>, ErrorOf<C>>

/** The phantom property that carries a definition's types on its class. */
export const ServerTypesId = "~effect-dgen/DgenServer/Types"
export interface ServerTypes<State, M, A, Tuid> {
  readonly tuid: Tuid
  readonly state: State
  readonly messages: M
  readonly actions: A
}
export interface HasServerTypes<State = any, M = any, A = any, Tuid = any> {
  readonly [ServerTypesId]?: ServerTypes<State, M, A, Tuid>
}
export type ServerTypesOf<C> = C extends { readonly [ServerTypesId]?: infer T } ?
  Extract<T, ServerTypes<any, any, any, any>>
  : never

/**
 * The options of a message that goes through the queue.
 *
 * @since 0.1.0
 * @category models
 */
export interface SendOptions {
  /** A string of 1 to 256 bytes. Messages to one server with the same key take effect once. */
  readonly idempotencyKey?: string | undefined
  /**
   * A positive duration, measured from the send by the sender's clock. A message that has not begun by then is
   * dropped, and a waiting call fails with `MessageExpired`. Default: the message never expires.
   *
   * - The server's clock checks the deadline when a transaction starts, so the commit can come after it.
   * - A message that has taken the lock, or that an operator has requeued, does not expire.
   * - A message whose handler has crashed becomes a dead letter. If its caller writes that dead letter, because the
   *   server is blocked or not running, the dead-letter handler does not run.
   * - The caller gets `CallTimeout` instead if it cannot tell that the message had no effect, as with a possible
   *   duplicate.
   */
  readonly timeToLive?: Duration.Input | undefined
}

/**
 * The options of a priority call.
 *
 * @since 0.1.0
 * @category models
 */
export interface PriorityCallOptions {
  /** How long to wait for the reply. The maximum is 24 hours. Work that is running when its tenant is paused waits for the resume. */
  readonly timeout?: Duration.Input | undefined
}

/**
 * The options of a call that goes through the queue.
 *
 * @since 0.1.0
 * @category models
 */
export interface CallOptions extends SendOptions {
  /** How long to wait for the reply. The maximum is 24 hours. Work that is running when its tenant is paused waits for the resume. */
  readonly timeout?: Duration.Input | undefined
}

/**
 * The arguments of a call after its tag. If the call has no payload, the options can come first.
 *
 * @since 0.1.0
 * @category utility types
 */
export type CallArgs<P, Options = CallOptions> = HasNoPayload<P> extends true ?
  [optionsOrPayload?: Options | undefined, options?: Options]
  : [payload: P, options?: Options]

/** Whether `P` is the type of an absent payload. `any` counts as a payload. */
export type HasNoPayload<P> = unknown extends P ? false : [P] extends [void] ? true : false

/**
 * The payload argument, which is optional if the message has no payload, followed by `Rest`.
 *
 * @since 0.1.0
 * @category utility types
 */
export type PayloadArgs<P, Rest extends ReadonlyArray<unknown> = []> = HasNoPayload<P> extends true
  ? [payload?: undefined, ...rest: Rest]
  : [payload: P, ...rest: Rest]

/**
 * The payload and the required options, such as a timer's. The payload can be omitted if the message has none.
 *
 * @since 0.1.0
 * @category utility types
 */
export type TimerArgs<P, Timing> = HasNoPayload<P> extends true ? [when: Timing] | [payload: undefined, when: Timing]
  : [payload: P, when: Timing]

/** The outcomes that complete the handling of a message. */
export type FinalOutcomeOf<Message, State, Name extends string> = Message extends Call<any, any, any, any>
  ? Reply<SuccessOf<Message>, State | Terminate, Name> | NoReply<State | Terminate, Name> | Stop<State, Name>
  : NoReply<State | Terminate, Name> | Stop<State, Name> | ReplyNotAllowed

/** The results that a message handler may return. */
export type OutcomeOf<Message, State, Name extends string> =
  | (Message extends { readonly transactional: true }
    ? Reply<SuccessOf<Message>, State | TerminateNotAllowed, Name & OnlyDurableActions> | ReplyRequired
    : FinalOutcomeOf<Message, State, Name> | (Message extends { readonly locks: true } ? Lock<State> : LockNotAllowed))
  | UpdateNotAllowed
  | BareStateNotAllowed<State>

/** The results that a locked handler may return. */
export type LockedOutcomeOf<Message, State, Name extends string> =
  | FinalOutcomeOf<Message, State, Name>
  | Update<State, FinalOutcomeOf<Message, State, Name>, ErrorOf<Message> | TransactionError>
  | SecondLockNotAllowed
  | BareStateNotAllowed<State>

/**
 * The third argument of a message handler:
 *
 * - `from`: the caller, if the message is a call.
 * - `attempt`: the number of this delivery attempt.
 * - `id`: the message's id, which no other message has. It is the same on every attempt, and after a restore. The
 *   locked handlers of all messages of one `DgenWorkflow.call` get one `id`, whichever attempt or retry has sent them.
 * - `tuid`: the server's tuid.
 * - `timer`: the id and due time of the timer that sent the message, if any.
 *
 * @since 0.1.0
 * @category models
 */
export interface HandlerContext<out Caller extends From | undefined = From | undefined, out Tuid = Tuple.Tuple>
  extends Model.HandlerContext<Tuid>
{
  /** The caller. It is always defined for a call, and `undefined` for other messages. */
  readonly from: Caller
}

/**
 * The context of a locked handler or a dead-letter handler: a `HandlerContext` plus the message's `kind`.
 *
 * @since 0.1.0
 * @category models
 */
export interface LockedContext<out Caller extends From | undefined = From | undefined, out Tuid = Tuple.Tuple>
  extends HandlerContext<Caller, Tuid>
{
  readonly kind: Model.MessageKind
}

/** The type of `from` in the handler of `Message`. */
export type CallerOf<Message> = Message extends Call<any, any, any, any> ? From<Message> : undefined

export type Handler<Message, State, Name extends string, Tuid> = (
  payload: PayloadOf<Message>,
  state: State,
  context: HandlerContext<CallerOf<Message>, Tuid>
) =>
  | OutcomeOf<Message, State, Name>
  | Effect.Effect<OutcomeOf<Message, State, Name>, ErrorOf<Message> | TransactionError, Transaction>

/** One handler per message. */
export type Handlers<M, State, Name extends string, Tuid> = {
  readonly [T in keyof M]: Handler<M[T], State, Name, Tuid>
}

/** One locked handler per message that is defined with `locks: true`. */
export type LockedHandlers<M, State, Name extends string, R, Tuid> = {
  readonly [T in LockingTag<M>]: (
    payload: PayloadOf<M[T]>,
    state: State,
    context: LockedContext<CallerOf<M[T]>, Tuid>
  ) => LockedOutcomeOf<M[T], State, Name> | Effect.Effect<LockedOutcomeOf<M[T], State, Name>, ErrorOf<M[T]>, R>
}

/** The result of `init`: the initial state, optionally with a tuid. */
export type InitResult<State, Tuid> = State | At<State, Tuid>
export type Init<State, E, Tuid> =
  | Effect.Effect<InitResult<State, Tuid>, E, Transaction>
  | ((options: { readonly tuid: Tuid }) => Effect.Effect<InitResult<State, Tuid>, E, Transaction>)

/** The `init` of a hosted server. It cannot return `at`, because the first message already determines the tuid. */
export type HostedInit<State, E, Tuid> =
  | Effect.Effect<State, E, Transaction>
  | ((options: { readonly tuid: Tuid }) => Effect.Effect<State, E, Transaction>)

/**
 * The second argument of an ordinary action's handler: the committed `state`, the server's `tuid`, and the `id` of the
 * message that requested the action. All ordinary actions of a message get that id, which no other message has.
 *
 * @since 0.1.0
 * @category models
 */
export type ActionContext<State = unknown, Tuid = Tuple.Tuple> = Model.ActionContext<State, Tuid>

/**
 * One handler per action. The handler of a durable action may fail. Its context has no state, because the state may
 * have changed by the time it runs.
 */
export type ActionHandlers<A, State, R, Tuid> = {
  readonly [T in keyof A]: A[T] extends Durable<any, infer Success, any> ? (
      payload: ActionPayload<A[T]>,
      context: DurableContext<Tuid>
    ) => Effect.Effect<PayloadType<Success>, unknown, R>
    : (
      payload: ActionPayload<A[T]>,
      context: ActionContext<State, Tuid>
    ) => Effect.Effect<void | HaltActions, never, R>
}

/** Refuses handlers for undeclared tags. The string literal appears in the compiler's error message. */
export type NoExtraKeys<H, Keys> = { readonly [T in Exclude<keyof H, Keys>]: "the server declares no such handler" }

/** The union of the services that a record of handlers requires. */
export type ServicesOf<H> = {
  [T in keyof H]: H[T] extends (...args: any) => infer Result
    ? Result extends Effect.Effect<any, any, infer R> ? R : never
    : never
}[keyof H]

export type { ActionRequest }
