/**
 * Declares the library's keys. A table has a name, typed key columns and a codec for its values. A space is a key prefix
 * that several tables share, such as that of one definition:
 *
 * ```
 * const Definition = Table.space(Table.Library, "d", [Key.string("name")], "A definition")
 * const Alarms = Table.make(Definition, "alarm", {
 *   key: [Key.millis("due time"), Key.tuid],
 *   value: Value.empty,
 *   about: "The alarm index."
 * })
 *
 * Alarms.in(tx.prefix, [name]).set(tx, [dueMillis, tuid], null)
 * ```
 *
 * The consistency check and `docs/internals/key-layout.md` are derived from the tables that the modules in
 * `tools/admin/check/catalog.ts` export.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Cursor from "../../base/encoding/cursor.ts"
import type { Page } from "../../base/encoding/page.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import * as Key from "./key.ts"
import { childAfter, readAhead } from "./readAhead.ts"
import { Rows, type Shape } from "./rows.ts"
import type * as Value from "./value.ts"

export { type Bounds, type Damaged, type Intact, isIntact, type RangeOptions, type Row, type Rows } from "./rows.ts"

/** The constant elements that precede the key columns of a space or a table. There may be none. */
type Name = string | ReadonlyArray<string | number>

const toElements = (name: Name): ReadonlyArray<string | number> => typeof name === "string" ? [name] : name

/**
 * One instance of a space, such as one server. It caches the prefixes of the tables that are used with it. It computes
 * them lazily, because a process can hold many instances that each use few tables.
 */
export class Instance<out S extends AnySpace> {
  /** Exists only in the type, so that a table refuses an instance of another space. */
  declare readonly space: S
  readonly prefix: Uint8Array
  /** The cached prefixes, by the position of their table in the space. */
  tablePrefixes: Array<Uint8Array | undefined> | undefined = undefined

  constructor(prefix: Uint8Array) {
    this.prefix = prefix
  }
}

/** An instance that a scan has found, or a row that belongs to no instance if `key` is `undefined`. */
export interface Child<out K> {
  readonly key: K | undefined
  /** The first stored key. */
  readonly rawKey: Uint8Array
}

export interface ChildrenOptions<K extends Tuple.Tuple> {
  readonly limit: number
  /** It must satisfy `Cursor.isCursor`. */
  readonly cursor?: string | undefined
  /** Only the instances whose keys begin with these elements. */
  readonly within?: Key.Prefix<K> | undefined
  /** The stored keys to scan. It takes precedence over `within`. */
  readonly range?: Tuple.KeyRange | undefined
  /** Takes a few round trips instead of one for each instance, at the price of several times as many reads. */
  readonly readsAhead?: true
}

export type AnySpace = Space<any, any, any>

/** All key elements of a space, beginning with those of its ancestors. */
export type PathOf<S> = S extends Space<any, infer P, infer K> ? readonly [...P, ...K] : never

/** `Id` tells spaces apart. `P` has the key elements of the ancestors, and `K` those of the space itself. */
export class Space<Id, P extends Tuple.Tuple, K extends Tuple.Tuple> {
  declare readonly id: Id
  readonly parent: AnySpace | undefined
  readonly name: ReadonlyArray<string | number>
  readonly columns: Key.Columns
  readonly about: string
  /** The number of tables that have been declared in this space. */
  tableCount = 0

  constructor(parent: AnySpace | undefined, name: Name, columns: Key.Columns, about: string) {
    this.parent = parent
    this.name = toElements(name)
    this.columns = columns
    this.about = about
  }

  /** Returns the constant and the variable elements of a prefix. `path` may lack the last elements of this space. */
  elements(path: Tuple.Tuple): Tuple.Tuple {
    const elements: Array<Tuple.Element> = []
    this.#appendElements(elements, path, path.length)
    return elements
  }

  #appendElements(elements: Array<Tuple.Element>, path: Tuple.Tuple, end: number): void {
    const depth = this.parent?.depth ?? 0
    if (this.parent !== undefined) this.parent.#appendElements(elements, path, Math.min(depth, end))
    for (const element of this.name) elements.push(element)
    for (let i = depth; i < end; i++) elements.push(path[i]!)
  }

  /** The number of key columns, including those of the ancestors. */
  get depth(): number {
    return (this.parent?.depth ?? 0) + this.columns.length
  }

  /**
   * Returns the prefix of one instance, or of all instances whose keys begin with some elements. Throws a `TupleError`
   * if an element cannot be packed.
   */
  prefix(tenant: Uint8Array, path: readonly [...P, ...Key.Prefix<K>]): Uint8Array {
    return Tuple.pack(this.elements(path), tenant)
  }

  at(tenant: Uint8Array, path: readonly [...P, ...K]): Instance<this> {
    return new Instance(Tuple.pack(this.elements(path), tenant))
  }

  /** Deletes all rows of the instances whose keys begin with these elements. */
  clear(tx: Attempt, path: readonly [...P, ...Key.Prefix<K>]): void {
    const prefix = this.prefix(tx.prefix, path)
    tx.clearRange(prefix, Ranges.endOf(prefix))
  }

  /** Returns whether such an instance has a row, with a snapshot read. */
  has(tx: Attempt, path: readonly [...P, ...Key.Prefix<K>]): Effect.Effect<boolean> {
    const prefix = this.prefix(tx.prefix, path)
    return Effect.map(
      tx.getRange(prefix, Ranges.endOf(prefix), { limit: 1, snapshot: true }),
      ({ length }) => length > 0
    )
  }

  /** Lists the instances that have rows, with snapshot reads. The last page can be empty. */
  children(tx: Attempt, parent: P, options: ChildrenOptions<K>): Effect.Effect<Page<Child<K>>> {
    const prefix = Tuple.pack(this.elements(parent), tx.prefix)
    const range = options.range ?? Tuple.range(options.within ?? [], prefix)
    const { columns } = this
    return Effect.gen(function*() {
      const items: Array<Child<K>> = []
      let { begin } = Cursor.narrow(range, prefix, options.cursor)
      if (options.readsAhead) {
        const childOf = childAfter(prefix, columns.length)
        yield* readAhead(tx, { range: { begin, end: range.end }, limit: options.limit, childOf })
      }
      while (items.length < options.limit) {
        const [row] = yield* tx.getRange(begin, range.end, { limit: 1, snapshot: true })
        if (row === undefined) return { items, cursor: undefined }
        const found = Key.unpack(columns, row.key, prefix.length)
        items.push({ key: found?.elements as K | undefined, rawKey: row.key })
        begin = found === undefined ? keyAfter(row.key) : Ranges.endOf(row.key.subarray(0, found.offset))
      }
      return { items, cursor: Cursor.encode(begin, prefix) }
    })
  }
}

/** The library's keys in a tenant. The application's keys begin with 0 instead. */
export const Library = new Space<"library", readonly [], readonly []>(undefined, [1], [], "The tenant")

/** Declares a space. `about` is its heading in the key layout. */
export const space = <S extends AnySpace, const N extends Name, const C extends Key.Columns>(
  parent: S,
  name: N,
  columns: C,
  about: string
): Space<readonly [S["id"], N], PathOf<S>, Key.Of<C>> => new Space(parent, name, columns, about)

export interface Declaration<C extends Key.Columns, V> {
  readonly key: C
  readonly value: Value.Codec<V>
  /** What the rows hold, as sentences for the key layout. */
  readonly about: string
  /** Whether transactions look up the same packed key repeatedly, so that it is worth interning. */
  readonly isHot?: true
}

export type AnyTable = Table<AnySpace, any, any>

export class Table<S extends AnySpace, K extends Tuple.Tuple, V> implements Shape<V> {
  readonly space: S
  readonly name: ReadonlyArray<string | number>
  readonly columns: Key.Columns
  readonly value: Value.Codec<V>
  readonly about: string
  readonly isHot: boolean
  readonly #position: number

  constructor(space: S, name: Name, { about, isHot, key, value }: Declaration<Key.Columns, V>) {
    this.space = space
    this.name = toElements(name)
    this.columns = key
    this.value = value
    this.about = about
    this.isHot = isHot === true
    this.#position = space.tableCount
    space.tableCount++
  }

  /** Returns the rows in one instance of the space. Code that runs for each message uses `of` instead. */
  in(tenant: Uint8Array, path: PathOf<S>): Rows<K, V> {
    return new Rows(this, Tuple.pack([...this.space.elements(path), ...this.name], tenant))
  }

  /** Like `in`, but the instance caches the prefix. */
  of(instance: Instance<S>): Rows<K, V> {
    return new Rows(this, this.prefixOf(instance))
  }

  /** Returns the cached prefix. In a table without key columns, it is the key of the only row. */
  prefixOf(instance: Instance<S>): Uint8Array {
    instance.tablePrefixes ??= Array<undefined>(this.space.tableCount)
    const prefixes = instance.tablePrefixes
    prefixes[this.#position] ??= this.packPrefix(instance)
    return prefixes[this.#position]!
  }

  /** Like `prefixOf`, without the cache. */
  packPrefix(instance: Instance<S>): Uint8Array {
    const prefix = Tuple.pack(this.name, instance.prefix)
    return this.isHot && this.columns.length === 0 ? Bytes.intern(prefix) : prefix
  }
}

/** Declares a table. */
export const make = <S extends AnySpace, const C extends Key.Columns, V>(
  space: S,
  name: Name,
  declaration: Declaration<C, V>
): Table<S, Key.Of<C>, V> => new Table(space, name, declaration)
