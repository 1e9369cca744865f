/** The public types of behaviours, handles and clients, and their error unions. `DgenServer` exports them. */
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import type * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import type * as Stream from "effect/Stream"
import type { BackendError } from "../../../../BackendError.ts"
import type { StateError } from "../../../../StateCodec.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { EventClient } from "../declarations/events.ts"
import type * as ProtocolTypes from "../declarations/protocol.ts"
import type * as Errors from "../errors/errors.ts"
import type { UniqueViolation } from "../errors/indexErrors.ts"
import type { MessageExpired, MessageRemoved } from "../errors/messageErrors.ts"
import type { TimerOptions } from "../options/options.ts"
import type { CallTx } from "./transactional.ts"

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
 * The errors of a call, in addition to its declared error. A `BackendError` with the code `WorkStopped` means that the tenant is
 * paused, and that the call had no effect.
 *
 * @since 0.1.0
 * @category errors
 */
export type CallError =
  | PriorityError
  | Errors.CallTimeout
  | Errors.Overloaded
  | Errors.DeadLettered
  | Errors.IdempotencyKeyReused
  | Errors.WouldDeadlock
  | MessageExpired
  | MessageRemoved

/**
 * The status of an idempotency key:
 *
 * - `Waiting`: the message has taken the lock or will reply later, and has no result yet.
 * - `Done`: the message is complete, and `exit` is its reply (`void` for a cast). If it took the lock and then failed,
 *   `exit` is the error, such as `DeadLettered`. A requeue of that dead letter makes the status `Waiting` again.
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
   * hours). If the process is too busy to send it within half of that time, it fails with `Overloaded` and has no effect.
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
  /** Returns the status of an idempotency key. A message that has not run yet is reported as `Unknown`. */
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
  /**
   * A copy of the stored state, or `undefined` if the server has none, for example because it was never started. If this
   * process has the state in its cache, it reads only the state's version from the store.
   */
  readonly state: Effect.Effect<State | undefined, StateError | BackendError>
  /**
   * The current state, and then the latest state after each change by any process. `undefined` means that the server
   * does not exist. The stream may skip intermediate states, emits only durable ones, and never ends by itself.
   *
   * It waits during an outage of the store. It fails with `StateError` if a state cannot be decoded, and with
   * `BackendError` if the store fails permanently or the tenant layer closes. Each subscriber receives its own copy
   * of a state. After the store has lost commits, the stream goes back to the store's current state.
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
   * `ServerKilled`. The next message creates the server again. For a very busy server this takes two commits, so call
   * it again after a crash.
   *
   * On PostgreSQL, all commits of the tenant wait for about 2.4 seconds for each million idempotency keys of the server.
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
   * Waits until this handle has stopped, like a monitor in Erlang, and succeeds with the reason:
   *
   * - `ServerStopped`, whose `reason` says why: `stop`, a handler, an unreadable state, or the end of the scope, the
   *   tenant layer or the `restart` schedule
   * - `ServerKilled`, after `kill` or `terminate`. With `consume: false`, only a call notices another process's kill.
   * - a `BackendError`, if the tenant layer has stopped, for example because its tenant was removed
   *
   * Actions can still be running. To end a program when its server stops, run `Effect.flatMap(handle.awaitStop, Effect.fail)`.
   * A closing scope interrupts the fibers that were forked into it after the start, before it stops the handle. Such a
   * fiber gets no reason, so log a shutdown with `Effect.onInterrupt`.
   *
   * **Example** (Noticing that the restart schedule has ended)
   *
   * ```ts import.meta.vitest
   * import { Effect, Logger, Schedule, Schema } from "effect"
   * import { DgenServer } from "effect-dgen"
   * import { DgenTest } from "effect-dgen/testing"
   *
   * class Pump extends DgenServer.Service<Pump>()("Pump", { state: Schema.Int, messages: { Run: DgenServer.cast() } }) {}
   *
   * const behaviour = Pump.behaviour({ init: Effect.succeed(0), handlers: { Run: () => Effect.die("a bug") } })
   *
   * const program = Effect.gen(function*() {
   *   const pump = yield* Pump.start(behaviour, { tuid: ["pump"], restart: Schedule.recurs(2) })
   *   yield* pump.cast("Run")
   *   return (yield* pump.awaitStop)._tag
   * })
   *
   * await Effect.runPromise(Effect.provide(Effect.scoped(program), [DgenTest.layer(), Logger.layer([])]))
   * // => "ServerStopped"
   * ```
   */
  readonly awaitStop: Effect.Effect<Errors.ServerStopped | Errors.ServerKilled | BackendError>
  /**
   * Deletes the server's state, queue, dead letters and lock. Waiting calls fail with `ServerKilled`, as do later
   * calls, priority messages and info messages on a handle in any process. Only starting the server creates it again; a
   * later `cast` stays queued until then. For a very busy server this takes two commits, so call it again after a
   * crash.
   *
   * On PostgreSQL, all commits of the tenant wait for about 2.4 seconds for each million idempotency keys of the server.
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
  /** Exists only in the type. */
  readonly "~effect-dgen/DgenServer/Behaviour": { readonly self: Self; readonly error: E }
  /**
   * Runs the handler of a transactional call on the stored state of a hosted server, inside the current transaction, and
   * returns its reply. It needs no host in this process, bypasses the queue, and runs `init` if the server has no state.
   *
   * The call commits with the transaction, and later calls of the transaction see it. If it fails, with its declared
   * error or a `CallTxError`, only its own writes are undone. A crash of the handler, an invalid argument and a call to a
   * server whose handler is running in the same transaction are defects. After `ImpureHandler`, `Tenant.transact` commits
   * nothing, even if its effect catches that defect.
   *
   * Transactions that write one server wait for each other. With many or slow ones, or if an attempt takes seconds
   * while a host keeps changing the server, they can fail with a conflict, and calls to that server can time out. Send
   * such writes as calls or casts instead.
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
