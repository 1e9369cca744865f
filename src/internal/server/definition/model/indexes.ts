/** The public types of secondary indexes, and the validation of their definitions. */
import * as Predicate from "effect/Predicate"
import type * as Tuple from "../../../../Tuple.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import * as Options from "../../../base/options/options.ts"
import { throwIfUnknownOption } from "../../../base/options/unknownOptions.ts"
import { parseOrThrow } from "../options/parse.ts"

const TypeId = "~effect-dgen/DgenServer/Index"

/**
 * A secondary index over states of type `State`. Create it with `DgenServer.index`. Calling it returns the keys of a
 * server with that state and tuid.
 *
 * @since 0.1.0
 * @category models
 */
export interface Index<in State, in Tuid = unknown> {
  // The call signature makes TypeScript infer the definition's state before it checks the index function.
  (state: State, context: { readonly tuid: Tuid }): ReadonlyArray<Tuple.Tuple>
  readonly [TypeId]: { readonly unique: boolean; readonly version: number }
}

/** The options of `DgenServer.index`. */
export interface IndexOptions {
  /** Whether a key can belong to only one server. Default: `false`. */
  readonly unique?: boolean | undefined
  /** Raise it whenever the keys of a stored state change, or `unique` does. A positive integer. Default: 1. */
  readonly version?: number | undefined
}

/** One version of an index, as the catalog records it. */
export interface IndexVersion {
  readonly name: string
  readonly version: number
  readonly unique: boolean
  /** Identifies the three other fields in keys and headers. */
  readonly id: string
}

export interface CompiledIndex extends IndexVersion {
  readonly keysOf: (state: unknown, context: { readonly tuid: unknown }) => unknown
}

export const makeIndexVersion = (name: string, version: number, unique: boolean): IndexVersion => ({
  name,
  version,
  unique,
  id: `${name}@${version}${unique ? "u" : ""}`
})

const INDEX_RULES = {
  unique: Options.optional(Options.boolean, false),
  version: Options.optional(Options.integer(1, 2 ** 31 - 1), 1)
}

/** Implements `DgenServer.index`. */
export const makeIndex = <State, Tuid>(
  keysOf: (state: State, context: { readonly tuid: Tuid }) => ReadonlyArray<Tuple.Tuple>,
  options: IndexOptions | undefined
): Index<State, Tuid> => {
  if (!Predicate.isFunction(keysOf)) {
    throw new TypeError(`DgenServer.index: the first argument must be a function, not ${formatArgument(keysOf)}`)
  }
  // Ignoring a misspelt `unique` would drop the constraint.
  throwIfUnknownOption("DgenServer.index", options, Options.namesOf(INDEX_RULES))
  return Object.assign((state: State, context: { readonly tuid: Tuid }) => keysOf(state, context), {
    [TypeId]: parseOrThrow("DgenServer.index", INDEX_RULES, options)
  })
}

/** Every state change runs every index function, and rewrites a header that names every index. */
const MAX_INDEXES = 32

const MAX_NAME_BYTES = 256

/** Compiles the `indexes` option of a definition. Throws a `TypeError` if it is invalid. */
export const compileIndexes = (server: string, hosted: boolean, indexes: unknown = {}): Array<CompiledIndex> => {
  if (!Predicate.isObject(indexes)) {
    throw new TypeError(`${server}: indexes must be an object, not ${formatArgument(indexes)}`)
  }
  const entries = Object.entries(indexes)
  if (entries.length > 0 && !hosted) throw new TypeError(`${server}: indexes require hosted: true`)
  if (entries.length > MAX_INDEXES) {
    throw new TypeError(`${server}: a definition can have ${MAX_INDEXES} indexes at most`)
  }
  return entries.map(([name, index]) => {
    if (name === "" || !name.isWellFormed() || new TextEncoder().encode(name).length > MAX_NAME_BYTES) {
      throw new TypeError(
        `${server}: an index name must have 1 to ${MAX_NAME_BYTES} bytes, not ${formatArgument(name)}`
      )
    }
    if (!Predicate.hasProperty(index, TypeId)) {
      throw new TypeError(`${server}: the index "${name}" must be defined with DgenServer.index`)
    }
    const keysOf = index as Index<unknown>
    return Object.assign(makeIndexVersion(name, keysOf[TypeId].version, keysOf[TypeId].unique), { keysOf })
  })
}
