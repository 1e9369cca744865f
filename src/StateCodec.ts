/**
 * Maps a server's state to keys in the store. A codec reads and writes one value under a key prefix as part of a
 * transaction, and an update writes only the parts that changed.
 *
 * The schema of the state determines how it is split into keys:
 *
 * - *assigns*: a `Struct`, a `Class`, or a `Record` with string keys. Each entry has its own key.
 * - *components*: an array of structs (or classes, or unions of them) with a string `id`. Each item has one key for its
 *   value and one for its position, so moving an item writes only its position. A `HashMap` that is annotated with
 *   `components` is also stored this way.
 * - *term*: anything else. The value is stored as a whole, in chunks if it is large.
 *
 * These kinds nest: the items of a list inside a struct have their own keys. A struct that is a record entry or a list
 * item is stored as a term, unless it contains a record or a list. A schema with a top-level transformation is stored
 * as a term, and so are the inner levels of a recursive schema. The annotations `term`, `assigns` and `components`
 * override these defaults.
 *
 * A hosted server packs the keys of a small state into one row, unless its schema has one of these annotations. A codec
 * from `make` writes separate keys, except that it may pack the keys of a very large write.
 *
 * The storage kind of each part is stored with the part. A state therefore remains readable after its schema changes to
 * another kind, and each part is converted the next time it changes. The checks of a struct or list run on every read
 * and whenever one of its parts changes. A state that does not match its schema is rejected with the path of the
 * mismatch, and nothing is written.
 *
 * Data that the current schema does not declare is preserved, such as entries, item fields and record entries written
 * by a newer version of the application. Unknown entries are left untouched. When a part is rewritten, its unknown
 * fields are copied to the new value. This includes the unknown fields of nested structs. In a list whose items have no
 * `id`, unknown fields stay with the item that has the same content or, failing that, the same index.
 *
 * Never mutate a state in place. The codec compares parts by reference and treats an identical object as unchanged. To
 * keep writes small, a handler should replace only the parts that change and reuse the other objects.
 *
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type * as Option from "effect/Option"
import * as Schema from "effect/Schema"
import type { KeyValue } from "./Backend.ts"
import { formatThrownMessage } from "./internal/base/diagnostics/formatError.ts"
import { isInstanceOf, tryOr } from "./internal/base/diagnostics/formatValue.ts"
import { getStrictCodec } from "./internal/base/encoding/codec.ts"
import { CodecError, Unstorable } from "./internal/base/encoding/codecError.ts"
import { waitToContinue } from "./internal/base/scheduling/scheduler.ts"
import * as HeapSize from "./internal/server/state/heapSize.ts"
import { merge } from "./internal/server/state/merge.ts"
import { NO_PREFIX, type PackedState, unpackState } from "./internal/server/state/packedState.ts"
import { type Pack, type StateRows, unpack } from "./internal/server/state/packs.ts"
import { completeTree, insertRows, type NodeRef, parseRows, toJson } from "./internal/server/state/read.ts"
import {
  ANNOTATION,
  decode,
  makeStoragePlan,
  type Override,
  type StoragePlan
} from "./internal/server/state/storagePlan.ts"
import { type StoredShape, toStoredShape } from "./internal/server/state/storedShape.ts"
import { writeValue } from "./internal/server/state/write.ts"
import { clearSubtree, StateWriteSet } from "./internal/server/state/writeSet.ts"

// A _pack_ is one value that holds many rows of a state. It has two uses below. A _packed state_ is a small state as a
// single pack in its server's header row. `packs` are rows in which a state is stored if it is too large to be rewritten
// row by row in one transaction. A later write _evicts_ the rows that it changes from those packs.
import type { Attempt } from "./internal/store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "./internal/store/transaction/service.ts"
import type { Transaction } from "./Transaction.ts"
import * as Tuple from "./Tuple.ts"

const TypeId = "~effect-dgen/StateCodec/Stored"

/**
 * A state cannot be read (`operation: "decode"`) or written (`operation: "encode"`). The `reason` is one of:
 *
 * - `SchemaMismatch`: the state does not match its schema. `field` is the dot-separated path of the mismatch, made of
 *   entry names and item ids or indexes.
 * - `NewerVersion`: a newer version of the application wrote the state. This process must be upgraded.
 * - `MigrationFailed`: the stored state could not be converted to the latest version.
 * - `Damaged`: the stored rows are corrupt or incomplete.
 * - `Rejected`: the state is valid, but violates a limit or a unique index, or has two items with the same id.
 *
 * `problem` gives the details. `server` and `tuid` are set if the state belongs to a server.
 *
 * @since 0.1.0
 * @category errors
 */
export class StateError extends Schema.TaggedError<StateError>("effect-dgen/StateError")("StateError", {
  operation: Schema.Literals(["encode", "decode"]),
  reason: Schema.Literals(["SchemaMismatch", "NewerVersion", "MigrationFailed", "Damaged", "Rejected"]).pipe(
    Schema.withConstructorDefault(Effect.succeed("SchemaMismatch" as const))
  ),
  field: Schema.String,
  problem: Schema.String,
  server: Schema.optionalKey(Schema.String),
  tuid: Schema.optionalKey(Schema.String)
}) {
  override get message(): string {
    const subject = this.server === undefined ? "the state" : `${[this.server, this.tuid].join(" ").trim()}: the state`
    const location = this.field === "" ? subject : `${subject} at "${this.field}"`
    switch (this.reason) {
      case "NewerVersion":
        return `${location} was written by a newer version of the application: ${this.problem}. Upgrade this process. ` +
          "In a rolling deploy, upgrade the processes that read states before those that run the servers"
      case "MigrationFailed":
        return `${location} cannot be migrated: ${this.problem}. The stored state is unchanged. Deploy a corrected migration`
      case "Damaged":
        return `${location} in the store is damaged: ${this.problem}. Run \`effect-dgen tenants check\``
      case "Rejected":
        return `${location} cannot be stored: ${this.problem}`
      case "SchemaMismatch":
        return this.operation === "decode"
          ? `${location} in the store does not match its schema: ${this.problem}. Change the schema so that it accepts the stored data`
          : `${location} does not match its schema: ${this.problem}`
    }
  }
}

/**
 * A value together with the stored layout of its parts. Pass it to `write` to update the value without reading it
 * again. It is valid only as long as the stored value has not changed.
 *
 * @since 0.1.0
 * @category models
 */
export interface Stored<out A> {
  readonly [TypeId]: unknown
  readonly value: A
  /** The stored size in bytes: the keys without the prefix, and the values. */
  readonly size: number
  /** @internal */
  readonly packs: ReadonlyArray<Pack>
}

/** A value that is encoded but not stored yet, and its rows. */
type Draft<A> = Stored<A> & StateRows

/**
 * A written value. If it has a `packedState`, it has no rows, and the caller must store that.
 *
 * @internal
 */
export interface Written<A> {
  readonly stored: Stored<A>
  readonly packedState: PackedState | undefined
}

/** Returns the error for a value that is too large. `fits` is whether the transaction has room for its writes. */
type SizeCheck = (size: number, fits: boolean) => StateError | undefined

/**
 * Reads and writes one value under a key prefix.
 *
 * @since 0.1.0
 * @category models
 */
export interface StateCodec<A> {
  /**
   * Returns the value stored under `prefix`, or `undefined` if there is none. Fails with `StateError` if the stored
   * value does not match the schema.
   */
  readonly read: (prefix: Uint8Array) => Effect.Effect<Stored<A> | undefined, StateError, Transaction>
  /**
   * Writes `value` under `prefix` and returns what a subsequent `read` would return.
   *
   * `previous` is the result of the last `read` or `write` at this prefix. Parts of `value` that are the same objects
   * as in `previous` are skipped. If `previous` is `undefined`, everything under the prefix is replaced.
   *
   * Fails with `StateError`, and writes nothing, if the value does not match the schema.
   */
  readonly write: (
    prefix: Uint8Array,
    previous: Stored<A> | undefined,
    value: A
  ) => Effect.Effect<Stored<A>, StateError, Transaction>
  /**
   * Like `read`, for callers that have read the rows under `prefix`.
   *
   * @internal
   */
  readonly fromRows: (
    prefix: Uint8Array,
    rows: ReadonlyArray<KeyValue>
  ) => Effect.Effect<Stored<A> | undefined, StateError>
  /**
   * Like `fromRows`, but lets the event loop run between its steps. The result records no parts, so it is for readers.
   *
   * @internal
   */
  readonly fromRowsInSlices: StateCodec<A>["fromRows"]
  /**
   * Like `fromRows`, for a packed state.
   *
   * @internal
   */
  readonly fromPacked: (packedState: PackedState) => Effect.Effect<Stored<A> | undefined, StateError>
  /**
   * Like `writeIn`, for a value whose rows are in `packedState` and not under `prefix`. It writes nothing, unless the new
   * value is larger than `maxSize`, and then all of its rows.
   *
   * @internal
   */
  readonly writePacked: (
    tx: Attempt,
    prefix: Uint8Array,
    previous: Stored<A> | undefined,
    value: A,
    options: {
      readonly packedState: PackedState
      readonly maxSize: number
      readonly checkSize?: (size: number) => StateError | undefined
    }
  ) => Effect.Effect<Written<A>, StateError>
  /**
   * Encodes a value for a later `replaceIn`. Returns `undefined` if `write` would fail.
   *
   * @internal
   */
  readonly draft: (tx: Attempt, prefix: Uint8Array, value: A) => Draft<A> | undefined
  /**
   * Like `write`, for callers that already have the transaction attempt. It may write as soon as it is called, before
   * the returned effect runs.
   *
   * @internal
   */
  readonly writeIn: (
    tx: Attempt,
    prefix: Uint8Array,
    previous: Stored<A> | undefined,
    value: A,
    checkSize?: (size: number) => StateError | undefined
  ) => Effect.Effect<Stored<A>, StateError>
  /**
   * Like `replace`, for callers that already have the transaction attempt. If `value` derives from `draft`, only its
   * changes are encoded, and it is written in packs without reading the stored rows.
   *
   * @internal
   */
  readonly replaceIn: (
    tx: Attempt,
    prefix: Uint8Array,
    value: A,
    checkSize?: SizeCheck,
    draft?: Draft<A>
  ) => Effect.Effect<Stored<A> | undefined, StateError>
  /**
   * Returns the result that `write` would have, without writing. Returns `undefined` if `write` would fail.
   *
   * @internal
   */
  readonly preview: (prefix: Uint8Array, previous: Stored<A> | undefined, value: A) => Stored<A> | undefined
  /**
   * Replaces whatever is stored under `prefix` with `value`, and writes only the keys that differ. Use it if the stored
   * value was not read with this codec.
   *
   * Returns `undefined`, and writes nothing, if the value is too large to write in this transaction. Fails with
   * `StateError`, and writes nothing, if the value does not match the schema.
   */
  readonly replace: (prefix: Uint8Array, value: A) => Effect.Effect<Stored<A> | undefined, StateError, Transaction>
  /**
   * Performs a three-way merge of `ours` and `theirs`, which both derive from `base`. Changes to different entries are
   * combined. Returns `None` if both sides changed the same entry or the order of the same list. Fails with
   * `StateError` if `ours` does not match the schema.
   */
  readonly merge: (base: A, ours: A, theirs: A) => Effect.Effect<Option.Option<A>, StateError>
}

/**
 * Returns the codec for a schema. Throws an `Error` if the schema cannot be stored in the way that an annotation
 * requests.
 *
 * @since 0.1.0
 * @category constructors
 */
export const make = <A, I>(schema: Schema.Codec<A, I, never, never>): StateCodec<A> => getCodec(schema)

const getCodec = memoize((schema: Schema.Codec<any, any, never, never>): StateCodec<any> => compile(schema))

const compile = <A, I>(schema: Schema.Codec<A, I, never, never>): StateCodec<A> => {
  const plan = makeStoragePlan(schema)
  const schemaCodec = getStrictCodec(schema)
  const writeIn = makeWriteIn<A>(plan)
  const replaceIn = makeReplaceIn<A>(plan)
  const fromRows: StateCodec<A>["fromRows"] = (prefix, storedRows) =>
    storedRows.length === 0 ? Effect.undefined : tryCodec("decode", () => {
      const { packs, rows } = unpack(storedRows, prefix)
      const stored = parseRows(rows, prefix)
      const value = decode(schemaCodec, toJson(stored, []), [])
      return toStored<A>(toStoredShape(plan, stored, value, []), packs)
    })
  return {
    read: (prefix) =>
      Effect.flatMap(CurrentAttempt, (tx) => Effect.flatMap(readRows(tx, prefix), (rows) => fromRows(prefix, rows))),
    fromRows,
    fromPacked: (packedState) =>
      Effect.flatMapEager(tryCodec("decode", () => unpackState(packedState)), (rows) => fromRows(NO_PREFIX, rows)),
    writePacked: makeWritePacked<A>(plan),
    fromRowsInSlices: (prefix, rows) => fromRowsInSlices<A>(schemaCodec, prefix, rows),
    draft: (tx, prefix, value) =>
      tryOr(() => {
        const writes = new StateWriteSet(tx.prefix, prefix)
        const shape = writeValue(writes, plan, prefix, undefined, value, [])
        return { ...toStored<A>(shape, writes.packs), rows: writes.appliedTo([]) }
      }, undefined),
    write: (prefix, previous, value) => Effect.flatMap(CurrentAttempt, (tx) => writeIn(tx, prefix, previous, value)),
    writeIn,
    preview: (prefix, previous, value) =>
      tryOr(() => {
        const writes = new StateWriteSet(prefix, prefix)
        return toStored<A>(writeValue(writes, plan, prefix, shapeOf(previous), value, []), writes.packs)
      }, undefined),
    replace: (prefix, value) => Effect.flatMap(CurrentAttempt, (tx) => replaceIn(tx, prefix, value)),
    replaceIn,
    merge: (base, ours, theirs) =>
      tryCodec("encode", () => merge(schema, plan, base, ours, theirs, []) as Option.Option<A>)
  }
}

const makeWriteIn = <A>(plan: StoragePlan): StateCodec<A>["writeIn"] => (tx, prefix, previous, value, checkSize) => {
  const writes = new StateWriteSet(tx.prefix, prefix)
  let shape: StoredShape
  try {
    if (previous === undefined) clearSubtree(writes, prefix)
    shape = writeValue(writes, plan, prefix, shapeOf(previous), value, [])
  } catch (cause) {
    return Effect.fail(toStateError("encode", cause))
  }
  const error = checkSize?.(shape.size)
  if (error !== undefined) return Effect.fail(error)
  if (shape === shapeOf(previous)) return Effect.succeed(previous!)
  if (previous !== undefined) writes.evictFrom(previous.packs)
  if (writes.isSmall(tx)) return Effect.succeed(applyWrites<A>(tx, writes, shape))
  const applyCheapest = (rows: ReadonlyArray<KeyValue>) => {
    const newRows = writes.appliedTo(unpack(rows, prefix).rows)
    return applyWrites<A>(tx, cheapest(writes, writes.toPacked(newRows)), shape)
  }
  const read = previous === undefined ? Effect.succeed([]) : readRows(tx, prefix)
  return Effect.flatMap(read, (rows) => tryCodec("decode", () => applyCheapest(rows)))
}

const makeWritePacked =
  <A>(plan: StoragePlan): StateCodec<A>["writePacked"] =>
  (tx, prefix, previous, value, { checkSize, maxSize, packedState }) => {
    const changes = new StateWriteSet(tx.prefix, prefix)
    const store = (shape: StoredShape): Written<A> => {
      if (shape.size <= maxSize) {
        return { stored: toStored(shape, changes.packs), packedState: changes.appliedToPacked(packedState) }
      }
      const split = previous === undefined ? changes : changes.toSplit(packedState)
      const writes = split.isSmall(tx) ? split : cheapest(split, split.toPacked(split.appliedTo([])))
      return { stored: applyWrites(tx, writes, shape), packedState: undefined }
    }
    const encoded = tryCodec("encode", () => writeValue(changes, plan, prefix, shapeOf(previous), value, []))
    return Effect.flatMapEager(encoded, (shape) => {
      const error = checkSize?.(shape.size)
      return error === undefined ? tryCodec("decode", () => store(shape)) : Effect.fail(error)
    })
  }

const makeReplaceIn = <A>(plan: StoragePlan): StateCodec<A>["replaceIn"] =>
  Effect.fnUntraced(function*(tx, prefix, value, checkSize, draft) {
    const changes = new StateWriteSet(tx.prefix, prefix)
    const shape = yield* tryCodec("encode", () => writeValue(changes, plan, prefix, shapeOf(draft), value, []))
    const rows = changes.appliedTo(draft?.rows ?? [])
    let writes = draft === undefined ? undefined : changes.toPacked(rows)
    if (writes === undefined || !writes.fits(tx)) {
      // Stored packs are among the rows that the difference clears.
      const difference = changes.toDifference(yield* readRows(tx, prefix), rows)
      writes = difference.isSmall(tx) ? difference : cheapest(difference, changes.toPacked(rows))
    }
    const error = checkSize?.(shape.size, writes.fits(tx))
    if (error !== undefined) return yield* error
    return writes.fits(tx) ? applyWrites<A>(tx, writes, shape) : undefined
  })

/** Chooses between writing row by row and rewriting the whole value in packs. */
const cheapest = (writes: StateWriteSet, packed: StateWriteSet): StateWriteSet =>
  packed.cost < writes.cost ? packed : writes

const applyWrites = <A>(tx: Attempt, writes: StateWriteSet, shape: StoredShape): Stored<A> => {
  writes.apply(tx)
  return toStored(shape, writes.packs)
}

const readRows = (tx: Attempt, prefix: Uint8Array): Effect.Effect<ReadonlyArray<KeyValue>> => {
  const { begin, end } = Tuple.range([], prefix)
  return tx.getRange(begin, end)
}

const shapeOf = (stored: Stored<unknown> | undefined) => stored?.[TypeId] as StoredShape | undefined

/**
 * Returns the estimated bytes of memory. Packs hold a second copy of the rows.
 *
 * @internal
 */
export const heapBytes = (stored: Stored<unknown>): number =>
  HeapSize.heapBytes(shapeOf(stored)!) + (stored.packs.length > 0 ? 2 * stored.size : 0)

const toStored = <A>(shape: StoredShape, packs: ReadonlyArray<Pack>): Stored<A> => ({
  value: shape.value as A,
  size: shape.size,
  packs,
  [TypeId]: shape
})

const tryCodec = <A>(operation: "encode" | "decode", evaluate: () => A): Effect.Effect<A, StateError> => {
  try {
    return Effect.succeed(evaluate())
  } catch (cause) {
    return Effect.fail(toStateError(operation, cause))
  }
}

/** Number of rows that are parsed between two checks of the time slice. */
const ROWS_PER_STEP = 2_000

/** Decoding a large state is background work, so that the calls of the process do not wait for it. */
const pause = Effect.clockWith((clock) => waitToContinue(clock, "background") ?? Effect.void)

const decodeStep = <A>(evaluate: () => A) => Effect.flatMap(pause, () => tryCodec("decode", evaluate))

const fromRowsInSlices = Effect.fnUntraced(function*<A>(
  codec: Parameters<typeof decode>[0],
  prefix: Uint8Array,
  storedRows: ReadonlyArray<KeyValue>
) {
  if (storedRows.length === 0) return undefined
  const { packs, rows } = yield* decodeStep(() => unpack(storedRows, prefix))
  const root: NodeRef = { stored: undefined }
  for (let i = 0; i < rows.length; i += ROWS_PER_STEP) {
    const terms = yield* decodeStep(() => insertRows(root, rows.slice(i, i + ROWS_PER_STEP), prefix))
    // `toJson` caches a term's value. A term that is incomplete or damaged is left to the last call, which knows its path.
    for (const term of new Set(terms)) {
      if (term) tryOr(() => toJson(term, []), undefined)
    }
  }
  const stored = completeTree(root)
  const json = yield* decodeStep(() => toJson(stored, []))
  const value = yield* decodeStep(() => decode(codec, json, []))
  return toStored<A>({ kind: "other", size: stored.size, value, unknownData: json }, packs)
})

const toStateError = (operation: "encode" | "decode", cause: unknown): StateError => {
  if (isInstanceOf(cause, CodecError)) {
    const reason = cause instanceof Unstorable && operation === "encode" ? "Rejected" : "SchemaMismatch"
    return new StateError({ operation, reason, field: cause.field, problem: cause.problem })
  }
  // Decoding touches only the library's own data, so an exception other than `CodecError` is a bug. Encoding reads the
  // application's objects, whose getters can throw.
  if (operation === "decode") throw cause
  return new StateError({
    operation,
    field: "",
    problem: `reading the value threw an exception: ${formatThrownMessage(cause)}`
  })
}

const annotateStorage = (kind: Override) => <S extends Schema.Top>(schema: S): S["Rebuild"] =>
  schema.annotate({ [ANNOTATION]: kind })

/**
 * Annotates a schema so that its values are stored as a whole. Use it for parts that are small or always change
 * together.
 *
 * **Example** (Storing a point under one key)
 *
 * ```ts import.meta.vitest
 * import { Schema } from "effect"
 * import { StateCodec } from "effect-dgen"
 *
 * const State = Schema.Struct({
 *   position: StateCodec.term(Schema.Struct({ x: Schema.Finite, y: Schema.Finite })),
 *   log: Schema.Array(Schema.Struct({ id: Schema.String, line: Schema.String }))
 * })
 *
 * State.make({ position: { x: 1, y: 2 }, log: [] }).position
 * // => { x: 1, y: 2 }
 * ```
 *
 * @since 0.1.0
 * @category annotations
 */
export const term: <S extends Schema.Top>(schema: S) => S["Rebuild"] = annotateStorage("term")

/**
 * Annotates a struct, class or record schema so that each entry has its own key, even in a list item or record entry,
 * which would otherwise be stored as a term. Use it for large entries. `make` throws if the schema is of another kind
 * or has a top-level transformation.
 *
 * **Example** (Changing a document's title without rewriting its text)
 *
 * ```ts import.meta.vitest
 * import { Schema } from "effect"
 * import { StateCodec } from "effect-dgen"
 *
 * const Document = Schema.Struct({ id: Schema.String, title: Schema.String, text: Schema.String })
 * const State = Schema.Struct({ documents: Schema.Array(StateCodec.assigns(Document)) })
 *
 * State.make({ documents: [] })
 * // => { documents: [] }
 * ```
 *
 * @since 0.1.0
 * @category annotations
 */
export const assigns: <S extends Schema.Top>(schema: S) => S["Rebuild"] = annotateStorage("assigns")

/**
 * Annotates a list or map schema so that it is stored as components. `make` throws if that is impossible: the items
 * have no string `id` that is encoded unchanged, or the list has a transformation.
 *
 * A `Schema.HashMap` with string keys is stored as a term by default. With this annotation, each entry is stored as a
 * term under its own key. Use such a map for very large collections: the cost of a change does not depend on the size
 * of the map, whereas an array or a record is copied and scanned. Code without the annotation can still read the map,
 * and writes it back as a term.
 *
 * **Example** (Ensuring that a list is stored item by item)
 *
 * ```ts import.meta.vitest
 * import { Schema } from "effect"
 * import { StateCodec } from "effect-dgen"
 *
 * const Todo = Schema.Struct({ id: Schema.String, title: Schema.String })
 * const State = Schema.Struct({ todos: StateCodec.components(Schema.Array(Todo)) })
 *
 * State.make({ todos: [{ id: "1", title: "write" }] }).todos.length
 * // => 1
 * ```
 *
 * **Example** (A large map)
 *
 * ```ts import.meta.vitest
 * import { HashMap, Schema } from "effect"
 * import { StateCodec } from "effect-dgen"
 *
 * const State = Schema.Struct({ stock: StateCodec.components(Schema.HashMap(Schema.String, Schema.Int)) })
 *
 * const { stock } = State.make({ stock: HashMap.make(["nails", 100]) })
 * HashMap.size(HashMap.set(stock, "screws", 20))
 * // => 2
 * ```
 *
 * @since 0.1.0
 * @category annotations
 */
export const components: <S extends Schema.Top>(schema: S) => S["Rebuild"] = annotateStorage("components")
