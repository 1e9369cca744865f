/**
 * How a server's state lies in the store. A codec reads and writes one value under a prefix, as part of a transaction,
 * and an update writes only what changed.
 *
 * The schema of a state says how it is split:
 *
 * - *assigns*: a `Struct`, a `Class`, or a `Record` with string keys. A key an entry.
 * - *components*: an array of structs (or classes, or unions of them) with a string `id`. A key an item, and one for its
 *   place in the list, so that moving an item writes its place alone. Also a `HashMap` that `components` annotates.
 * - *term*: all else. The value as a whole, in pieces that fit a value of the store.
 *
 * These nest: a list in a struct has its items in keys of their own. A struct that is one of many, a record's entry or
 * a list's item, is kept whole, unless a record or a list is somewhere in it. A schema with a transformation of the
 * whole, and the inner levels of a recursive schema, are terms. `term`, `assigns` and `components` annotate a schema to
 * choose otherwise.
 *
 * What is guaranteed: how a part is stored is written with it, so a state is read as it was written, also after its
 * schema became another kind; the part takes its new form when it next changes. Checks of a whole struct or list run
 * whenever a part of it changed, and on every read. State that does not fit its schema is refused with its path, and
 * nothing is written.
 *
 * What the schema at hand does not know, a newer version's entry, item field or record entry, stays as it is: entries as
 * they lie, and fields inside of other parts with what is written in their place, as deep as the schema has structs. In a
 * list whose items have no `id`, they go with the item of the same content, or at the same place.
 *
 * What the user owes: a state is never changed in place. Parts that are the same objects as before are taken to be
 * unchanged; so a handler that wants little written changes little, and keeps the other objects.
 *
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import type * as Option from "effect/Option"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { formatThrownMessage } from "./internal/diagnostics/formatError.ts"
import { isInstanceOf, tryOr } from "./internal/diagnostics/formatValue.ts"
import { strictCodecOf } from "./internal/encoding/codec.ts"
import { Refused } from "./internal/encoding/codecError.ts"
import { merge } from "./internal/state/merge.ts"
import { parseRows, plainOf } from "./internal/state/read.ts"
import { ANNOTATION, decode, type Override, planOf } from "./internal/state/storagePlan.ts"
import { type Form, formOf } from "./internal/state/storedShape.ts"
import { writeValue } from "./internal/state/write.ts"
import { clearBelow, Writes } from "./internal/state/writeSet.ts"
import type { Attempt } from "./internal/transaction/attempt.ts"
import type { Transaction } from "./Transaction.ts"
import * as Tuple from "./Tuple.ts"
import { CurrentAttempt } from "./internal/transaction/service.ts"

const TypeId = "~effect-dgen/StateCodec/Stored"

/**
 * The state in the store, or the state to be written, does not fit its schema: `field` is where (names of entries, ids
 * or positions of items, with dots between), `problem` what, `server` whose state it is, where it is a server's.
 *
 * @since 0.1.0
 * @category errors
 */
export class StateError extends Schema.TaggedError<StateError>("effect-dgen/StateError")("StateError", {
  operation: Schema.Literals(["encode", "decode"]),
  field: Schema.String,
  problem: Schema.String,
  server: Schema.optionalKey(Schema.String),
  tuid: Schema.optionalKey(Schema.String)
}) {
  override get message(): string {
    const subject = this.server === undefined ? "the state" : `${[this.server, this.tuid].join(" ").trim()}: the state`
    const location = this.field === "" ? subject : `${subject} at "${this.field}"`
    return this.operation === "decode"
      ? `${location} in the store does not fit its schema: ${this.problem}. Change the schema so that it reads old data`
      : `${location} does not fit its schema: ${this.problem}`
  }
}

/**
 * A value as it is in the store. Besides the value it knows how each part is stored; whoever keeps it can write a new
 * value over it without reading again, as long as the store still has what it had then.
 *
 * @since 0.1.0
 * @category models
 */
export interface Stored<out A> {
  readonly [TypeId]: unknown
  readonly value: A
}

/**
 * Reads and writes one value under a prefix.
 *
 * @since 0.1.0
 * @category models
 */
export interface StateCodec<A> {
  /**
   * What is under a prefix; `undefined` when there is nothing. Fails with `StateError` when it does not fit the schema.
   */
  readonly read: (prefix: Uint8Array) => Effect.Effect<Stored<A> | undefined, StateError, Transaction>
  /**
   * Writes a value under a prefix over what was read or written there last; with `undefined` it replaces whatever is
   * there. Parts of the value that are the same objects as in `previous` are neither looked at nor written. Succeeds
   * with what a `read` gives from then on; fails with `StateError`, and writes nothing, when the value does not fit
   * the schema.
   */
  readonly write: (
    prefix: Uint8Array,
    previous: Stored<A> | undefined,
    value: A
  ) => Effect.Effect<Stored<A>, StateError, Transaction>
  /**
   * `write`, at once, for who has the transaction at hand.
   *
   * @internal
   */
  readonly writeIn: (
    tx: Attempt,
    prefix: Uint8Array,
    previous: Stored<A> | undefined,
    value: A
  ) => Result.Result<Stored<A>, StateError>
  /**
   * What `write` would succeed with, without writing; `undefined` if it would fail.
   *
   * @internal
   */
  readonly preview: (prefix: Uint8Array, previous: Stored<A> | undefined, value: A) => Stored<A> | undefined
  /**
   * Writes a value in place of whatever is under a prefix, comparing with it key by key: for a value that was not read
   * there with this codec. Fails with `StateError`, and writes nothing, when the value does not fit the schema; writes
   * nothing and succeeds with `undefined` when the difference does not fit a transaction.
   */
  readonly replace: (prefix: Uint8Array, value: A) => Effect.Effect<Stored<A> | undefined, StateError, Transaction>
  /**
   * What two changes of `base` come to together: `mine`, and the one that made `fresh` of it. Changes of different
   * entries go together; where both changed one entry, or the order of one list, there is none. Fails with `StateError`
   * when `mine` does not fit the schema.
   */
  readonly merge: (base: A, ours: A, theirs: A) => Effect.Effect<Option.Option<A>, StateError>
}

/** What a replaced state may write: it leaves room in a transaction for what else it does. */
const MAX_REPLACE_BYTES = 8_000_000

const codecCache = new WeakMap<object, StateCodec<any>>()

/**
 * The codec of a schema. Throws an `Error` when an annotation asks for what its schema cannot be.
 *
 * @since 0.1.0
 * @category constructors
 */
export const make = <A, I>(schema: Schema.Codec<A, I, never, never>): StateCodec<A> => {
  let codec: StateCodec<A> | undefined = codecCache.get(schema)
  if (codec === undefined) codecCache.set(schema, codec = compile(schema))
  return codec
}

const compile = <A, I>(schema: Schema.Codec<A, I, never, never>): StateCodec<A> => {
  const plan = planOf(schema)
  const schemaCodec = strictCodecOf(schema)
  const writeIn: StateCodec<A>["writeIn"] = (tx, prefix, previous, value) => {
    try {
      const writes = new Writes(tx.prefix)
      if (previous === undefined) clearBelow(writes, prefix)
      const previousShape = previous?.[TypeId] as Form | undefined
      const shape = writeValue(writes, plan, prefix, previousShape, value, [])
      writes.apply(tx)
      return Result.succeed(shape === previousShape ? previous! : toStored<A>(shape))
    } catch (cause) {
      return Result.fail(toStateError("encode", cause))
    }
  }
  return {
    read: (prefix) =>
      Effect.flatMap(CurrentAttempt, (tx) => {
        const { begin, end } = Tuple.range([], prefix)
        return Effect.flatMap(tx.getRange(begin, end), (rows) => {
          if (rows.length === 0) return Effect.undefined
          return tryCodec("decode", () => {
            const stored = parseRows(rows, prefix)
            return toStored<A>(formOf(plan, stored, decode(schemaCodec, plainOf(stored, []), []), []))
          })
        })
      }),
    write: (prefix, previous, value) =>
      Effect.flatMap(CurrentAttempt, (tx) => Effect.fromResult(writeIn(tx, prefix, previous, value))),
    writeIn,
    preview: (prefix, previous, value) => {
      const previousShape = previous?.[TypeId] as Form | undefined
      return tryOr(() => toStored<A>(writeValue(new Writes(prefix), plan, prefix, previousShape, value, [])), undefined)
    },
    replace: (prefix, value) =>
      Effect.flatMap(CurrentAttempt, (tx) => {
        const { begin, end } = Tuple.range([], prefix)
        return Effect.flatMap(tx.getRange(begin, end), (rows) =>
          tryCodec("encode", () => {
            const writes = new Writes(tx.prefix)
            const shape = writeValue(writes, plan, prefix, undefined, value, [])
            return writes.replace(tx, rows, MAX_REPLACE_BYTES) ? toStored<A>(shape) : undefined
          }))
      }),
    merge: (base, ours, theirs) => tryCodec("encode", () => merge(schema, plan, base, ours, theirs, []) as Option.Option<A>)
  }
}

const toStored = <A>(shape: Form): Stored<A> => ({ value: shape.value as A, [TypeId]: shape })

const tryCodec = <A>(operation: "encode" | "decode", evaluate: () => A): Effect.Effect<A, StateError> =>
  Effect.fromResult(Result.try({ try: evaluate, catch: (cause) => toStateError(operation, cause) }))

const toStateError = (operation: "encode" | "decode", cause: unknown): StateError => {
  if (isInstanceOf(cause, Refused)) return new StateError({ operation, field: cause.field, problem: cause.problem })
  // what is read then is ours; what is written is a program's, and can throw when it is looked at
  if (operation === "decode") throw cause
  return new StateError({ operation, field: "", problem: `it threw when it was read: ${formatThrownMessage(cause)}` })
}

const annotateStorage = (kind: Override) => <S extends Schema.Top>(schema: S): S["Rebuild"] =>
  schema.annotate({ [ANNOTATION]: kind })

/**
 * Keeps values of a schema whole, whatever it is: for parts that are small, or change as a whole anyway.
 *
 * **Example** (A point in one key)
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
 * Gives each entry of a struct, a class or a record a key of its own, also where it is one of many and would be kept
 * whole: for entries that are large. `make` throws when the schema has a transformation of the whole, or is something
 * else.
 *
 * **Example** (Documents whose text is not written again with their title)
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
 * Says that a list must be kept as components, so that `make` throws when it cannot be: because its items have no
 * string `id` that is stored as it is, or the list has a transformation.
 *
 * A `Schema.HashMap` with string keys, which is a term otherwise, gets a key for each entry by it; an entry is kept whole.
 * That is the collection for very many: a change costs the same however large the map is, while an array or a record is
 * copied and gone through. Code without the annotation reads such a map, and writes it whole.
 *
 * **Example** (A list that must stay cheap to change)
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
 * **Example** (A map that may grow)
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
