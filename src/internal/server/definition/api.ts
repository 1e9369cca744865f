/** The public types of the service class, handles and clients, and their error unions. `DgenServer` exports them. */
import type * as Context from "effect/Context"
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import type * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import type * as Layer from "effect/Layer"
import type * as Scope from "effect/Scope"
import type * as Stream from "effect/Stream"
import type { BackendError } from "../../../BackendError.ts"
import type { DgenQueue } from "../../../DgenQueue.ts"
import type { StateError } from "../../../StateCodec.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import type { ContinuationOperations } from "./continuations.ts"
import type { DurableTag, DurableWorkerOptions } from "./durable.ts"
import type * as Errors from "./errors.ts"
import type { EventClient, EventOperations } from "./events.ts"
import type { ActionMistakes, Explain, HandlerMistakes, Inferring, InitMistakes } from "./explanations.ts"
import type { Index, UniqueViolation } from "./indexes.ts"
import type { MessageExpired, MessageRemoved } from "./messageErrors.ts"
import type * as Model from "./model.ts"
import type { Address, AddressArgs, HostedAddress, HostOptions, Options, TimerOptions } from "./options.ts"
import type { ActionRequest } from "./outcome.ts"
import type { ProjectionOperations } from "./projections.ts"
import type * as ProtocolTypes from "./protocol.ts"
import type { PurgeMethod } from "./purge.ts"
import type { QueryOperations } from "./queries.ts"
import type { ActionsOf, DeadLettersOf, Hosted, LockedOf, Requirements } from "./requirements.ts"
import type { ActionServer, CallTx, HostedMessages } from "./transactional.ts"
import type { TransactionError } from "./transactionError.ts"

/**
 * The errors of `cast` and `castAll`. A rejected cast writes nothing.
 *
 * @since 0.1.0
 * @category errors
 */
export type CastError = InvalidMessageError | Errors.QueueFull | BackendError

/** The errors that can reject any message, whether queued or out of band. */
type InvalidMessageError = Errors.InvalidPayload | Errors.InvalidOption | Errors.PayloadTooLarge

/**
 * The errors of a cast inside a transaction. A failed cast writes nothing. An invalid tag, payload, option or tuid is a
 * defect there.
 *
 * @since 0.1.0
 * @category errors
 */
export type CastTxError = Errors.QueueFull | Errors.PayloadTooLarge

/**
 * The errors of setting a timer. A failed operation writes nothing.
 *
 * @since 0.1.0
 * @category errors
 */
export type CastLaterError = CastLaterTxError | InvalidMessageError

/**
 * The errors of setting a timer inside a transaction. A failed operation writes nothing. An invalid tag, payload, option
 * or tuid is a defect there.
 *
 * @since 0.1.0
 * @category errors
 */
export type CastLaterTxError = Errors.PayloadTooLarge | Errors.TooManyTimers

/**
 * A pending timer. `tag` is the cast that it sends, `due` is the next time it fires, and `period` is `undefined` unless
 * it repeats.
 *
 * @since 0.1.0
 * @category models
 */
export interface TimerInfo {
  readonly id: string
  readonly tag: string
  readonly due: DateTime.Utc
  readonly period: Duration.Duration | { readonly cron: string; readonly timeZone: string } | undefined
}

/**
 * The errors of `priorityCast` and `info`, which bypass the queue.
 *
 * @since 0.1.0
 * @category errors
 */
export type PriorityError =
  | InvalidMessageError
  | BackendError
  | Errors.HandlerCrashed
  | Errors.Locked
  | Errors.LockFenced
  | Errors.QueueFull
  | Errors.ServerStopped
  | Errors.ServerKilled
  | UniqueViolation

/**
 * The errors of a call, in addition to its declared error.
 *
 * @since 0.1.0
 * @category errors
 */
export type CallError =
  | PriorityError
  | Errors.CallTimeout
  | Errors.DeadLettered
  | Errors.IdempotencyKeyReused
  | Errors.TooManyIdempotencyKeys
  | Errors.WouldDeadlock
  | MessageExpired
  | MessageRemoved

/**
 * The status of an idempotency key:
 *
 * - `Waiting`: the message was handled, but has no reply yet.
 * - `Done`: the message is complete, and `exit` is its reply (`void` for a cast).
 * - `Unknown`: no message with this key was handled within `idempotencyRetention`.
 *
 * @since 0.1.0
 * @category models
 */
export type IdempotencyResult<Success, Error> =
  | { readonly _tag: "Waiting" }
  | { readonly _tag: "Done"; readonly exit: Exit.Exit<Success | void, Error | CallError> }
  | { readonly _tag: "Unknown" }

/**
 * The errors of starting a server, in addition to the error of `init`. A rejected start writes nothing.
 *
 * @since 0.1.0
 * @category errors
 */
export type StartError =
  | Errors.InvalidTuid
  | Errors.InvalidOption
  | StateError
  | BackendError

/**
 * Sends messages to a server and reads its state. Any process can use a client, without running the server.
 *
 * @since 0.1.0
 * @category models
 */
export interface Client<M, State, Event = never> extends EventClient<Event> {
  /**
   * Sends a call and waits for its reply. Fails with `CallTimeout` after `timeout` (default: 5 seconds, maximum: 24
   * hours).
   *
   * A call that timed out or was interrupted may still be handled. Pass an `idempotencyKey` to retry it safely: within
   * the definition's `idempotencyRetention`, all messages with the same key take effect once and receive the same
   * reply. With a `timeToLive`, a call that has not been handled in time is dropped and fails with `MessageExpired`.
   */
  readonly call: <T extends ProtocolTypes.CallTag<M>>(
    tag: T,
    ...args: ProtocolTypes.CallArgs<ProtocolTypes.PayloadOf<M[T]>>
  ) => Effect.Effect<ProtocolTypes.SuccessOf<M[T]>, ProtocolTypes.ErrorOf<M[T]> | CallError>
  /**
   * Sends a cast. The message is durable when the effect succeeds. With an `idempotencyKey`, it takes effect once even
   * if it is sent repeatedly. With a `timeToLive`, it is dropped if it has not been handled in time.
   */
  readonly cast: <T extends ProtocolTypes.CastTag<M>>(
    tag: T,
    ...args: ProtocolTypes.PayloadArgs<ProtocolTypes.PayloadOf<M[T]>, [options?: ProtocolTypes.SendOptions]>
  ) => Effect.Effect<void, CastError>
  /** Sends several casts atomically and in order. */
  readonly castAll: (messages: ReadonlyArray<CastInput<M>>) => Effect.Effect<void, CastError>
  /**
   * Sets a durable timer that sends a cast when it is due, and returns the timer's id. Reusing an `id` replaces the
   * existing timer and discards its messages that have not been handled yet, unless `ifExists` is `"ignore"`.
   *
   * **Example** (Replacing and cancelling timers)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Diary extends DgenServer.Service<Diary>()("Diary", {
   *   state: Schema.Array(Schema.String),
   *   messages: { Note: DgenServer.cast({ payload: { text: Schema.String } }) }
   * }) {}
   *
   * const DiaryLive = Diary.layer(Diary.behaviour({
   *   init: Effect.succeed([]),
   *   handlers: { Note: ({ text }, notes) => DgenServer.noReply([...notes, text]) }
   * }))
   *
   * const program = Effect.gen(function*() {
   *   const diary = yield* Diary
   *   yield* diary.castLater("Note", { text: "water the plants" }, { every: "1 day", id: "plants" })
   *   yield* diary.castLater("Note", { text: "call Ada" }, { delay: "1 hour", id: "ada" })
   *   const set = (yield* diary.timers).map(({ id }) => id)
   *   // Reusing the id replaces the previous timer.
   *   yield* diary.castLater("Note", { text: "call Ada now" }, { delay: "10 millis", id: "ada" })
   *   const prevented = yield* diary.cancelTimer("plants")
   *   const notes = yield* Effect.repeat(diary.state, { until: (notes) => notes?.length === 1 })
   *   return [set, prevented, notes, yield* diary.timers]
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.provide(DiaryLive.pipe(Layer.provide(TestStore)))))
   * // => [["ada", "plants"], true, ["call Ada now"], []]
   * ```
   */
  readonly castLater: <T extends ProtocolTypes.CastTag<M>>(
    tag: T,
    ...args: ProtocolTypes.TimerArgs<ProtocolTypes.PayloadOf<M[T]>, TimerOptions>
  ) => Effect.Effect<string, CastLaterError | BackendError>
  /** Cancels a timer. Returns `true` if this prevented a message from being handled. */
  readonly cancelTimer: (id: string) => Effect.Effect<boolean, Errors.InvalidOption | BackendError>
  /** The pending timers, ordered by due time. */
  readonly timers: Effect.Effect<ReadonlyArray<TimerInfo>, BackendError>
  /** Returns the status of an idempotency key. A message that is still in the queue is reported as `Unknown`. */
  readonly result: (
    idempotencyKey: string
  ) => Effect.Effect<
    IdempotencyResult<
      ProtocolTypes.SuccessOf<M[ProtocolTypes.CallTag<M>]>,
      ProtocolTypes.ErrorOf<M[ProtocolTypes.CallTag<M>]>
    >,
    Errors.InvalidOption | BackendError
  >
  /**
   * The number of queued messages, including a queued message that holds the lock. Out-of-band messages are not
   * counted.
   */
  readonly queueLength: Effect.Effect<number, BackendError>
  /** Whether the server is locked. */
  readonly locked: Effect.Effect<boolean, StateError | BackendError>
  /** The stored state, or `undefined` if the server has none, for example because it was never started. */
  readonly state: Effect.Effect<State | undefined, StateError | BackendError>
  /**
   * The current state, and then the latest state after each change by any process. `undefined` means that the server
   * does not exist. The stream may skip intermediate states, emits only durable ones, and never ends by itself.
   *
   * It waits during an outage of the store. It fails with `StateError` if a state cannot be decoded, and with
   * `BackendError` if the store fails permanently or the tenant layer closes. Subscribers of one server share the
   * emitted objects, so they must not modify them.
   *
   * **Example** (Waiting for a state)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema, Stream } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Upload extends DgenServer.Service<Upload>()("Upload", {
   *   state: Schema.Int,
   *   messages: { Progress: DgenServer.cast({ payload: { percent: Schema.Int } }) }
   * }) {}
   *
   * const UploadLive = Upload.layer(Upload.behaviour({
   *   init: Effect.succeed(0),
   *   handlers: { Progress: ({ percent }) => DgenServer.noReply(percent) }
   * }))
   *
   * const program = Effect.gen(function*() {
   *   const upload = yield* Upload.client()
   *   yield* upload.castAll([["Progress", { percent: 50 }], ["Progress", { percent: 100 }]])
   *   return yield* upload.changes.pipe(Stream.filter((percent) => percent === 100), Stream.take(1), Stream.runCollect)
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.provide(UploadLive.pipe(Layer.provideMerge(TestStore)))))
   * // => [100]
   * ```
   */
  readonly changes: Stream.Stream<State | undefined, StateError | BackendError>
}

/**
 * A client of a hosted server. It does not require a host in this process.
 *
 * @since 0.1.0
 * @category models
 */
export interface KillableClient<M, State, Event = never> extends Client<M, State, Event> {
  /**
   * Deletes the server's state, queue, dead letters, lock, timers and index entries. Waiting calls fail with
   * `ServerKilled`. The next message creates the server again.
   */
  readonly kill: Effect.Effect<void, BackendError>
}

/**
 * A client of a hosted server in a process that hosts its definition. It can also send out-of-band messages, which fail
 * with `ServerStopped` once the host's scope has closed.
 *
 * @since 0.1.0
 * @category models
 */
export interface HostedClient<M, State, Event = never, Tuid = Tuple.Tuple>
  extends
    KillableClient<M, State, Event>,
    Pick<Handle<M, State, never, Tuid>, "tuid" | "priorityCall" | "priorityCast" | "info">
{}

/**
 * One cast for `castAll`: its tag, its payload and its options.
 *
 * @since 0.1.0
 * @category models
 */
export type CastInput<M> = {
  [T in ProtocolTypes.CastTag<M>]: ProtocolTypes.HasNoPayload<ProtocolTypes.PayloadOf<M[T]>> extends true
    ? readonly [tag: T, payload?: undefined, options?: ProtocolTypes.SendOptions]
    : readonly [tag: T, payload: ProtocolTypes.PayloadOf<M[T]>, options?: ProtocolTypes.SendOptions]
}[ProtocolTypes.CastTag<M>]

/**
 * The handle of a server that runs in this process.
 *
 * @since 0.1.0
 * @category models
 */
export interface Handle<M, State, Event = never, Tuid = Tuple.Tuple> extends Client<M, State, Event> {
  readonly tuid: Tuid
  /**
   * Like `call`, but bypasses the queue and takes no idempotency key. Fails with `HandlerCrashed` if the handler
   * crashes.
   */
  readonly priorityCall: <T extends ProtocolTypes.CallTag<M>>(
    tag: T,
    ...args: ProtocolTypes.CallArgs<ProtocolTypes.PayloadOf<M[T]>, ProtocolTypes.PriorityCallOptions>
  ) => Effect.Effect<ProtocolTypes.SuccessOf<M[T]>, ProtocolTypes.ErrorOf<M[T]> | CallError>
  /**
   * Handles a cast immediately, bypassing the queue. If the handler crashes, fails with `HandlerCrashed` and does not
   * retry. During a rolling deploy, a host that cannot read the state enqueues its out-of-band messages for another host.
   */
  readonly priorityCast: <T extends ProtocolTypes.CastTag<M>>(
    tag: T,
    ...args: ProtocolTypes.PayloadArgs<ProtocolTypes.PayloadOf<M[T]>>
  ) => Effect.Effect<void, PriorityError>
  /**
   * Handles an info message immediately, bypassing the queue. If the handler crashes, fails with `HandlerCrashed` and
   * does not retry.
   */
  readonly info: <T extends ProtocolTypes.InfoTag<M>>(
    tag: T,
    ...args: ProtocolTypes.PayloadArgs<ProtocolTypes.PayloadOf<M[T]>>
  ) => Effect.Effect<void, PriorityError>
  /**
   * Stops this handle after the current transaction and its actions have finished. Waiting and later calls on this
   * handle fail with `ServerStopped`. The stored state and queue are not deleted.
   */
  readonly stop: (reason?: unknown) => Effect.Effect<void>
  /**
   * Deletes the server's state, queue, dead letters and lock. Waiting calls fail with `ServerKilled`, as do later
   * calls, priority messages and info messages on a handle in any process. Only starting the server creates it again; a
   * later `cast` stays queued until then.
   */
  readonly kill: Effect.Effect<void, BackendError>
}

/**
 * The pure code of a server: `init` and the message handlers. `E` is the error type of `init`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Behaviour<Self, E = never> {
  readonly self: Self
  readonly error: E
  /**
   * Runs the handler of a transactional call on the stored state of a hosted server, inside the current transaction, and
   * returns its reply. It needs no host in this process, bypasses the queue, and runs `init` if the server has no state.
   *
   * The call commits with the transaction, and later calls of the transaction see it. If it fails, with its declared
   * error or a `CallTxError`, only its own writes are undone. A crash of the handler, an invalid argument and a call to a
   * server whose handler is running in the same transaction are defects.
   *
   * A behaviour that its own handlers refer to needs a type annotation, such as `DgenServer.Behaviour<Account>`.
   *
   * **Example** (Transferring money in one commit)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Account extends DgenServer.Service<Account>()("Account", {
   *   hosted: true,
   *   state: Schema.Int,
   *   messages: { Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int, transactional: true }) }
   * }) {}
   *
   * const account = Account.behaviour({
   *   init: Effect.succeed(100),
   *   handlers: { Add: (amount, balance) => DgenServer.reply(balance + amount, balance + amount) }
   * })
   *
   * const transfer = Tenant.transact(Effect.all([
   *   account.callTx("Add", -30, { tuid: ["ada"] }),
   *   account.callTx("Add", 30, { tuid: ["bob"] })
   * ]))
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(Effect.provide(transfer, TestStore))
   * // => [70, 130]
   * ```
   */
  readonly callTx: CallTx<Self>
}

type InitOf<State, E, Tuid, IsHosted> = IsHosted extends true ? ProtocolTypes.HostedInit<State, E, Tuid>
  : ProtocolTypes.Init<State, E, Tuid>

/**
 * The class that `DgenServer.Service` returns. It is the service key of the server's handle, and has the static methods
 * that implement, run and address servers of the definition.
 *
 * @since 0.1.0
 * @category models
 */
export interface ServiceClass<
  Self,
  Name extends string,
  State,
  M,
  A,
  IsHosted extends boolean = false,
  Event = never,
  IndexName extends string = never,
  Tuid = Tuple.Tuple,
  NeedsTuid extends boolean = IsHosted extends true ? true : readonly [Name] extends Tuid ? false : true
> extends
  Context.ServiceClass<
    Self,
    Name,
    Handle<M, State, Event, Tuid> & (IsHosted extends true ? HostedMessages<M, Tuid> : unknown)
  >,
  ProtocolTypes.HasServerTypes<State, M, A, Tuid>,
  EventOperations<Event, NeedsTuid, Tuid>,
  ProjectionOperations<Event, Tuid>,
  ContinuationOperations<M, NeedsTuid, Tuid>,
  QueryOperations<State, IndexName, Tuid>,
  PurgeMethod<Tuid>,
  ProtocolTypes.Protocol<Name, M, Tuid>
{
  /**
   * Creates a behaviour from `init`, which produces the initial state, and one handler per message. Throws a
   * `TypeError` if `init` or a handler is missing.
   */
  readonly behaviour: <E = never, H extends object = object, I = unknown>(
    this: Explain<
      | InitMistakes<I, InitOf<State, unknown, Tuid, IsHosted>, State>
      | HandlerMistakes<H, ProtocolTypes.Handlers<M, State, Name, Tuid>, M, State, Name, true>
    >,
    options: {
      readonly init: Inferring<I, InitOf<State, E, Tuid, IsHosted>>
      readonly handlers: Inferring<H, ProtocolTypes.Handlers<M, State, Name, Tuid>>
    }
  ) => Behaviour<Self, E>
  /** Creates an action request to include in an outcome. */
  readonly action: <T extends keyof A & string>(
    tag: T,
    ...args: ProtocolTypes.PayloadArgs<ProtocolTypes.ActionPayload<A[T]>>
  ) => ActionRequest<ActionServer<Name, M, A, T>>
  /**
   * Provides the action handlers, which can require any services. The handler of an ordinary action receives `(payload,
   * state, context)`, where the context has `id` and `tuid`. The handler of a durable action receives `(payload,
   * context)`, where the context also has `attempt`. A durable action's handler may fail, which counts as a failed
   * attempt.
   */
  readonly layerActions: <H extends object = ProtocolTypes.ActionHandlers<A, State, any, Tuid>>(
    this: Explain<ActionMistakes<H, A>>,
    handlers: Inferring<H, ProtocolTypes.ActionHandlers<A, State, any, Tuid> & ProtocolTypes.NoExtraKeys<H, keyof A>>
  ) => Layer.Layer<ActionsOf<Name>, never, ProtocolTypes.ServicesOf<H>>
  /**
   * Provides the locked handlers, which can require any services. They run outside any transaction, and can run more
   * than once for the same message.
   */
  readonly layerLocked: <H extends object = ProtocolTypes.LockedHandlers<M, State, Name, any, Tuid>>(
    this: Explain<HandlerMistakes<H, ProtocolTypes.LockedHandlers<M, State, Name, any, Tuid>, M, State, Name, false>>,
    handlers: Inferring<
      H,
      & ProtocolTypes.LockedHandlers<M, State, Name, any, Tuid>
      & ProtocolTypes.NoExtraKeys<H, ProtocolTypes.LockingTag<M>>
    >
  ) => Layer.Layer<LockedOf<Name>, never, ProtocolTypes.ServicesOf<H>>
  /** Provides an optional handler that is called when a message is dead-lettered. It can require any services. */
  readonly layerDeadLetter: <R>(
    handler: (deadLetter: Model.DeadLetterMessage<Tuid>) => Effect.Effect<void, never, R>
  ) => Layer.Layer<DeadLettersOf<Name>, never, R>
  /** Starts the singleton server of this definition, whose tuid is `[name]`, and provides its handle. */
  readonly layer: readonly [Name] extends Tuid ? <E>(
      behaviour: Behaviour<Self, E>,
      options?: Options
    ) => Layer.Layer<Self, E | StartError, Tenant | Requirements<M, A, Name>>
    : `the tuid schema of ${Name} rejects the default tuid: use start`
  /**
   * Runs this definition's durable actions until the layer's scope closes. Use it in a process that runs no servers of
   * the definition; `layer`, `start` and `layerHost` already run them. Fails with `InvalidOption` if an option is
   * invalid.
   */
  readonly layerDurable: [DurableTag<A>] extends [never] ? `declare an action of ${Name} with DgenServer.durable` : (
    options?: DurableWorkerOptions
  ) => Layer.Layer<never, Errors.InvalidOption, Tenant | ActionsOf<Name>>
  /** Starts the server with the given `tuid` and returns its handle. The handle stops when the scope closes. */
  readonly start: <E>(
    behaviour: Behaviour<Self, E>,
    options: Options & { readonly tuid: Tuid }
  ) => Effect.Effect<Handle<M, State, Event, Tuid>, E | StartError, Scope.Scope | Tenant | Requirements<M, A, Name>>
  /**
   * Returns a client that sends messages without running the server. The tuid is required for a hosted definition, and
   * otherwise defaults to `[name]` if the `tuid` schema accepts that.
   */
  readonly client: IsHosted extends true
    ? (address: HostedAddress<Tuid>) => Effect.Effect<KillableClient<M, State, Event>, Errors.InvalidTuid, Tenant>
    : (...address: AddressArgs<NeedsTuid, Tuid>) => Effect.Effect<Client<M, State, Event>, Errors.InvalidTuid, Tenant>
  /**
   * Runs a host for this definition. A server with pending work is run by one of the processes that host its
   * definition.
   *
   * Requires `hosted: true`, an `init` that has no errors of its own, and a finite `lockTimeout` if any message locks. Fails with
   * `InvalidOption` if an option is invalid or the tenant layer already has a host for this definition.
   *
   * **Example** (Sensors that are created on demand)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Sensor extends DgenServer.Service<Sensor>()("Sensor", {
   *   hosted: true,
   *   state: Schema.Struct({ name: Schema.String, highest: Schema.Number }),
   *   messages: {
   *     Measured: DgenServer.cast({ payload: { value: Schema.Number } }),
   *     Highest: DgenServer.call({ success: Schema.Number })
   *   }
   * }) {}
   *
   * const SensorHost = Sensor.layerHost(Sensor.behaviour({
   *   init: ({ tuid }) => Effect.succeed({ name: tuid.join("/"), highest: -Infinity }),
   *   handlers: {
   *     Measured: ({ value }, state) => DgenServer.noReply({ ...state, highest: Math.max(value, state.highest) }),
   *     Highest: (_, state) => DgenServer.reply(state.highest, state)
   *   }
   * }))
   *
   * const program = Effect.gen(function*() {
   *   // A client needs only a tenant layer, not a host.
   *   const cellar = yield* Sensor.client({ tuid: ["sensor", "cellar"] })
   *   const roof = yield* Sensor.client({ tuid: ["sensor", "roof"] })
   *   yield* cellar.cast("Measured", { value: 12 })
   *   yield* roof.castAll([["Measured", { value: 31 }], ["Measured", { value: 19 }]])
   *   return [yield* cellar.call("Highest"), yield* roof.call("Highest")]
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.provide(SensorHost.pipe(Layer.provideMerge(TestStore)))))
   * // => [12, 31]
   * ```
   */
  readonly layerHost: IsHosted extends true ? (
      behaviour: Behaviour<Self, TransactionError>,
      options?: HostOptions
    ) => Layer.Layer<Hosted<Name>, StartError, Tenant | Requirements<M, A, Name>>
    : `define ${Name} with hosted: true`
  /**
   * Lets this process run its own calls without hosting any server. A call then normally takes one read and one commit.
   * The layer starts no background work, so it suits API frontends and short-lived functions.
   *
   * Some process must still run `layerHost`. The hosts handle casts, timers, durable actions and the calls that cannot run
   * inline: for example, those to a busy server, and all calls of a definition with ordinary actions or locked handlers.
   * A call creates a server only after a host with the same state version has started. `maxCacheBytes` is the
   * same option as that of `layerHost`.
   *
   * Requires `hosted: true` and an `init` that has no errors of its own. Fails with `InvalidOption` if the tenant layer has
   * another definition with this name.
   *
   * **Example** (A frontend that calls without a queue)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Visits extends DgenServer.Service<Visits>()("Visits", {
   *   hosted: true,
   *   state: Schema.Int,
   *   messages: { Add: DgenServer.call({ success: Schema.Int }) }
   * }) {}
   *
   * const visits = Visits.behaviour({
   *   init: Effect.succeed(0),
   *   handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
   * })
   *
   * const visit = Effect.flatMap(Visits.client({ tuid: ["home"] }), (page) => page.call("Add"))
   *
   * const program = Effect.all([
   *   Effect.provide(visit, Visits.layerHost(visits)),
   *   // The host has stopped, and this call does not need it.
   *   Effect.provide(visit, Visits.layerInline(visits))
   * ])
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(Effect.provide(program, TestStore))
   * // => [1, 2]
   * ```
   */
  readonly layerInline: IsHosted extends true ? (
      behaviour: Behaviour<Self, TransactionError>,
      options?: Pick<HostOptions, "maxCacheBytes">
    ) => Layer.Layer<never, Errors.InvalidOption, Tenant>
    : `define ${Name} with hosted: true`
  /**
   * Returns a client that uses this process's host, and therefore also has `info`, `priorityCall` and `priorityCast`.
   * Fails with `InvalidTuid` if the tuid is invalid.
   *
   * **Example** (Bypassing the queue of a hosted server)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Room extends DgenServer.Service<Room>()("Room", {
   *   hosted: true,
   *   state: Schema.Array(Schema.String),
   *   messages: {
   *     Enter: DgenServer.cast({ payload: { name: Schema.String } }),
   *     Members: DgenServer.call({ success: Schema.Array(Schema.String) })
   *   }
   * }) {}
   *
   * const RoomHost = Room.layerHost(Room.behaviour({
   *   init: Effect.succeed([]),
   *   handlers: {
   *     Enter: ({ name }, state) => DgenServer.noReply([...state, name]),
   *     Members: (_, state) => DgenServer.reply(state, state)
   *   }
   * }))
   *
   * const program = Effect.gen(function*() {
   *   const room = yield* Room.hosted({ tuid: ["room", 1] })
   *   yield* room.priorityCast("Enter", { name: "ada" })
   *   return yield* room.priorityCall("Members")
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.provide(RoomHost.pipe(Layer.provide(TestStore)))))
   * // => ["ada"]
   * ```
   */
  readonly hosted: IsHosted extends true ? (
      address: HostedAddress<Tuid>
    ) => Effect.Effect<HostedClient<M, State, Event, Tuid>, Errors.InvalidTuid, Hosted<Name>>
    : `define ${Name} with hosted: true`
  /** Sets a timer in the current transaction and returns its id. The `tuid` option selects the server. */
  readonly castLaterTx: <T extends ProtocolTypes.CastTag<M>>(
    tag: T,
    ...args: ProtocolTypes.TimerArgs<
      ProtocolTypes.PayloadOf<M[T]>,
      TimerOptions & (NeedsTuid extends true ? HostedAddress<Tuid> : Address<Tuid>)
    >
  ) => Effect.Effect<string, CastLaterTxError, Transaction>
  /**
   * Sets a timer for the server whose handler is running, and returns its id. Calling it outside a handler is a defect.
   *
   * **Example** (A session that expires when idle)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Session extends DgenServer.Service<Session>()("Session", {
   *   hosted: true,
   *   state: Schema.Struct({ seen: Schema.Int }),
   *   messages: { Seen: DgenServer.call({ success: Schema.Int }), End: DgenServer.cast() }
   * }) {}
   *
   * const SessionHost = Session.layerHost(Session.behaviour({
   *   init: Effect.succeed({ seen: 0 }),
   *   handlers: {
   *     Seen: Effect.fnUntraced(function*(_, { seen }) {
   *       // Reusing the id postpones the expiry on every call.
   *       yield* Session.castLaterSelfTx("End", { delay: "20 millis", id: "end" })
   *       return DgenServer.reply(seen + 1, { seen: seen + 1 })
   *     }),
   *     End: () => DgenServer.noReply(DgenServer.terminate)
   *   }
   * }))
   *
   * const program = Effect.gen(function*() {
   *   const session = yield* Session.client({ tuid: ["session", "ada"] })
   *   const seen = yield* session.call("Seen")
   *   // No further calls arrive, so the timer terminates the session.
   *   return [seen, yield* Effect.repeat(session.state, { until: (state) => state === undefined })]
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.provide(SessionHost.pipe(Layer.provideMerge(TestStore)))))
   * // => [1, undefined]
   * ```
   */
  readonly castLaterSelfTx: <T extends ProtocolTypes.CastTag<M>>(
    tag: T,
    ...args: ProtocolTypes.TimerArgs<ProtocolTypes.PayloadOf<M[T]>, TimerOptions>
  ) => Effect.Effect<string, CastLaterTxError, Transaction>
  /** Cancels a timer in the current transaction. Returns `true` if this prevented a message from being handled. */
  readonly cancelTimerTx: (
    id: string,
    ...address: AddressArgs<NeedsTuid, Tuid>
  ) => Effect.Effect<boolean, never, Transaction>
  /** Cancels a timer of the server whose handler is running. Calling it outside a handler is a defect. */
  readonly cancelTimerSelfTx: (id: string) => Effect.Effect<boolean, never, Transaction>
  /**
   * Ends a server's subscriptions through a proxy, in all processes, so that their clients are authorized again. They
   * receive no state or event of the current transaction or a later one. `changes` and `events` are not affected.
   */
  readonly endSubscriptionsTx: (...address: AddressArgs<NeedsTuid, Tuid>) => Effect.Effect<void, never, Transaction>
  /** Like `endSubscriptionsTx`, for the server whose handler is running. Running it outside a handler is a defect. */
  readonly endSubscriptionsSelfTx: Effect.Effect<void, never, Transaction>
  /**
   * Sends a cast to the server whose handler is running, in the handler's transaction. It is exempt from
   * `maxQueueLength`. Calling it outside a handler is a defect.
   */
  readonly castSelfTx: <T extends ProtocolTypes.CastTag<M>>(
    tag: T,
    ...args: ProtocolTypes.PayloadArgs<ProtocolTypes.PayloadOf<M[T]>, [options?: ProtocolTypes.SendOptions]>
  ) => Effect.Effect<void, Errors.PayloadTooLarge, Transaction>
  /** Sends a cast in the current transaction. The message is enqueued only if the transaction commits. */
  readonly castTx: <T extends ProtocolTypes.CastTag<M>>(
    tag: T,
    ...args: NeedsTuid extends true ?
      ProtocolTypes.TimerArgs<ProtocolTypes.PayloadOf<M[T]>, HostedAddress<Tuid> & ProtocolTypes.SendOptions>
      : ProtocolTypes.PayloadArgs<ProtocolTypes.PayloadOf<M[T]>, [address?: Address<Tuid> & ProtocolTypes.SendOptions]>
  ) => Effect.Effect<void, CastTxError, Transaction>
  /** Sends several casts in the current transaction, in order. */
  readonly castAllTx: (
    messages: ReadonlyArray<CastInput<M>>,
    ...address: AddressArgs<NeedsTuid, Tuid>
  ) => Effect.Effect<void, CastTxError, Transaction>
  /**
   * Sends a deferred reply, in the current transaction, to a call whose handler returned `noReply`. Succeeds even if
   * the caller is no longer waiting. A `from` of another definition, or a reply that does not match the call's schemas,
   * is a defect.
   */
  readonly replyTo: <C = any>(
    from: ProtocolTypes.From<C>,
    exit: ProtocolTypes.ReplyExitFor<M, C>
  ) => Effect.Effect<void, never, Transaction>
  /** Returns a server's queue, for use with `DgenQueue`. */
  readonly queue: (...address: AddressArgs<NeedsTuid, Tuid>) => DgenQueue
}

/** The part of a definition that is not in its protocol: everything except the name and the messages. */
export interface DefinitionOptions<S, A, H, E, I extends string, Tuid> {
  readonly state: S
  readonly tuid?: ProtocolTypes.TuidSchema<Tuid>
  readonly actions?: A
  readonly hosted?: H
  readonly events?: E
  readonly eventRetention?: Duration.Input
  readonly indexes?: { readonly [Name in I]: Index<ProtocolTypes.StateType<S>> }
  readonly history?: number
  readonly maxTimers?: number
  readonly maxQueueLength?: number
  readonly maxIdempotencyKeys?: number
  readonly idempotencyRetention?: Duration.Input
}
