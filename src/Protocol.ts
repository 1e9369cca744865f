/**
 * The public interface of a server: its name and the schemas of its messages. This module imports only `effect` and no
 * Node APIs, so browser and backend code can share one protocol file. `DgenServer.Service` adds the state and the
 * actions in a file that only the backend imports.
 *
 * A shared protocol file must import `effect-dgen/Protocol` (and `effect-dgen/DgenProxy`, for clients) by subpath.
 * Importing `effect-dgen` itself also loads the storage backends.
 *
 * @since 0.1.0
 */
import type * as Schema from "effect/Schema"
import { throwIfUnknownOption } from "./internal/base/options/unknownOptions.ts"
import * as Compile from "./internal/server/definition/declarations/compile.ts"
import type * as ProtocolTypes from "./internal/server/definition/declarations/protocol.ts"
import type * as Tuple from "./Tuple.ts"

export type {
  Call,
  Cast,
  Info,
  Messages,
  PayloadInput,
  PayloadSchema,
  Protocol,
  PureSchema,
  TransactionalCall
} from "./internal/server/definition/declarations/protocol.ts"

/**
 * Defines a call: a message whose caller waits for a reply.
 *
 * - `payload`: a schema or an object of schemas. Default: no payload.
 * - `success`: the schema of the reply. Default: `Schema.Void`.
 * - `error`: the schema of the errors that the handler can fail with. Default: `Schema.Never`.
 * - `locks`: whether the handler may return `DgenServer.lock`. Default: `false`.
 * - `transactional`: whether a behaviour's `callTx` can run the call inside another transaction. Its handler can then only
 *   reply, with durable actions at most, and `locks` must be `false`. Default: `false`.
 *
 * Throws a `TypeError` if an option is invalid.
 *
 * **Example** (Calls with and without schemas)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Overdrawn extends Schema.TaggedError<Overdrawn>()("Overdrawn", { balance: Schema.Int }) {}
 *
 * const Amount = Schema.Int.check(Schema.isGreaterThan(0))
 *
 * class Account extends DgenServer.Service<Account>()("Account", {
 *   state: Schema.Int,
 *   messages: {
 *     Draw: DgenServer.call({ payload: { amount: Amount }, success: Schema.Int, error: Overdrawn }),
 *     Empty: DgenServer.call()
 *   }
 * }) {}
 *
 * const AccountLive = Account.layer(Account.behaviour({
 *   init: Effect.succeed(100),
 *   handlers: {
 *     Draw: Effect.fnUntraced(function*({ amount }, balance) {
 *       if (amount > balance) return yield* new Overdrawn({ balance })
 *       return DgenServer.reply(balance - amount, balance - amount)
 *     }),
 *     Empty: () => DgenServer.reply(undefined, 0)
 *   }
 * }))
 *
 * const program = Effect.gen(function*() {
 *   const account = yield* Account
 *   const left = yield* account.call("Draw", { amount: 30 })
 *   yield* account.call("Empty")
 *   const error = yield* Effect.flip(account.call("Draw", { amount: 1 }))
 *   return [left, error._tag]
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.provide(AccountLive.pipe(Layer.provide(TestStore)))))
 * // => [70, "Overdrawn"]
 * ```
 *
 * @since 0.1.0
 * @category definitions
 */
export const call = <
  const P extends ProtocolTypes.PayloadInput = undefined,
  S extends ProtocolTypes.PureSchema = Schema.Void,
  E extends ProtocolTypes.PureSchema = Schema.Never,
  const L extends boolean = false,
  const T extends boolean = false
>(options: {
  readonly payload?: P
  readonly success?: S
  readonly error?: E
  readonly locks?: L
  readonly transactional?: [L, T] extends [true, true] ? "a transactional call cannot lock: remove locks: true" : T
} = {}): [T] extends [true] ? ProtocolTypes.TransactionalCall<ProtocolTypes.PayloadSchema<P>, S, E>
  : ProtocolTypes.Call<ProtocolTypes.PayloadSchema<P>, S, E, L> => Compile.compileMessage("call", options) as any

/**
 * Defines a cast: a queued message without a reply. `payload` is a schema or an object of schemas. With `locks: true`
 * the handler may return `DgenServer.lock`. Throws a `TypeError` if an option is invalid.
 *
 * @since 0.1.0
 * @category definitions
 */
export const cast = <const P extends ProtocolTypes.PayloadInput = undefined, const L extends boolean = false>(
  options: { readonly payload?: P; readonly locks?: L } = {}
): ProtocolTypes.Cast<ProtocolTypes.PayloadSchema<P>, L> => Compile.compileMessage("cast", options) as any

/**
 * Defines an info message. It bypasses the queue, is handled immediately and has no reply. It is not stored, so it is
 * lost if its handler crashes. The options are the same as for `cast`.
 *
 * @since 0.1.0
 * @category definitions
 */
export const info = <const P extends ProtocolTypes.PayloadInput = undefined, const L extends boolean = false>(
  options: { readonly payload?: P; readonly locks?: L } = {}
): ProtocolTypes.Info<ProtocolTypes.PayloadSchema<P>, L> => Compile.compileMessage("info", options) as any

/**
 * Creates a protocol from a server name, its messages and, optionally, the schema of its tuids. `DgenServer.Service`
 * accepts the protocol in place of a name, `messages` and `tuid`.
 *
 * Throws a `TypeError` if the name is not a string of 1 to 256 bytes or a message is invalid.
 *
 * **Example** (A protocol shared by browser and backend)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 * import * as Protocol from "effect-dgen/Protocol"
 *
 * // Shared with the browser.
 * const CartProtocol = Protocol.make("Cart", {
 *   messages: {
 *     Add: Protocol.cast({ payload: { sku: Schema.String } }),
 *     Items: Protocol.call({ success: Schema.Array(Schema.String) })
 *   }
 * })
 *
 * // Backend only.
 * class Cart extends DgenServer.Service<Cart>()(CartProtocol, {
 *   hosted: true,
 *   state: Schema.Array(Schema.String)
 * }) {}
 *
 * const CartHost = Cart.layerHost(Cart.behaviour({
 *   init: Effect.succeed([]),
 *   handlers: {
 *     Add: ({ sku }, items) => DgenServer.noReply([...items, sku]),
 *     Items: (_, items) => DgenServer.reply(items, items)
 *   }
 * }))
 *
 * const program = Effect.gen(function*() {
 *   const cart = yield* Cart.client({ tuid: ["cart", 7] })
 *   yield* cart.cast("Add", { sku: "ink" })
 *   return yield* cart.call("Items")
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.provide(CartHost.pipe(Layer.provideMerge(TestStore)))))
 * // => ["ink"]
 * ```
 *
 * @since 0.1.0
 * @category definitions
 */
export const make = <const Name extends string, const M extends ProtocolTypes.Messages, Tuid = Tuple.Tuple>(
  name: Name,
  options: { readonly messages: M; readonly tuid?: ProtocolTypes.TuidSchema<Tuid> }
): ProtocolTypes.Protocol<Name, M, Tuid> => {
  throwIfUnknownOption("Protocol.make", options, ["messages", "tuid"])
  return Compile.compileProtocol(name, options) as any
}
