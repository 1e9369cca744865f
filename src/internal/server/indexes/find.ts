/**
 * Reads an index. One round trip reads the catalog, the first pending row and the page, so the cost does not depend on
 * the number of servers.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { dieOnMistake } from "../../diagnostics/mistakes.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Rules from "../../encoding/options.ts"
import type { Page } from "../../encoding/page.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../encoding/unpackOrEmpty.ts"
import { allReads } from "../../runtime/eager.ts"
import { traced } from "../../telemetry/tracing.ts"
import { CurrentTenant, type Tenant } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { type FindOptions, type IndexEntry, IndexNotReady, type IndexVersion } from "../definition/indexes.ts"
import type { Definition } from "../definition/model.ts"
import { invalidOption, parseOptions } from "../definition/parse.ts"
import { MAX_KEY_BYTES } from "./keys.ts"
import { IndexEntries, IndexSpace, isActive, readCatalog } from "./storage.ts"

const FIND_RULES = {
  limit: Rules.optional(Rules.integer(1, 1_000), 100),
  reverse: Rules.optional(Rules.boolean, false)
}

/** A validated query. Its range is relative to the prefix of the index's entries. */
interface Query extends Tuple.KeyRange {
  readonly server: string
  readonly index: IndexVersion
  readonly limit: number
  readonly reverse: boolean
}

/**
 * Returns the range of the keys that start with a tuple. No key is longer than `MAX_KEY_BYTES`, so a longer bound
 * selects the same keys when it is cut after that length.
 */
const rangeOf = (tuple: Tuple.Tuple): Tuple.KeyRange => {
  const { begin, end } = Ranges.nestedSubtree(tuple, new Uint8Array(0))
  return { begin: begin.subarray(0, MAX_KEY_BYTES + 1), end: end.subarray(0, MAX_KEY_BYTES + 1) }
}

const parseQuery = Effect.fnUntracedEager(function*(
  { indexes, name: server }: Definition,
  name: unknown,
  options: FindOptions = {}
): Effect.fn.Return<Query, InvalidOption> {
  const index = indexes.find((declared) => declared.name === name)
  if (index === undefined) {
    const declared = indexes.map((other) => JSON.stringify(other.name)).join(", ") || "none"
    return yield* invalidOption(server, "index", `${formatValue(name)} is not declared. Declared indexes: ${declared}`)
  }
  const parsed = yield* parseOptions(server, FIND_RULES, options)
  let { begin, end } = rangeOf([])
  for (const option of ["prefix", "from", "to"] as const) {
    const tuple = options[option]
    if (tuple === undefined) continue
    const packed = Tuple.packResult(tuple)
    if (Result.isFailure(packed)) {
      return yield* invalidOption(server, option, `must be a tuple: ${packed.failure.message}`)
    }
    const range = rangeOf(tuple)
    const upper = option === "to" ? range.begin : range.end
    if (option !== "to" && Tuple.compareBytes(range.begin, begin) > 0) begin = range.begin
    if (option !== "from" && Tuple.compareBytes(upper, end) < 0) end = upper
  }
  return { ...parsed, server, index, begin, end }
})

/** A cursor is the position of an entry, and a checksum that binds it to the definition and the index version. */
const encodeCursor = ({ index, server }: Query, position: Uint8Array): string => {
  const checksum = Bytes.hash(Bytes.toLatin1(Tuple.pack([server, index.id, position]))) >>> 0
  return `${Buffer.from(position).toString("base64url")}.${checksum.toString(36)}`
}

/** Narrows a query to the entries after a cursor. */
const resume = (query: Query, cursor: unknown): Effect.Effect<Query, InvalidOption> => {
  if (cursor === undefined) return Effect.succeed(query)
  const position = new Uint8Array(Buffer.from(typeof cursor === "string" ? cursor.split(".")[0]! : "", "base64url"))
  const isInRange = Tuple.compareBytes(query.begin, position) <= 0 && Tuple.compareBytes(position, query.end) < 0
  if (isInRange && encodeCursor(query, position) === cursor) {
    return Effect.succeed(query.reverse ? { ...query, end: position } : { ...query, begin: Bytes.keyAfter(position) })
  }
  const { name, version } = query.index
  const problem = `was not returned by this query of version ${version} of the index "${name}". Start again without it`
  return invalidOption(query.server, "cursor", problem)
}

const PENDING_REASONS = new Map<unknown, IndexNotReady["reason"]>([["backfill", "backfill"], ["problem", "problems"]])

/** Returns the reason why an index is not ready, or `undefined` if it is ready. */
export const readNotReady = (
  tx: Attempt,
  server: string,
  id: string,
  snapshot: boolean
): Effect.Effect<IndexNotReady["reason"] | undefined> => {
  const pending = Tuple.pack(["pending"], IndexSpace.prefix(tx.prefix, [server, id]))
  const reads = allReads([
    readCatalog(tx, server, snapshot),
    tx.getRange(pending, Ranges.endOf(pending), { limit: 1, snapshot })
  ])
  return Effect.mapEager(reads, ([catalog, [row]]) => {
    if (!isActive(catalog, id)) return "unregistered"
    return row && (PENDING_REASONS.get(unpackOrEmpty(row.key, pending)[0]) ?? "unindexed")
  })
}

const readPage = (query: Query): Effect.Effect<Page<IndexEntry>, IndexNotReady, Transaction> =>
  withAttempt((tx) => {
    const { begin, end, index, limit, reverse, server } = query
    const entries = IndexEntries.in(tx.prefix, [server, index.id])
    const range = { begin: Bytes.concat(entries.prefix, begin), end: Bytes.concat(entries.prefix, end) }
    const reads = allReads([
      readNotReady(tx, server, index.id, false),
      // One extra row shows whether there is a next page.
      entries.range(tx, { ...range, limit: limit + 1, reverse })
    ])
    const page = Effect.flatMap(reads, ([reason, rows]): Effect.Effect<Page<IndexEntry>, IndexNotReady> => {
      if (reason !== undefined) {
        return Effect.fail(new IndexNotReady({ server, index: index.name, version: index.version, reason }))
      }
      const items = rows.slice(0, limit).flatMap(({ key }) => key ? [{ tuid: key[1], key: key[0] }] : [])
      const last = rows.length > limit ? rows[limit - 1]!.rawKey.subarray(entries.prefix.length) : undefined
      return Effect.succeed({ items, cursor: last && encodeCursor(query, last) })
    })
    return traced(page, "DgenServer.find", () => ({ attributes: { server, index: index.name } }))
  })

/** Implements `find`. A cursor can come from outside the application, so an invalid one is not a defect. */
export const find = (definition: Definition, name: unknown, options: FindOptions | undefined) =>
  Effect.suspend(() =>
    Effect.flatMap(
      dieOnMistake(parseQuery(definition, name, options)),
      (query) => Effect.flatMap(resume(query, options?.cursor), readPage)
    )
  )

/** Streams the items of all pages, and reads each page in its own transaction. */
export const streamPages = <A, E>(
  first: string | undefined,
  read: (cursor: string | undefined) => Effect.Effect<Page<A>, E, Transaction>
): Stream.Stream<A, E | BackendError, Tenant> =>
  Stream.paginate(first, (cursor) =>
    Effect.map(
      Effect.flatMap(CurrentTenant, (tenant) => transact(tenant, read(cursor))),
      (page) => [page.items, Option.fromUndefinedOr(page.cursor)] as const
    ))

/** Implements `findAll`. */
export const findAll = (definition: Definition, name: unknown, options: FindOptions | undefined) =>
  Stream.unwrap(Effect.suspend(() =>
    Effect.map(
      parseQuery(definition, name, options),
      (query) => streamPages(options?.cursor, (cursor) => Effect.flatMap(resume(query, cursor), readPage))
    )
  ))
