/**
 * Annotations that choose how a server's state is split into keys. An update writes only the keys that have changed.
 *
 * The schema of the state determines how it is split into keys:
 *
 * - *assigns*: a `Struct`, a `Class`, or a `Record` with string keys. Each entry has its own key.
 * - *components*: an array of structs (or classes, or unions of them) with a string `id`. Each item has one key for its
 *   value and one for its position, so moving an item writes only its position. A `HashMap` that is annotated with
 *   `components` is also stored this way.
 * - *term*: anything else. The value is stored as a whole, in chunks if it is large.
 *
 * These kinds nest: the items of a list inside a struct have their own keys. The annotations `term`, `assigns` and
 * `components` override the defaults. Without one, the following are also stored as a term:
 *
 * - a struct that is a record entry or a list item, unless it contains a record or a list
 * - a schema with a top-level transformation
 * - the inner levels of a recursive schema
 *
 * A hosted server packs the keys of a small state into one row, unless its schema has one of these annotations.
 *
 * The storage kind of each part is stored with the part. A state therefore remains readable after its schema changes to
 * another kind, and each part is converted the next time it changes. The checks of a struct or list run on every read
 * and whenever one of its parts changes. A state that does not match its schema is rejected with the path of the
 * mismatch, and nothing is written.
 *
 * Data that the current schema does not declare is preserved, so that old code keeps what a newer version has written:
 *
 * - Unknown entries of a struct or a record are left untouched.
 * - When a part is rewritten, its unknown fields are copied to the new value, including those of nested structs.
 * - In a list whose items have no `id`, unknown fields stay with the item that has the same content or, failing that,
 *   the same index.
 *
 * A server compares parts by reference and treats an identical object as unchanged, so it freezes the state. To
 * keep writes small, a handler should replace only the parts that change and reuse the other objects.
 *
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import { atField } from "./internal/base/diagnostics/location.ts"
import { ANNOTATION, type Override } from "./internal/server/state/storagePlan.ts"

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
    const location = `${subject}${atField(this.field)}`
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
 * which would otherwise be stored as a term. Use it for large entries. The schema must be of one of these kinds, and must not
 * have a top-level transformation.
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
 * Annotates a list or map schema so that it is stored as components. The items of a list need a string `id` that is
 * encoded unchanged, and the list must not have a transformation.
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
