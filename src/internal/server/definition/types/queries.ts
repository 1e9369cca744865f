/** The public types of the methods that list and find servers, and read their states. */
import type * as Effect from "effect/Effect"
import type * as Stream from "effect/Stream"
import type { BackendError } from "../../../../BackendError.ts"
import type { StateError } from "../../../../StateCodec.ts"
import type { Tenant } from "../../../../Tenant.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { Page } from "../../../base/encoding/page.ts"
import type { InvalidOption } from "../errors/errors.ts"
import type { IndexNotReady } from "../errors/indexErrors.ts"
import type { TuidPrefix } from "../options/options.ts"

interface PageOptions<States extends boolean> {
  /** The page size, from 1 to 1,000. Default: 100. */
  readonly limit?: number | undefined
  /** The `cursor` of the previous page. */
  readonly cursor?: string | undefined
  /**
   * If `true`, each item also has its server's `state`, read as by `statesTx`. Default: `false`.
   *
   * - A page then ends before its states exceed 1 MB, unless it has only one item. Only a missing `cursor` shows that a
   *   page is the last.
   * - An item whose state cannot be read, for example because a newer version has written it, has a `StateError` in
   *   `error` instead.
   */
  readonly states?: States | undefined
}

/**
 * The options of `list` and `listAll`.
 *
 * @since 0.1.0
 * @category models
 */
export interface ListOptions<Tuid = Tuple.Tuple, States extends boolean = false> extends PageOptions<States> {
  /** Selects the tuids that equal this tuple or start with its elements. */
  readonly prefix?: TuidPrefix<Tuid> | undefined
}

/**
 * One entry of an index: a key, and the tuid of a server whose state has that key.
 *
 * @since 0.1.0
 * @category models
 */
export interface IndexEntry<Tuid = Tuple.Tuple> {
  readonly tuid: Tuid
  readonly key: Tuple.Tuple
}

/**
 * The options of `find` and `findAll`. `prefix`, `from` and `to` are compared with whole keys, and all of them apply.
 *
 * @since 0.1.0
 * @category models
 */
export interface FindOptions<States extends boolean = false> extends PageOptions<States> {
  /** Selects the keys that equal this tuple or start with its elements. */
  readonly prefix?: Tuple.Tuple | undefined
  /** Selects the keys from this tuple on (inclusive). */
  readonly from?: Tuple.Tuple | undefined
  /** Selects the keys before this tuple (exclusive). */
  readonly to?: Tuple.Tuple | undefined
  /** Whether the entries are in descending order. Default: `false`. */
  readonly reverse?: boolean | undefined
}

/**
 * An item of `list`: a tuid or, with `states: true`, the tuid with its state or with the error of reading it.
 *
 * @since 0.1.0
 * @category models
 */
export type Listed<Tuid, State, States> = States extends true ?
    | { readonly tuid: Tuid; readonly state: State; readonly error?: undefined }
    | { readonly tuid: Tuid; readonly state: undefined; readonly error: StateError }
  : Tuid

/**
 * An item of `find`: an `IndexEntry` and, with `states: true`, its server's state or the error of reading it.
 *
 * @since 0.1.0
 * @category models
 */
export type Found<Tuid, State, States> = States extends true ? Listed<Tuid, State, true> & { readonly key: Tuple.Tuple }
  : IndexEntry<Tuid>

/** The methods of a service class that read its list of servers, its indexes and its states. */
export interface QueryOperations<State, Tuid> {
  /**
   * Reads a server's state in the current transaction, or `undefined` if it has none. `statesTx` has the details.
   */
  readonly stateTx: (tuid: Tuid) => Effect.Effect<State | undefined, StateError, Transaction>
  /**
   * Reads the states of several servers in the current transaction, in shared round trips. The result has the order of
   * `tuids`, with `undefined` for a server that has no state. It needs no behaviour or host, and writes nothing: a state of
   * an earlier version is migrated in memory.
   *
   * The states include the earlier `callTx` calls of the transaction, and no message that is still queued. A transaction
   * that writes runs again if one of the states has changed. Fails with `StateError` if a state cannot be read. An invalid
   * tuid is a defect, as is the tuid of a server whose handler is running in the transaction.
   *
   * **Example** (Reading two balances from one snapshot)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Account extends DgenServer.Service<Account>()("Account", {
   *   hosted: true,
   *   tuid: Schema.Tuple([Schema.String]),
   *   state: Schema.Int,
   *   messages: { Add: DgenServer.call({ payload: Schema.Int, transactional: true }) }
   * }) {}
   *
   * const account = Account.behaviour({
   *   init: Effect.succeed(0),
   *   handlers: { Add: (amount, balance) => DgenServer.reply(undefined, balance + amount) }
   * })
   *
   * const program = Effect.gen(function*() {
   *   yield* Tenant.transact(account.callTx("Add", 30, { tuid: ["ada"] }))
   *   return yield* Tenant.transact(Account.statesTx([["ada"], ["bob"]]))
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(Effect.provide(program, TestStore))
   * // => [30, undefined]
   * ```
   */
  readonly statesTx: (
    tuids: ReadonlyArray<Tuid>
  ) => Effect.Effect<ReadonlyArray<State | undefined>, StateError, Transaction>
  /**
   * Returns one page of the tuids of this definition's servers that have a state, in tuple order.
   * With `states: true`, each item is `{ tuid, state }`. A tuid that the `tuid` schema rejects is left out, with a warning.
   *
   * The list of tuids causes no conflict, so a transaction that writes can commit although a server was created or deleted
   * meanwhile. `find` does cause conflicts, so use an index to enforce a rule across servers.
   *
   * **Example** (Listing servers page by page)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Cart extends DgenServer.Service<Cart>()("Cart", {
   *   hosted: true,
   *   state: Schema.Int,
   *   messages: { Add: DgenServer.call() }
   * }) {}
   *
   * const CartHost = Cart.layerHost(Cart.behaviour({
   *   init: Effect.succeed(0),
   *   handlers: { Add: (_, count) => DgenServer.reply(undefined, count + 1) }
   * }))
   *
   * const program = Effect.gen(function*() {
   *   for (const tuid of [["cart", 1], ["cart", 2], ["cart", 3], ["trial", 1]]) {
   *     yield* (yield* Cart.client({ tuid })).call("Add")
   *   }
   *   const first = yield* Tenant.transact(Cart.list({ prefix: ["cart"], limit: 2 }))
   *   const second = yield* Tenant.transact(Cart.list({ prefix: ["cart"], limit: 2, cursor: first.cursor }))
   *   return [first.items, second.items, second.cursor]
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.provide(CartHost.pipe(Layer.provideMerge(TestStore)))))
   * // => [[["cart", 1], ["cart", 2]], [["cart", 3]], undefined]
   * ```
   */
  readonly list: <States extends boolean = false>(
    options?: ListOptions<Tuid, States>
  ) => Effect.Effect<Page<Listed<Tuid, State, States>>, never, Transaction>
  /** Streams all items that `list` selects. Each page is read in its own transaction. */
  readonly listAll: <States extends boolean = false>(
    options?: ListOptions<Tuid, States>
  ) => Stream.Stream<Listed<Tuid, State, States>, InvalidOption | BackendError, Tenant>
}

export interface IndexOperations<State, IndexName extends string, Tuid> {
  /**
   * Returns one page of an index's entries, ordered by key and then by tuid. The page includes the earlier changes of
   * the current transaction, and the transaction conflicts with any change to that page. Like `list`, it leaves out a tuid
   * that the `tuid` schema rejects.
   *
   * The first 32 numbers of a key are compared by value, and `NaN` follows `Infinity`. A `Tuple.Double`, a `Tuple.Float`
   * or a bigint above `Number.MAX_SAFE_INTEGER` can be another key than the `number` of the same value, as it is for
   * `unique`. `prefix` then selects only the type that you pass.
   *
   * While the index does not cover every server, the query computes the keys of the others. It fails with
   * `IndexNotReady` if that is impossible, and with `InvalidOption` for a cursor that this query did not return. An unknown
   * index or any other invalid option is a defect. `DgenServer.index` has an example.
   */
  readonly find: <States extends boolean = false>(
    index: IndexName,
    options?: FindOptions<States>
  ) => Effect.Effect<Page<Found<Tuid, State, States>>, IndexNotReady | InvalidOption, Transaction>
  /**
   * Streams all entries that `find` selects. Each page is read in its own transaction, so a server whose key changes in
   * the meantime can be missed or appear twice.
   */
  readonly findAll: <States extends boolean = false>(
    index: IndexName,
    options?: FindOptions<States>
  ) => Stream.Stream<
    Found<Tuid, State, States>,
    IndexNotReady | InvalidOption | BackendError,
    Tenant
  >
}
