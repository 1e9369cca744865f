/**
 * A set of declared fields, which can be stored and compared with that of another release. It covers several schemas, each
 * under a name, such as the payloads of a definition's messages under their tags.
 *
 * A list of paths could not describe a union or a recursive schema. So the set is a tree of the JSON values that the schemas
 * allow. It borrows the type and the stored form of that tree from the redaction masks, and no other file needs to know.
 */
import { memoize } from "effect/Function"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { hashString } from "../../base/encoding/hashString.ts"
import type { Step } from "../../base/encoding/unknownFields.ts"
import { getMask } from "../../base/redaction/deriveMask.ts"
import {
  child,
  type Container,
  isAnyLiteral,
  isContainer,
  type Mask,
  match,
  union,
  UNKNOWN
} from "../../base/redaction/mask.ts"
import { decodeMask, encodeMask } from "../../base/redaction/storedMask.ts"

export type StoredSchema = Schema.Codec<unknown, unknown>

/** A payload or a state in its stored JSON form. `name` selects its schema. */
export interface StoredValue {
  readonly name: string
  readonly json: unknown
}

/** The keys that lead from a stored value to one of its fields. The empty path stands for the whole value. */
export type FieldPath = ReadonlyArray<Step>

/** The field names of one struct of the schema `name`: in a set, and at the same place in each of some other sets. */
export interface StructComparison {
  readonly name: string
  readonly own: ReadonlySet<string>
  readonly others: ReadonlyArray<ReadonlySet<string>>
}

/** What one place of a value can hold: scalars, and _containers_, which are objects and arrays with trees inside. */
type Tree = Mask

export class FieldSet {
  readonly #build: () => Tree
  #built: Tree | undefined
  #encoded: unknown
  #checksum: number | undefined

  private constructor(build: () => Tree, encoded?: unknown) {
    this.#build = build
    this.#encoded = encoded
  }

  /** A schema is `undefined` for a message or an action that has no payload. */
  static ofSchemas(schemas: ReadonlyMap<string, StoredSchema | undefined>): FieldSet {
    return new FieldSet(() =>
      byName(Array.from(schemas, ([name, schema]) => [name, schema ? treeOf(schema) : UNKNOWN]))
    )
  }

  /** Returns the fields under the names that they have in the code, which `Schema.encodeKeys` can store under others. */
  static ofDecoded(name: string, schema: StoredSchema): FieldSet {
    return FieldSet.ofManifest([[name, getMask(Schema.toType(schema))]])
  }

  /** Returns the fields that the redaction masks of a manifest show. The fields inside a secret are not among them. */
  static ofManifest(masks: ReadonlyArray<readonly [name: string, mask: Mask]>): FieldSet {
    return new FieldSet(() => withoutSecrets(byName(masks)))
  }

  static union(...sets: ReadonlyArray<FieldSet>): FieldSet {
    return new FieldSet(() => union(...sets.map((set) => set.#tree)))
  }

  static decode(encoded: unknown): FieldSet {
    return new FieldSet(() => decodeMask(encoded), encoded)
  }

  get #tree(): Tree {
    this.#built ??= this.#build()
    return this.#built
  }

  /** The stored form, which is a JSON value of a limited depth. */
  get encoded(): unknown {
    this.#encoded ??= encodeMask(this.#tree)
    return this.#encoded
  }

  /** Identifies the set in every process, whatever the order of its fields. */
  get checksum(): number {
    this.#checksum ??= hashString(JSON.stringify(this.encoded))
    return this.#checksum
  }

  /** Returns whether a field is declared by its name. A record or an unknown value names no field. */
  names(value: StoredValue, path: FieldPath): boolean {
    if (path.length === 0) return child(this.#tree, value.name).length > 0
    return namesIn(this.#follow(value, path.slice(0, -1)).tree).has(path.at(-1)!.key)
  }

  /** Returns whether a sender could set a field, if only as the key of a record or as a part of an unknown value. */
  allows(value: StoredValue, path: FieldPath): boolean {
    return this.#follow(value, path).tree.length > 0
  }

  /** Returns the declared fields beside a field that have no value, and that accept the JSON type of its value. */
  listEmptySiblings(value: StoredValue, path: FieldPath): ReadonlyArray<string> {
    if (path.length === 0) return []
    const { json, tree } = this.#follow(value, path.slice(0, -1))
    const struct = json as Record<string, unknown>
    const isEmpty = (name: string) => !Object.hasOwn(struct, name) || struct[name] === null
    return [...namesIn(tree)].filter((name) => isEmpty(name) && match(child(tree, name), struct[path.at(-1)!.key]))
  }

  /** Compares each struct of this set with the same struct in `sets`. It skips those that none of them has. */
  compareStructs(sets: ReadonlyArray<FieldSet>): ReadonlyArray<StructComparison> {
    // A schema can build a new schema at each level, but its stored form is finite.
    const roots = [decodeMask(this.encoded), ...sets.map((set) => set.#tree)]
    return [...namesIn(roots[0]!)].flatMap((name) =>
      alignContainers(roots.map((root) => child(root, name))).flatMap(([own, ...others]) =>
        own![0]!.isArray ? [] : [{ name, own: namesIn(own!), others: others.map(namesIn) }]
      )
    )
  }

  /** Returns the part of a value at `path`, and those alternatives of the tree at that place which match it. */
  #follow(value: StoredValue, path: FieldPath): { readonly json: unknown; readonly tree: Tree } {
    let { json } = value
    let tree = match(child(this.#tree, value.name), json) ?? UNKNOWN
    for (const { key } of path) {
      json = (json as Record<string, unknown>)[key]
      tree = match(child(tree, key), json) ?? UNKNOWN
    }
    return { json, tree }
  }
}

/** The JSON form of a schema has no secrets and no transformations, so its mask has every stored field. */
const treeOf = memoize((schema: StoredSchema): Tree =>
  getMask(Schema.make(SchemaAST.toEncoded(Schema.toCodecJson(schema).ast)))
)

const byName = (trees: ReadonlyArray<readonly [name: string, tree: Tree]>): Tree => [{
  isArray: false,
  discriminants: [],
  entries: new Map(trees.map(([name, tree]) => [name, () => tree])),
  rest: () => UNKNOWN
}]

const namesIn = (tree: Tree): Set<string> =>
  new Set(tree.filter(isContainer).flatMap(({ entries }) => [...entries.keys()]))

/** In a union of trees, a secret would hide all that the others say about its place. So it becomes a plain string. */
const withoutSecrets = (mask: Mask): Tree =>
  mask.map((alternative) => {
    if (isContainer(alternative)) return containerWithoutSecrets(alternative)
    return alternative === "secret" ? "string" : alternative
  })

const containerWithoutSecrets = memoize((container: Container): Container => ({
  ...container,
  entries: new Map(Array.from(container.entries, ([name, mask]) => [name, () => withoutSecrets(mask())])),
  rest: () => withoutSecrets(container.rest())
}))

/** Returns whether `b` has only other literals for a tag of `a`. One member of a union can have several tags. */
const excludesTag = (a: Container, b: Container): boolean =>
  a.discriminants.some(([field, tag]) => b.entries.get(field)?.().every((its) => isAnyLiteral(its) && its !== tag))

/** Returns whether two containers can be the same member of a union, because no tag tells them apart. */
const canBeSame = (a: Container, b: Container): boolean =>
  a.isArray === b.isArray && !excludesTag(a, b) && !excludesTag(b, a)

/** For each container at any depth of the first tree, returns the containers that each tree has in its place. */
const alignContainers = (roots: ReadonlyArray<Tree>): Array<Array<Array<Container>>> => {
  const ids = new Map<Container, number>()
  const idOf = (container: Container) => getOrCreate(ids, container, () => ids.size)
  // A recursive schema returns to the same containers, so each combination is visited once.
  const aligned = new Map<string, Array<Array<Container>>>()
  const visit = (trees: ReadonlyArray<Tree>): void => {
    for (const own of trees[0]!.filter(isContainer)) {
      const groups = trees.map((tree) => tree.filter(isContainer).filter((other) => canBeSame(own, other)))
      if (groups.slice(1).every((group) => group.length === 0)) continue
      aligned.set(groups.map((group) => group.map(idOf).sort()).join("/"), groups)
    }
  }
  visit(roots)
  // This loop also reaches the entries that `visit` adds during it.
  for (const groups of aligned.values()) {
    for (const name of namesIn(groups[0]!)) visit(groups.map((group) => child(group, name)))
    visit(groups.map((group) => union(...group.map(({ rest }) => rest()))))
  }
  return [...aligned.values()]
}
