/**
 * Durable actors in the `gen_server` model. A server is a state and a queue of messages, both kept in a tenant's store,
 * so it outlives the processes that run it. Its id is a tuple called the tuid. Any number of processes can send to a
 * server, and any number can consume its queue. A hosted server is a virtual actor: its first message creates it, and a
 * host runs it when it has work.
 *
 * Calls and casts are durable once they are enqueued. Each takes effect exactly once, in commit order: one transaction
 * dequeues a batch of messages and writes the new state and the replies. Info and priority messages bypass the queue
 * and are handled immediately.
 *
 * Handlers must be pure, because a transaction can run several times before it commits. They may compute and run
 * transaction effects, such as `castTx`, and nothing else. There are three places for side effects:
 *
 * - An action runs after the commit, in the process that committed, at most once.
 * - A durable action is written to a transactional outbox and runs at least once.
 * - A locked handler runs between two commits while the queue is blocked. Use it when the reply depends on a side
 *   effect. It can run more than once.
 *
 * @since 0.1.0
 */
import type * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import { type ActionEnd, actionEndSchema } from "./internal/jobs/definition/continuation.ts"
import * as Services from "./internal/server/api/service.ts"
import type { CheckActionEnds } from "./internal/server/definition/declarations/continuations.ts"
import type * as ProtocolTypes from "./internal/server/definition/declarations/protocol.ts"
import type { StateVersions } from "./internal/server/definition/declarations/versions.ts"
import * as Versions from "./internal/server/definition/declarations/versions.ts"
import { From as FromSchema } from "./internal/server/definition/model/from.ts"
import * as Indexes from "./internal/server/definition/model/indexes.ts"
import type * as DurableTypes from "./internal/server/definition/outcomes/durable.ts"
import type {
  ActionRequest,
  At,
  Lock,
  NoReply,
  Reply,
  Stop,
  Update
} from "./internal/server/definition/outcomes/outcome.ts"
import type { DefinitionMistakes, Explain } from "./internal/server/definition/types/explanations.ts"
import type { DefinitionOptions, ServiceClass } from "./internal/server/definition/types/serviceClass.ts"
import * as OutboxDefinition from "./internal/server/features/outbox/definition.ts"
import type { Transaction } from "./Transaction.ts"
import type * as Tuple from "./Tuple.ts"

export { InvalidOption } from "./internal/base/diagnostics/invalidOption.ts"
export type { Page } from "./internal/base/encoding/page.ts"
export type { MissedPolicy } from "./internal/base/recurrence/missed.ts"
export type { ActionEnd } from "./internal/jobs/definition/continuation.ts"
export type { DeadLetterReason } from "./internal/queue/deadLetterCause.ts"
export type {
  EmitError,
  EventEntry,
  EventStreamOptions,
  ReadEventsError,
  ReadEventsOptions
} from "./internal/server/definition/declarations/events.ts"
export type {
  ActionContext,
  Call,
  CallArgs,
  CallOptions,
  Cast,
  ErrorOf,
  HandlerContext,
  Info,
  LockedContext,
  PayloadArgs,
  PayloadOf,
  PayloadType,
  PriorityCallOptions,
  SendOptions,
  StateType,
  SuccessOf,
  TimerArgs,
  TransactionalCall
} from "./internal/server/definition/declarations/protocol.ts"
export type {
  ActionsOf,
  DeadLettersOf,
  Hosted,
  LockedOf,
  Requirements
} from "./internal/server/definition/declarations/requirements.ts"
export {
  CallTimeout,
  DeadLettered,
  HandlerCrashed,
  IdempotencyKeyReused,
  ImpureHandler,
  InvalidPayload,
  InvalidTuid,
  Locked,
  LockFenced,
  Overloaded,
  PayloadTooLarge,
  QueueFull,
  ServerKilled,
  ServerStopped,
  StateChanged,
  TooManyTimers,
  WouldDeadlock
} from "./internal/server/definition/errors/errors.ts"
export { CursorExpired, UndecodableEvent } from "./internal/server/definition/errors/eventErrors.ts"
export { IndexNotReady, UniqueViolation } from "./internal/server/definition/errors/indexErrors.ts"
export { MessageExpired, MessageRemoved } from "./internal/server/definition/errors/messageErrors.ts"
export { isRetryable } from "./internal/server/definition/errors/retryable.ts"
export type { TransactionError } from "./internal/server/definition/errors/transactionError.ts"
export type { Index } from "./internal/server/definition/model/indexes.ts"
export type { DeadLetterMessage as DeadLetter, MessageKind } from "./internal/server/definition/model/model.ts"
export type {
  Address,
  HostedAddress,
  HostOptions,
  Options,
  TimerOptions
} from "./internal/server/definition/options/options.ts"
export type { Durable, DurableContext, DurableOptions } from "./internal/server/definition/outcomes/durable.ts"
export { halt, terminate } from "./internal/server/definition/outcomes/outcome.ts"
export type {
  ActionRequest,
  At,
  HaltActions,
  Lock,
  NoReply,
  OnlyDurableActions,
  Reply,
  Stop,
  Terminate,
  Update
} from "./internal/server/definition/outcomes/outcome.ts"
export type { StateKeys } from "./internal/server/definition/outcomes/stateKeys.ts"
export type {
  Behaviour,
  CallError,
  CastError,
  CastInput,
  CastLaterError,
  CastLaterTxError,
  CastTxError,
  Client,
  Handle,
  HostedClient,
  IdempotencyResult,
  KillableClient,
  PriorityError,
  StartError,
  TimerInfo
} from "./internal/server/definition/types/api.ts"
export type {
  ActionHandlers,
  ActionPayload,
  Actions,
  Any,
  CallTag,
  CastTag,
  ClientOf,
  Error,
  Handlers,
  LockedHandlers,
  Messages,
  Outcome,
  Payload,
  State,
  Success,
  Tuid
} from "./internal/server/definition/types/derivedTypes.ts"
export type { ProjectedDeletion, ProjectedEvent } from "./internal/server/definition/types/projections.ts"
export type { PurgeOptions } from "./internal/server/definition/types/purge.ts"
export type { FindOptions, Found, IndexEntry, Listed, ListOptions } from "./internal/server/definition/types/queries.ts"
export type { ServiceClass } from "./internal/server/definition/types/serviceClass.ts"
export type { CallTxError, HostedMessages } from "./internal/server/definition/types/transactional.ts"
export { STATE_LIMIT_BYTES } from "./internal/server/storage/state/stateSize.ts"

export type { StateVersions } from "./internal/server/definition/declarations/versions.ts"
export { call, cast, info } from "./Protocol.ts"

/**
 * Identifies the caller of a call. The handler receives it as `from`, and can store it in the state to reply later with
 * `replyTo`. `C` is the call's definition (see `fromOf`), or `any` for any call of the server.
 *
 * @since 0.1.0
 * @category models
 */
export type From<C = any> = ProtocolTypes.From<C>

/**
 * The schema of `From`. Use it to store callers in the state for a deferred reply.
 *
 * **Example** (A barrier that replies to all waiting callers)
 *
 * ```ts import.meta.vitest
 * import { Effect, Exit, Fiber, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Barrier extends DgenServer.Service<Barrier>()("Barrier", {
 *   state: Schema.Array(DgenServer.From),
 *   messages: {
 *     Wait: DgenServer.call({ success: Schema.String }),
 *     Release: DgenServer.call({ success: Schema.Int })
 *   }
 * }) {}
 *
 * const BarrierLive = Barrier.layer(Barrier.behaviour({
 *   init: Effect.succeed([]),
 *   handlers: {
 *     Wait: (_, waiting, { from }) => DgenServer.noReply([...waiting, from]),
 *     Release: Effect.fnUntraced(function*(_, waiting) {
 *       for (const from of waiting) yield* Barrier.replyTo(from, Exit.succeed("released"))
 *       return DgenServer.reply(waiting.length, [])
 *     })
 *   }
 * }))
 *
 * const program = Effect.gen(function*() {
 *   const barrier = yield* Barrier
 *   const waiter = yield* Effect.forkChild(barrier.call("Wait"))
 *   const released = yield* Effect.repeat(barrier.call("Release"), { until: (count) => count === 1 })
 *   return [released, yield* Fiber.join(waiter)]
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.provide(BarrierLive.pipe(Layer.provide(TestStore)))))
 * // => [1, "released"]
 * ```
 *
 * @since 0.1.0
 * @category schemas
 */
export const From: Schema.Codec<From, unknown, never, never> = FromSchema

/**
 * Returns the schema of `From` for one specific call. With such a `From`, `replyTo` accepts only the success and error
 * types of that call.
 *
 * **Example** (Typed deferred replies)
 *
 * ```ts import.meta.vitest
 * import { Effect, Exit, Schema } from "effect"
 * import { DgenServer } from "effect-dgen"
 *
 * const Wait = DgenServer.call({ success: Schema.String })
 *
 * class Barrier extends DgenServer.Service<Barrier>()("Barrier", {
 *   state: Schema.Array(DgenServer.fromOf(Wait)),
 *   messages: { Wait, Release: DgenServer.call({ success: Schema.Int }) }
 * }) {}
 *
 * const behaviour = Barrier.behaviour({
 *   init: Effect.succeed([]),
 *   handlers: {
 *     Wait: (_, waiting, { from }) => DgenServer.noReply([...waiting, from]),
 *     Release: Effect.fnUntraced(function*(_, waiting) {
 *       // Exit.succeed(1) would not compile, because Wait succeeds with a string.
 *       for (const from of waiting) yield* Barrier.replyTo(from, Exit.succeed("released"))
 *       return DgenServer.reply(waiting.length, [])
 *     })
 *   }
 * })
 *
 * behaviour !== undefined
 * // => true
 * ```
 *
 * @since 0.1.0
 * @category schemas
 */
export const fromOf = <C extends ProtocolTypes.Call<any, any, any, boolean>>(
  _call: C
): Schema.Codec<From<C>, unknown, never, never> => FromSchema as any

/**
 * Defines a durable action. The handler's transaction writes the action to an outbox, where it stays until it succeeds
 * or is dead. It runs at least once, even if processes crash, in any process that runs servers of the definition.
 *
 * The durable actions of one server run one at a time, in the order in which they were requested. They are not ordered
 * relative to non-durable actions.
 *
 * A failed attempt is retried according to `retry` and `maxAttempts`, and blocks the server's later durable actions in
 * the meantime. When the retries are exhausted, the action is marked dead until an operator requeues or removes it. The
 * action's `id` is the same on every attempt: pass it to external services as an idempotency key.
 *
 * Throws a `TypeError` if an option is invalid.
 *
 * **Example** (Sending an email at least once)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { Admin, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Orders extends DgenServer.Service<Orders>()("Orders", {
 *   state: Schema.Int,
 *   messages: { Place: DgenServer.call({ payload: { to: Schema.String }, success: Schema.Int }) },
 *   actions: { Confirm: DgenServer.durable({ payload: { to: Schema.String, order: Schema.Int }, maxAttempts: 10 }) }
 * }) {}
 *
 * const behaviour = Orders.behaviour({
 *   init: Effect.succeed(0),
 *   handlers: {
 *     Place: ({ to }, orders) => {
 *       const order = orders + 1
 *       return DgenServer.reply(order, order, [Orders.action("Confirm", { to, order })])
 *     }
 *   }
 * })
 *
 * const sent: Array<string> = []
 * const OrdersActions = Orders.layerActions({
 *   // The context's `id` is the same on both attempts, so it can be the idempotency key of a provider's HTTP API.
 *   Confirm: ({ order, to }, { attempt }) =>
 *     attempt === 1 ? Effect.fail("connection refused") : Effect.sync(() => { sent.push(`order ${order} to ${to}`) })
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * const OrdersLive = Orders.layer(behaviour).pipe(Layer.provide(OrdersActions), Layer.provideMerge(TestStore))
 *
 * const program = Effect.gen(function*() {
 *   const orders = yield* Orders
 *   yield* orders.call("Place", { to: "ada" })
 *   const { finished } = yield* Effect.repeat(Tenant.transact(Admin.durableActions.counts(Orders)), {
 *     until: ({ pending, running }) => pending + running === 0
 *   })
 *   return finished
 * })
 *
 * await Effect.runPromise(Effect.provide(program, OrdersLive))
 * // => 1
 * sent
 * // => ["order 1 to ada"]
 * ```
 *
 * @since 0.1.0
 * @category definitions
 */
export const durable = <
  const P extends ProtocolTypes.PayloadInput = undefined,
  Success extends ProtocolTypes.PureSchema | undefined = undefined,
  const OnEnd extends string | undefined = undefined
>(
  options: DurableTypes.DurableOptions & {
    readonly payload?: P
    /** The schema of the value that the handler returns. A value that does not match it fails the attempt. */
    readonly success?: Success
    /**
     * The tag of the cast that the requesting server receives, exactly once, when the action has succeeded, is dead or
     * is removed. The cast's payload must be `ActionEnded(success)`.
     */
    readonly onEnd?: OnEnd
  } = {}
): DurableTypes.Durable<ProtocolTypes.PayloadSchema<P>, NoInfer<Success>, NoInfer<OnEnd>> =>
  OutboxDefinition.durable(options) as any

/**
 * Returns the payload schema of the cast that the `onEnd` of a durable action names. `success` is the action's `success`
 * schema, and defaults to `Schema.Void`. The payload is `{ id, outcome }`, and the `_tag` of the outcome is one of:
 *
 * - `"Succeeded"`, with the `value` that the handler returned.
 * - `"Dead"`, with an `error`, if the action failed permanently or was removed before it ended.
 *
 * **Example** (A server that receives the value of its action)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Agent extends DgenServer.Service<Agent>()("Agent", {
 *   state: Schema.String,
 *   messages: {
 *     Ask: DgenServer.cast(),
 *     ToolEnded: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.String) })
 *   },
 *   actions: { RunTool: DgenServer.durable({ success: Schema.String, maxAttempts: 3, onEnd: "ToolEnded" }) }
 * }) {}
 *
 * const AgentLive = Agent.layer(Agent.behaviour({
 *   init: Effect.succeed(""),
 *   handlers: {
 *     Ask: (_, answer) => DgenServer.noReply(answer, [Agent.action("RunTool")]),
 *     ToolEnded: ({ outcome }) => DgenServer.noReply(outcome._tag === "Succeeded" ? outcome.value : outcome.error)
 *   }
 * })).pipe(Layer.provide(Agent.layerActions({ RunTool: () => Effect.succeed("sunny") })))
 *
 * const program = Effect.gen(function*() {
 *   const agent = yield* Agent
 *   yield* agent.cast("Ask")
 *   return yield* Effect.repeat(agent.state, { until: (answer) => answer !== "" })
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(Effect.provide(program, AgentLive.pipe(Layer.provide(TestStore))))
 * // => "sunny"
 * ```
 *
 * @since 0.1.0
 * @category definitions
 */
export const ActionEnded = <S extends ProtocolTypes.PureSchema = Schema.Void>(
  success?: S
): Schema.Codec<ActionEnd<NoInfer<S>["Type"]>, unknown> => actionEndSchema(success ?? Schema.Void)

/**
 * Creates an outcome that replies to a call with `value`, stores `state` and runs `actions` after the commit.
 *
 * **Example** (The result of a call handler)
 *
 * ```ts import.meta.vitest
 * import { DgenServer } from "effect-dgen"
 *
 * DgenServer.reply("ok", { count: 1 })
 * // => { _tag: "Reply", value: "ok", state: { count: 1 }, actions: [] }
 * ```
 *
 * @since 0.1.0
 * @category outcomes
 */
export const reply = <const Value, const State, Server extends string = never>(
  value: Value,
  state: State,
  actions: ReadonlyArray<ActionRequest<Server>> = []
): Reply<Value, State, Server> => ({ _tag: "Reply", value, state, actions })

/**
 * Creates an outcome that stores `state` and runs `actions` after the commit, without replying. If the message is a
 * call, its caller keeps waiting for a later `replyTo`.
 *
 * @since 0.1.0
 * @category outcomes
 */
export const noReply = <const State, Server extends string = never>(
  state: State,
  actions: ReadonlyArray<ActionRequest<Server>> = []
): NoReply<State, Server> => ({ _tag: "NoReply", state, actions })

/**
 * Creates an outcome that stores `state` and then stops this process's handle. A waiting call fails with
 * `ServerStopped`, which has `reason` only for the call that is being handled. The stored state and queue are not deleted.
 *
 * @since 0.1.0
 * @category outcomes
 */
export const stop = <const State, Server extends string = never>(
  reason: unknown,
  state: State,
  actions: ReadonlyArray<ActionRequest<Server>> = []
): Stop<State, Server> => ({ _tag: "Stop", reason, state, actions })

/**
 * Creates an outcome that stores `state` and acquires the server's lock. The message's locked handler then runs outside
 * any transaction, and no other queued message is handled until the locked handler finishes. The message must be
 * defined with `locks: true`.
 *
 * **Example** (A side effect between two commits)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Page extends DgenServer.Service<Page>()("Page", {
 *   state: Schema.Struct({ status: Schema.String, text: Schema.String }),
 *   messages: { Load: DgenServer.call({ payload: { name: Schema.String }, success: Schema.Int, locks: true }) }
 * }) {}
 *
 * const behaviour = Page.behaviour({
 *   init: Effect.succeed({ status: "new", text: "" }),
 *   handlers: { Load: (_, state) => DgenServer.lock({ ...state, status: "loading" }) }
 * })
 *
 * const PageLocked = Page.layerLocked({
 *   // A locked handler can use files, HTTP clients and other servers.
 *   Load: ({ name }, state) =>
 *     Effect.map(
 *       Effect.promise(() => Promise.resolve(`the text of ${name}`)),
 *       (text) => DgenServer.reply(text.length, { ...state, text, status: `was ${state.status}` })
 *     )
 * })
 *
 * const program = Effect.gen(function*() {
 *   const page = yield* Page
 *   return [yield* page.call("Load", { name: "home" }), yield* page.state]
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * const PageLive = Page.layer(behaviour, { lockTimeout: "30 seconds" }).pipe(Layer.provide([PageLocked, TestStore]))
 * await Effect.runPromise(program.pipe(Effect.provide(PageLive)))
 * // => [16, { text: "the text of home", status: "was loading" }]
 * ```
 *
 * @since 0.1.0
 * @category outcomes
 */
export const lock = <const State>(state: State): Lock<State> => ({ _tag: "Lock", state })

/**
 * Creates a result for a locked handler. `apply` receives the latest state and returns the handler's outcome. Use
 * `update` when priority or info messages can change the state while the lock is held. `apply` must be pure, because it
 * runs in the transaction that releases the lock.
 *
 * **Example** (Adding to the latest total)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Tally extends DgenServer.Service<Tally>()("Tally", {
 *   state: Schema.Int,
 *   messages: { Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int, locks: true }) }
 * }) {}
 *
 * const behaviour = Tally.behaviour({
 *   init: Effect.succeed(100),
 *   handlers: { Add: (_, total) => DgenServer.lock(total) }
 * })
 *
 * const TallyLocked = Tally.layerLocked({
 *   Add: ({ by }) => Effect.succeed(DgenServer.update((total: number) => DgenServer.reply(total + by, total + by)))
 * })
 *
 * const program = Effect.flatMap(Tally, (tally) => tally.call("Add", { by: 10 }))
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * const TallyLive = Tally.layer(behaviour).pipe(Layer.provide([TallyLocked, TestStore]))
 * await Effect.runPromise(Effect.provide(program, TallyLive))
 * // => 110
 * ```
 *
 * @since 0.1.0
 * @category outcomes
 */
export const update = <State, Outcome, E = never>(
  apply: (state: State) => Outcome | Effect.Effect<Outcome, E, Transaction>
): Update<State, Outcome, E> => ({ _tag: "Update", apply })

/**
 * Creates an `init` result that sets both the initial state and the tuid of a started server.
 *
 * **Example** (Choosing the tuid in `init`)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Cart extends DgenServer.Service<Cart>()("Cart", {
 *   state: Schema.Struct({ items: Schema.Array(Schema.String) }),
 *   messages: {}
 * }) {}
 *
 * const behaviour = Cart.behaviour({
 *   init: ({ tuid }) => Effect.succeed(DgenServer.at(["shop", ...tuid], { items: [] })),
 *   handlers: {}
 * })
 *
 * const program = Effect.map(Cart.start(behaviour, { tuid: ["cart", 7] }), (cart) => cart.tuid)
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(TestStore)))
 * // => ["shop", "cart", 7]
 * ```
 *
 * @since 0.1.0
 * @category outcomes
 */
export const at = <const State, const Tuid = Tuple.Tuple>(
  tuid: OrAnyTuple<Tuid>,
  state: State
): At<State, OrAnyTuple<Tuid>> => ({ _tag: "At", tuid, state })

/**
 * Declares the schema versions of a state. Pass the first schema, then call `to` with each later schema and a pure
 * function that migrates the previous state. The state has the type of the latest schema.
 *
 * A state is stored with its version number. A schema without declared versions is version 1, and adding an optional
 * field does not require a new version.
 *
 * - An older state is migrated when it is read, and is rewritten in full on its first change. The result must fit in
 *   one transaction with the writes of a message, or the server waits.
 * - A state with an unknown version is refused before it is read.
 *
 * **Example** (Adding an owner to a cart)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * const CartV1 = Schema.Struct({ lines: Schema.Array(Schema.String) })
 * const CartV2 = Schema.Struct({ owner: Schema.NullOr(Schema.String), items: Schema.Array(Schema.String) })
 * const messages = { Items: DgenServer.call({ success: Schema.Array(Schema.String) }) }
 *
 * class Old extends DgenServer.Service<Old>()("Cart", { state: CartV1, messages }) {}
 * class Cart extends DgenServer.Service<Cart>()("Cart", {
 *   state: DgenServer.versions(CartV1).to(CartV2, ({ lines, ...rest }) => ({ ...rest, owner: null, items: lines })),
 *   messages
 * }) {}
 *
 * const oldBehaviour = Old.behaviour({
 *   init: Effect.succeed({ lines: ["ink"] }),
 *   handlers: { Items: (_, state) => DgenServer.reply(state.lines, state) }
 * })
 * const behaviour = Cart.behaviour({
 *   init: Effect.succeed({ owner: "guest", items: [] }),
 *   handlers: { Items: (_, state) => DgenServer.reply(state.items, state) }
 * })
 *
 * const program = Effect.gen(function*() {
 *   yield* Effect.scoped(Old.start(oldBehaviour, { tuid: ["cart", 7] })).pipe(Effect.provide(Tenant.layer(["docs"])))
 *   const tenant = yield* Layer.build(Tenant.layer(["docs"]))
 *   const cart = yield* Effect.provide(Cart.start(behaviour, { tuid: ["cart", 7] }), tenant)
 *   return [yield* cart.call("Items"), yield* cart.state]
 * })
 *
 * await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(MemoryBackend.layer)))
 * // => [["ink"], { owner: null, items: ["ink"] }]
 * ```
 *
 * @since 0.1.0
 * @category definitions
 */
export const versions = <S extends ProtocolTypes.PureSchema>(schema: S): StateVersions<S> => Versions.versions(schema)

/**
 * Defines a secondary index, for the `indexes` option of a hosted definition. `keysOf` is a pure function that returns
 * the keys of a state: none, one or several tuples. The entries change in the commit that changes the state, and the
 * definition's `find` reads them. The second argument has the server's decoded tuid, as in
 * `(state, { tuid }) => [[tuid[0], state.slug]]`.
 *
 * - `unique`: if `true`, a message that would give its server another server's key changes nothing. A call fails with
 *   `UniqueViolation`, and a cast is dead-lettered at once. Default: `false`.
 * - `version`: raise it whenever the keys of a stored state change, or `unique` does. The hosts then build the index
 *   again. Meanwhile it stays unique, and `find` answers correctly or fails with `IndexNotReady`. Default: 1.
 *
 * A packed key can have 4,096 bytes, and the entries of one server 500,000 bytes. If `keysOf` throws or exceeds a
 * limit, the message is dead-lettered at once. Throws a `TypeError` if an option is invalid. A definition can have 32
 * indexes, and 256 versions that have not been dropped.
 *
 * **Example** (Unique email addresses)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class User extends DgenServer.Service<User>()("User", {
 *   hosted: true,
 *   state: Schema.Struct({ email: Schema.NullOr(Schema.String) }),
 *   messages: { SetEmail: DgenServer.call({ payload: { email: Schema.String } }) },
 *   indexes: { email: DgenServer.index((state) => state.email === null ? [] : [[state.email]], { unique: true }) }
 * }) {}
 *
 * const UserHost = User.layerHost(User.behaviour({
 *   init: Effect.succeed({ email: null }),
 *   handlers: { SetEmail: ({ email }, state) => DgenServer.reply(undefined, { ...state, email }) }
 * }))
 *
 * const program = Effect.gen(function*() {
 *   const ada = yield* User.client({ tuid: ["ada"] })
 *   const bob = yield* User.client({ tuid: ["bob"] })
 *   yield* ada.call("SetEmail", { email: "ada@example.com" })
 *   const error = yield* Effect.flip(bob.call("SetEmail", { email: "ada@example.com" }))
 *   const { items } = yield* Tenant.transact(User.find("email", { prefix: ["ada@example.com"] }))
 *   return [error._tag, items]
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.provide(UserHost.pipe(Layer.provideMerge(TestStore)))))
 * // => ["UniqueViolation", [{ tuid: ["ada"], key: ["ada@example.com"] }]]
 * ```
 *
 * @since 0.1.0
 * @category definitions
 */
export const index = <State, Tuid = unknown>(
  // Nothing is inferred for `Tuid` in a definition without a tuid schema.
  keysOf: (
    state: State,
    context: { readonly tuid: unknown extends Tuid ? Tuple.Tuple : Tuid }
  ) => ReadonlyArray<Tuple.Tuple>,
  options?: Indexes.IndexOptions
): Indexes.Index<State, Tuid> => Indexes.makeIndex(keysOf as Indexes.Index<State, any>, options)

/**
 * Defines a server. Pass a name or a `Protocol`, and extend the returned class.
 *
 * - `state`: the schema of the state, or its `versions`.
 * - `messages`: the calls, casts and info messages by tag. Omit it when passing a `Protocol`.
 * - `tuid`: a `Schema.Tuple` whose encoded elements are tuple elements. Clients, handlers and results then use its type,
 *   and another value is an `InvalidTuid`. Default: any tuple.
 * - `actions`: the actions by tag. Each is a payload schema, an object of schemas, or a `durable` action.
 * - `hosted`: if `true`, the servers are virtual actors. The first message creates a server, and any process that
 *   provides `layerHost` runs it when it has work (see the second example). Default: `false`.
 * - `events`: the schema of the events in each server's log, or its `versions`. Default: no event log.
 * - `eventRetention`: how long events are kept. They expire only while a process runs the definition. Default: forever.
 * - `indexes`: the secondary indexes by name, each created with `index`. Requires `hosted: true`.
 * - `history`: the number of handled messages that each server keeps for `Admin.servers.history`, up to 1,000.
 *   Default: 0, which keeps none.
 * - `maxTimers`: maximum number of timers per server. Default and maximum: 100,000.
 * - `maxQueueLength`: maximum number of queued messages per server. Sending more fails with `QueueFull`. Messages
 *   that wait in the sender's process count too. Priority and info messages are rejected only if that many of them are
 *   waiting. Default: no limit.
 * - `idempotencyRetention`: how long the result of a message with an idempotency key is retained after its reply.
 *   It is deleted only while a process runs the definition. Nothing else limits the number of keys. Default: 24 hours.
 *
 * Throws a `TypeError` if the definition is invalid.
 *
 * **Example** (A counter)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Counter extends DgenServer.Service<Counter>()("Counter", {
 *   state: Schema.Struct({ count: Schema.Int }),
 *   messages: {
 *     Add: DgenServer.cast({ payload: { by: Schema.Int } }),
 *     Value: DgenServer.call({ success: Schema.Int })
 *   },
 *   actions: { Announce: { count: Schema.Int } }
 * }) {}
 *
 * const behaviour = Counter.behaviour({
 *   init: Effect.succeed({ count: 0 }),
 *   handlers: {
 *     Add: ({ by }, state) => {
 *       const count = state.count + by
 *       return DgenServer.noReply({ ...state, count }, [Counter.action("Announce", { count })])
 *     },
 *     Value: (_, state) => DgenServer.reply(state.count, state)
 *   }
 * })
 *
 * const announced: Array<number> = []
 * const CounterLive = Counter.layer(behaviour).pipe(
 *   Layer.provide(Counter.layerActions({ Announce: ({ count }) => Effect.sync(() => { announced.push(count) }) })),
 *   Layer.provide(Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer)))
 * )
 *
 * const program = Effect.gen(function*() {
 *   const counter = yield* Counter
 *   yield* counter.castAll([["Add", { by: 1 }], ["Add", { by: 2 }]])
 *   return yield* counter.call("Value")
 * })
 *
 * await Effect.runPromise(Effect.provide(program, CounterLive))
 * // => 3
 * announced
 * // => [1, 3]
 * ```
 *
 * **Example** (One hosted server per user)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Points extends DgenServer.Service<Points>()("Points", {
 *   hosted: true,
 *   state: Schema.Int,
 *   messages: { Add: DgenServer.call({ payload: { points: Schema.Int }, success: Schema.Int }) }
 * }) {}
 *
 * const PointsHost = Points.layerHost(Points.behaviour({
 *   init: Effect.succeed(0),
 *   handlers: { Add: ({ points }, sum) => DgenServer.reply(sum + points, sum + points) }
 * }))
 *
 * const program = Effect.gen(function*() {
 *   const ada = yield* Points.client({ tuid: ["user", "ada"] })
 *   const bob = yield* Points.client({ tuid: ["user", "bob"] })
 *   yield* ada.call("Add", { points: 2 })
 *   return [yield* ada.call("Add", { points: 3 }), yield* bob.call("Add", { points: 7 })]
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.provide(PointsHost.pipe(Layer.provideMerge(TestStore)))))
 * // => [5, 7]
 * ```
 *
 * @since 0.1.0
 * @category definitions
 */
export const Service =
  <Self>(): {
    <
      const Name extends string,
      S extends ProtocolTypes.PureSchema | StateVersions<any>,
      const M extends ProtocolTypes.Messages,
      const A extends ProtocolTypes.Actions = {},
      const H extends boolean = false,
      E extends ProtocolTypes.PureSchema | StateVersions<any> = never,
      I extends string = never,
      Shared = Tuple.Tuple,
      Tuid = Shared
    >(
      this: Explain<DefinitionMistakes<H, I>>,
      protocol: ProtocolTypes.Protocol<Name, M, Shared>,
      options: DefinitionOptions<S, A, H, E, I, Tuid> & ActionEndOptions<A, M>
    ): ServiceClass<Self, Name, ProtocolTypes.StateType<S>, M, A, H, ProtocolTypes.StateType<E>, I, Tuid>
    <
      const Name extends string,
      S extends ProtocolTypes.PureSchema | StateVersions<any>,
      const M extends ProtocolTypes.Messages,
      const A extends ProtocolTypes.Actions = {},
      const H extends boolean = false,
      E extends ProtocolTypes.PureSchema | StateVersions<any> = never,
      I extends string = never,
      Tuid = Tuple.Tuple
    >(
      this: Explain<DefinitionMistakes<H, I>>,
      name: Name,
      options: DefinitionOptions<S, A, H, E, I, Tuid> & ActionEndOptions<A, M> & { readonly messages: M }
    ): ServiceClass<Self, Name, ProtocolTypes.StateType<S>, M, A, H, ProtocolTypes.StateType<E>, I, Tuid>
  } =>
  (nameOrProtocol: string | ProtocolTypes.Protocol<string, ProtocolTypes.Messages, any>, options: unknown): any =>
    Services.define(nameOrProtocol, options)

type OrAnyTuple<Tuid> = Tuid extends ReadonlyArray<unknown> ? Tuid : Tuple.Tuple

/** Checks the `onEnd` of each durable action against the messages. */
type ActionEndOptions<A, M> = { readonly actions?: NoInfer<CheckActionEnds<A, M>> }
