/**
 * Implements `find`: validates a query of a secondary index, and reads one page of its entries. If the index covers
 * every server, that takes one round trip, whatever their number. Keys with numbers can need a further one (`order.ts`).
 *
 * While a new index is being filled, or during a rolling deployment, some servers are _unindexed_: their entries are
 * missing or out of date. `reader.ts` computes the keys of those servers from their states, and they replace the stored
 * entries in the page. If there are too many, the query fails with `IndexNotReady` instead of omitting them.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import { formatValue } from "../../../base/diagnostics/formatValue.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { hashString } from "../../../base/encoding/hashString.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import * as Rules from "../../../base/options/options.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { traced } from "../../../base/telemetry/tracing.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import type { InvalidOption } from "../../definition/errors/errors.ts"
import type { CompiledIndex } from "../../definition/model/indexes.ts"
import type { Definition } from "../../definition/model/model.ts"
import { invalidOption, parseOptions, rejectUnknownOptions } from "../../definition/options/parse.ts"
import type { FindOptions } from "../../definition/types/queries.ts"
import { MAX_KEY_BYTES } from "./keys.ts"
import * as Order from "./order.ts"
import { IndexReader } from "./reader.ts"
import { IndexEntries, type PackedKey } from "./storage.ts"

/** The options that `find` shares with `list`. */
export const PAGE_RULES = {
  limit: Rules.optional(Rules.integer(1, 1_000), 100),
  states: Rules.optional(Rules.boolean, false)
}

const FIND_RULES = { ...PAGE_RULES, reverse: Rules.optional(Rules.boolean, false) }

const FIND_OPTIONS = ["prefix", "from", "to", "cursor", ...Rules.namesOf(FIND_RULES)]

/** A validated query. */
interface Query {
  readonly selection: Order.Selection
  readonly definition: Definition
  readonly index: CompiledIndex
  /** The index key that equals the `prefix`, if there is one. */
  readonly exactKey: PackedKey | undefined
  readonly limit: number
  readonly reverse: boolean
  readonly states: boolean
}

/** Returns the range of the keys that start with a tuple. */
const rangeOf = (tuple: Tuple.Tuple): Tuple.KeyRange => Ranges.nestedSubtree(tuple, new Uint8Array(0))

/** No key is longer than `MAX_KEY_BYTES`, so a longer bound selects the same keys without its further bytes. */
const shorten = (bound: Uint8Array): Uint8Array => bound.subarray(0, MAX_KEY_BYTES + 1)

export const parseQuery = Effect.fnUntracedEager(function*(
  definition: Definition,
  name: unknown,
  options: FindOptions<boolean> = {}
): Effect.fn.Return<Query, InvalidOption> {
  const { indexes, name: server } = definition
  const index = indexes.find((declared) => declared.name === name)
  if (index === undefined) {
    const declared = indexes.map((other) => JSON.stringify(other.name)).join(", ") || "none"
    return yield* invalidOption(server, "index", `${formatValue(name)} is not declared. Declared indexes: ${declared}`)
  }
  yield* rejectUnknownOptions(server, options, FIND_OPTIONS)
  const parsed = yield* parseOptions(server, FIND_RULES, options)
  let selection: Order.Selection = [rangeOf([])]
  for (const option of ["prefix", "from", "to"] as const) {
    const tuple = options[option]
    if (tuple === undefined) continue
    const packed = Tuple.packResult(tuple)
    if (Result.isFailure(packed)) {
      return yield* invalidOption(server, option, `must be a tuple: ${packed.failure.message}`)
    }
    const { begin, end } = rangeOf(tuple)
    selection = option === "prefix"
      ? [{ begin: shorten(begin), end: shorten(end) }]
      : Order.keep(selection, option === "from" ? "after" : "before", Order.cutAt(begin).map(shorten))
  }
  const exactKey = options.prefix?.length ? Bytes.toLatin1(Tuple.pack([options.prefix])) : undefined
  return { ...parsed, definition, index, exactKey, selection }
})

/** A cursor is the position of an entry, and a checksum that binds it to the definition and the index version. */
const encodeCursor = ({ definition, index }: Query, position: Uint8Array): string => {
  const checksum = hashString(Bytes.toLatin1(Tuple.pack([definition.name, index.id, position]))) >>> 0
  return `${Buffer.from(position).toString("base64url")}.${checksum.toString(36)}`
}

/** Narrows a query to the entries after a cursor. */
const afterCursor = (query: Query, cursor: unknown): Effect.Effect<Query, InvalidOption> => {
  if (cursor === undefined) return Effect.succeed(query)
  const position = new Uint8Array(Buffer.from(typeof cursor === "string" ? cursor.split(".")[0]! : "", "base64url"))
  if (Order.includes(query.selection, position) && encodeCursor(query, position) === cursor) {
    return Effect.succeed({
      ...query,
      selection: Order.splitBehind(query.selection, position, query.reverse).remaining
    })
  }
  const { name, version } = query.index
  const problem = `was not returned by this query of version ${version} of the index "${name}". Start again without it`
  return invalidOption(query.definition.name, "cursor", problem)
}

interface Entry {
  /** The index key and the tuid, or `undefined` if the row is damaged. */
  readonly key: readonly [Tuple.Tuple, Tuple.Tuple] | undefined
  readonly position: Uint8Array
}

/**
 * Reads the first `limit` stored entries of a query. The reads also return entries that follow those, whose changes do
 * not affect the page. So they are snapshot reads, and only the ranges up to the last entry cause conflicts.
 */
const readStored = (
  tx: Attempt,
  { definition, index, reverse, selection }: Query,
  limit: number
): Effect.Effect<ReadonlyArray<Entry>> => {
  const entries = IndexEntries.in(tx.prefix, [definition.name, index.id])
  const toStored = ({ begin, end }: Tuple.KeyRange): Tuple.KeyRange => (
    { begin: Bytes.concat(entries.prefix, begin), end: Bytes.concat(entries.prefix, end) }
  )
  const readRange = (range: Tuple.KeyRange): Effect.Effect<ReadonlyArray<Entry>> =>
    Effect.mapEager(
      entries.range(tx, { ...toStored(range), limit, reverse, snapshot: true }),
      (rows) => rows.map(({ key, rawKey }) => ({ key, position: rawKey.subarray(entries.prefix.length) }))
    )
  return Effect.map(Order.readInOrder(selection, { limit, reverse }, readRange), (rows) => {
    const covered = rows.length < limit
      ? selection
      : Order.splitBehind(selection, rows.at(-1)!.position, reverse).passed
    for (const range of covered) tx.addReadConflict(toStored(range))
    return rows
  })
}

/** Reads one page. */
const readEntries = Effect.fnUntraced(function*(tx: Attempt, query: Query) {
  const { definition, exactKey, index, limit, reverse, selection } = query
  const reader = new IndexReader(tx, definition, index)
  const isInRange = (position: Uint8Array) => Order.includes(selection, position)
  // One extra row shows whether there is a next page.
  let count = limit + 1
  const read = Effect.suspend(() => readStored(tx, query, count))
  // A lookup in a unique index can succeed even if there are too many unindexed servers to read, once the server with
  // that exact key is found (`isComplete` is then false). The key's entries sort first, so the page ends after them.
  const isUniqueLookup = index.unique && exactKey !== undefined && !reverse
  const uniqueKeys = isUniqueLookup && isInRange(Bytes.fromLatin1(exactKey)) ? [exactKey] : []
  let [unindexed, stored] = yield* allReads([Effect.result(reader.readUnindexed(uniqueKeys)), read])
  const { isComplete, servers } = yield* Effect.fromResult(unindexed)
  const unindexedTuids = new Set(servers.map(({ tuid }) => Bytes.toLatin1(Tuple.pack(tuid))))
  const currentRows = () =>
    stored.filter(({ key }) =>
      unindexedTuids.size === 0 || !key || !unindexedTuids.has(Bytes.toLatin1(Tuple.pack(key[1])))
    )
  // The stored entries of unindexed servers are dropped, so more rows may be needed to fill the page.
  while (stored.length === count && currentRows().length <= limit) {
    count *= 2
    stored = yield* read
  }
  let rows = currentRows()
  for (const { keys, tuid, unknown: whyKeysAreUnknown } of servers) {
    const positions = [...keys].map((packed) => Tuple.pack([tuid], Bytes.fromLatin1(packed))).filter(isInRange)
    if (whyKeysAreUnknown === undefined) {
      rows.push(
        ...positions.map((position) => ({ key: Tuple.unpack(position) as [Tuple.Tuple, Tuple.Tuple], position }))
      )
    } else if (whyKeysAreUnknown === "newer") {
      // The state has a newer schema version, so `keys` are only its last known keys. A query without a prefix fails,
      // and so does one that selects a last known key.
      if (exactKey === undefined || positions.length > 0) return yield* reader.notReady("problems")
    } else if (exactKey !== undefined && keys.has(exactKey)) {
      // The state is unreadable, or the index function fails on it. Only a lookup of one of its last known keys fails.
      return yield* reader.notReady("problems")
    }
  }
  if (servers.length > 0) rows = Order.sort(rows, reverse)
  if (!isComplete) rows = rows.filter(({ position }) => Ranges.inSubtree(position, Bytes.fromLatin1(exactKey!)))
  const page = rows.slice(0, limit)
  const last = rows.length > limit || !isComplete ? page.at(-1)?.position : undefined
  const items = page.flatMap(({ key }) => key ? [{ tuid: key[1], key: key[0] }] : [])
  return { items, cursor: last && encodeCursor(query, last) }
})

/** Reads the page after a cursor. A cursor can come from outside the application, so an invalid one is not a defect. */
export const readIndexPage = Effect.fnUntraced(function*(query: Query, cursor: unknown) {
  const read = readEntries(yield* CurrentAttempt, yield* afterCursor(query, cursor))
  const attributes = { server: query.definition.name, index: query.index.name }
  return yield* traced(read, () => ({ name: `find ${attributes.server}.${attributes.index}`, attributes }))
})
