/**
 * The values that handlers and actions return. The `Server` type parameter prevents a handler from requesting another
 * definition's actions. The `Keys` type parameter prevents it from returning a state with an unknown property.
 */
import type * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { HasStateKeys, StateKeys } from "./stateKeys.ts"

/**
 * A request to run an action of the definition named `Server`.
 *
 * @since 0.1.0
 * @category models
 */
export interface ActionRequest<out Server extends string = string> {
  readonly server: Server
  readonly tag: string
  readonly payload: unknown
}

/**
 * The outcome that replies to a call. Create it with `reply`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Reply<out Value, out State, out Server extends string = never, out Keys = StateKeys<State>>
  extends HasStateKeys<Keys>
{
  readonly _tag: "Reply"
  readonly value: Value
  readonly state: State
  readonly actions: ReadonlyArray<ActionRequest<Server>>
}

/**
 * The outcome that sends no reply. Create it with `noReply`.
 *
 * @since 0.1.0
 * @category models
 */
export interface NoReply<out State, out Server extends string = never, out Keys = StateKeys<State>>
  extends HasStateKeys<Keys>
{
  readonly _tag: "NoReply"
  readonly state: State
  readonly actions: ReadonlyArray<ActionRequest<Server>>
}

/**
 * The outcome that stops this process's handle after the commit. Create it with `stop`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Stop<out State, out Server extends string = never, out Keys = StateKeys<State>>
  extends HasStateKeys<Keys>
{
  readonly _tag: "Stop"
  readonly reason: unknown
  readonly state: State
  readonly actions: ReadonlyArray<ActionRequest<Server>>
}

/**
 * The outcome that acquires the lock. The message's locked handler runs after the commit, outside any transaction, and
 * no other queued message is handled until it finishes. Create it with `lock`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Lock<out State, out Keys = StateKeys<State>> extends HasStateKeys<Keys> {
  readonly _tag: "Lock"
  readonly state: State
}

/**
 * A locked handler's result that computes the outcome from the latest state when the lock is released. Create it with
 * `update`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Update<in State, out Outcome, out E> {
  readonly _tag: "Update"
  readonly apply: (state: State) => Outcome | Effect.Effect<Outcome, E, Transaction>
}

/**
 * An `init` result that sets both the initial state and the tuid. Create it with `at`.
 *
 * @since 0.1.0
 * @category models
 */
export interface At<out State, out Tuid = Tuple.Tuple, out Keys = StateKeys<State>> extends HasStateKeys<Keys> {
  readonly _tag: "At"
  readonly tuid: Tuid
  readonly state: State
}

/**
 * The following types stand in for results that a handler must not return. Each has one impossible property, whose name
 * appears in the compiler's error message and explains the mistake.
 */
export interface ReplyNotAllowed {
  readonly _tag: "Reply"
  readonly "only a call can reply: return noReply": never
}
export interface LockNotAllowed {
  readonly _tag: "Lock"
  readonly "only a message that is defined with locks: true may lock": never
}
export interface SecondLockNotAllowed {
  readonly _tag: "Lock"
  readonly "a locked handler already holds the lock: return reply, noReply or stop": never
}
export interface UpdateNotAllowed {
  readonly _tag: "Update"
  readonly "only a locked handler may return update": never
}
export interface ReplyRequired {
  readonly _tag: "NoReply" | "Stop" | "Lock"
  readonly "the handler of a transactional call must return reply": never
}
export interface TerminateNotAllowed extends Terminate {
  readonly "the handler of a transactional call cannot terminate the server": never
}

/**
 * Marks the request of a durable action, the only kind that the handler of a transactional call can return.
 *
 * @since 0.1.0
 * @category utility types
 */
export interface OnlyDurableActions<
  out Hint extends string = "the handler of a transactional call can request only durable actions"
> {
  readonly onlyDurableActions: Hint
}
export type BareStateNotAllowed<State> = unknown extends State ? never : State & {
  readonly "a handler must return an outcome such as DgenServer.noReply(state), not the state": never
}

const HaltTypeId = "~effect-dgen/DgenServer/HaltActions"

/**
 * The type of `halt`.
 *
 * @since 0.1.0
 * @category models
 */
export interface HaltActions {
  readonly [HaltTypeId]: typeof HaltTypeId
}

/**
 * Return this value from an action handler to skip the remaining actions of the same message.
 *
 * **Example** (Skipping delivery to a blocked recipient)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Post extends DgenServer.Service<Post>()("Post", {
 *   state: Schema.Int,
 *   messages: { Send: DgenServer.cast({ payload: { to: Schema.String } }) },
 *   actions: { Check: { to: Schema.String }, Deliver: { to: Schema.String } }
 * }) {}
 *
 * const behaviour = Post.behaviour({
 *   init: Effect.succeed(0),
 *   handlers: {
 *     Send: ({ to }, sent) =>
 *       DgenServer.noReply(sent + 1, [Post.action("Check", { to }), Post.action("Deliver", { to })])
 *   }
 * })
 *
 * const delivered: Array<string> = []
 * const PostActions = Post.layerActions({
 *   Check: ({ to }) => Effect.succeed(to === "blocked" ? DgenServer.halt : undefined),
 *   Deliver: ({ to }) =>
 *     Effect.sync(() => {
 *       delivered.push(to)
 *     })
 * })
 *
 * const PostLive = Post.layer(behaviour).pipe(
 *   Layer.provide([PostActions, Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))])
 * )
 *
 * const program = Effect.gen(function*() {
 *   const post = yield* Post
 *   yield* post.castAll([["Send", { to: "blocked" }], ["Send", { to: "ada" }]])
 *   yield* Effect.repeat(post.queueLength, { until: (waiting) => waiting === 0 })
 * })
 *
 * await Effect.runPromise(Effect.provide(program, PostLive))
 * delivered
 * // => ["ada"]
 * ```
 *
 * @since 0.1.0
 * @category outcomes
 */
export const halt: HaltActions = { [HaltTypeId]: HaltTypeId }

export const isHalt = (value: unknown): value is HaltActions => value === halt

const TerminateTypeId = "~effect-dgen/DgenServer/Terminate"

/**
 * The type of `terminate`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Terminate {
  readonly [TerminateTypeId]: typeof TerminateTypeId
}

/**
 * Pass this value as the state of an outcome to delete the server. The commit deletes the state and the timers, and
 * still delivers the reply. Queued messages are retained. For a hosted server, the next message creates a new
 * incarnation with `init`. The handle of a started server fails with `ServerKilled` from then on.
 *
 * **Example** (Deleting a completed order)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Order extends DgenServer.Service<Order>()("Order", {
 *   state: Schema.Struct({ items: Schema.Array(Schema.String) }),
 *   hosted: true,
 *   messages: {
 *     Add: DgenServer.cast({ payload: { item: Schema.String } }),
 *     Send: DgenServer.call({ success: Schema.Array(Schema.String) })
 *   }
 * }) {}
 *
 * const OrderHost = Order.layerHost(Order.behaviour({
 *   init: Effect.succeed({ items: [] }),
 *   handlers: {
 *     Add: ({ item }, state) => DgenServer.noReply({ ...state, items: [...state.items, item] }),
 *     Send: (_, state) => DgenServer.reply(state.items, DgenServer.terminate)
 *   }
 * }))
 *
 * const program = Effect.gen(function*() {
 *   const order = yield* Order.client({ tuid: ["order", 7] })
 *   yield* order.cast("Add", { item: "ink" })
 *   return [yield* order.call("Send"), yield* order.state, (yield* Tenant.transact(Order.list())).items]
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.provide(OrderHost.pipe(Layer.provideMerge(TestStore)))))
 * // => [["ink"], undefined, []]
 * ```
 *
 * @since 0.1.0
 * @category outcomes
 */
export const terminate: Terminate = { [TerminateTypeId]: TerminateTypeId }

export const isTerminate = (value: unknown): value is Terminate => value === terminate
