/**
 * A directory layer for stores that have no native one. A _directory_ maps a tenant's path, such as `["shop", "eu"]`,
 * to a short key prefix, so that keys do not repeat the path and one range clear removes them all. A prefix is never
 * reused. The path table and the directory contents use different first bytes.
 *
 * ```
 * 0xFE "path" <name> ...   the prefix of a path
 * 0xFE "used" <prefix>     present while a directory has the prefix
 * 0xFE "removals"          the number of removals so far
 * <prefix> ...             the contents of a directory; the prefix is a packed 48-bit integer
 * ```
 *
 * 1. Opening is idempotent, so a commit with an unknown result is retried. The retry of a removal that was already
 *    applied finds nothing, so `remove` returns true if any attempt found the directory.
 * 2. A prefix is a hash of the path and the number of removals. A counter would not do, because a store that has lost
 *    commits would assign its values again, to other paths. With the hash, a directory whose creation was lost gets its
 *    prefix back, from whichever process opens it first, and one that was removed does not.
 */
import * as Effect from "effect/Effect"
import { createHash } from "node:crypto"
import type { CommitRequest, Directory, DriverTransaction, KeyRange, Mutation } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { retryIdempotent } from "./retries.ts"

const ROOT = Uint8Array.of(0xfe)
export const REMOVALS_KEY = Tuple.pack(["removals"], ROOT)

export const pathKey = (path: ReadonlyArray<string>): Uint8Array => Tuple.pack(["path", ...path], ROOT)

export const USED_PREFIXES = Tuple.pack(["used"], ROOT)

export const usedKey = (prefix: Uint8Array): Uint8Array => Bytes.concat(USED_PREFIXES, prefix)

export const PREFIX_BYTES = 7

/** The tuple type code with which every prefix begins: a positive integer of six bytes. */
export const PREFIX_TYPE_CODE = 0x1a

/**
 * A prefix that no tenant can get, because it is one byte shorter than theirs. The prefix itself is the key of the
 * store's own format version, which only a migration writes (`formatMarker.ts`).
 */
export const RESERVED_PREFIX = Tuple.pack([2 ** 36])

/** Returns a key that names the directory of a commit whose transaction has read nothing. */
export const firstKeyOf = ({ mutations: [mutation], watches: [watch] }: CommitRequest): Uint8Array | undefined => {
  if (mutation === undefined) return watch?.key
  return mutation.op === "clearRange" ? mutation.begin : mutation.key
}

const SMALLEST_SIX_BYTE_INTEGER = 2 ** 40

/**
 * Converts at least six unpredictable bytes to a prefix of `PREFIX_BYTES`. A smaller integer would pack into fewer bytes,
 * and is shifted. If all such integers got one prefix, a tenant would often get that of a removed one, whose layers could
 * then read and write its keys.
 */
export const toPrefix = (bytes: Uint8Array): Uint8Array => {
  const integer = Buffer.from(bytes).readUIntBE(0, 6)
  return Tuple.pack([integer < SMALLEST_SIX_BYTE_INTEGER ? integer + SMALLEST_SIX_BYTE_INTEGER : integer])
}

interface PreparedCommit<A> {
  readonly value: A
  readonly mutations: ReadonlyArray<Mutation>
  readonly reads: ReadonlyArray<KeyRange>
}

/** Returns the ranges that mutations write. A versionstamped key has none here, because only the driver knows the final key. */
export const writeConflictsOf = (mutations: ReadonlyArray<Mutation>): ReadonlyArray<KeyRange> =>
  mutations.filter(({ op }) => op !== "versionstampedKey").map((mutation) =>
    mutation.op === "clearRange" ? { begin: mutation.begin, end: mutation.end } : singleKeyRange(mutation.key)
  )

/** The outcome of a transaction that only reads. */
export const withoutWrites = <A>(value: A): PreparedCommit<A> => ({ value, mutations: [], reads: [] })

/** Runs `prepare` and commits the mutations that it returns in one driver transaction, with retries. */
export const runDriverTransaction = <A>(
  begin: Effect.Effect<DriverTransaction, BackendError>,
  prepare: (driver: DriverTransaction) => Effect.Effect<PreparedCommit<A>, BackendError>
): Effect.Effect<A, BackendError> => {
  const run = Effect.fnUntraced(function*(driver: DriverTransaction) {
    const { mutations, reads, value } = yield* prepare(driver)
    yield* driver.commit(
      { mutations, readConflicts: reads, writeConflicts: writeConflictsOf(mutations), watches: [] },
      () => {}
    )
    return value
  })
  return retryIdempotent(Effect.acquireUseRelease(begin, run, (driver) => Effect.sync(() => driver.close())))
}

/** Number of paths in one read of a listing. A read for each child would let the transaction of a long list expire. */
const PATHS_PER_READ = 256

/** Lists the direct children of a path. Uses at most one read per child, regardless of the number of deeper descendants. */
const listChildren = Effect.fnUntraced(function*(
  driver: DriverTransaction,
  path: ReadonlyArray<string>
): Effect.fn.Return<ReadonlyArray<string>, BackendError> {
  const key = pathKey(path)
  const { begin, end } = Tuple.range([], key)
  const names = new Set<string>()
  let cursor = begin
  while (true) {
    const rows = yield* driver.getRange(cursor, end, { limit: PATHS_PER_READ, reverse: false })
    const page = rows.map((row) => Tuple.unpack(row.key, key.length)[0]).filter((name) => typeof name === "string")
    if (page.length === 0) return [...names]
    for (const name of page) names.add(name)
    cursor = Ranges.endOf(pathKey([...path, page.at(-1)!]))
  }
})

/**
 * Finds the prefix of a path, or derives a new one from the path and the number of removals. `expected` is the prefix
 * that a running tenant layer had before a restore. If the new prefix differs from it, nothing is created.
 */
const prepareOpen = Effect.fnUntraced(function*(
  driver: DriverTransaction,
  path: ReadonlyArray<string>,
  expected: Uint8Array | undefined
): Effect.fn.Return<PreparedCommit<Uint8Array>, BackendError> {
  const key = pathKey(path)
  const existing = yield* driver.get(key)
  if (existing !== undefined) return withoutWrites(existing)
  const removals = Counters.decode(yield* driver.get(REMOVALS_KEY))
  for (let collisions = 0;; collisions++) {
    const prefix = toPrefix(createHash("sha256").update(Tuple.pack([key, removals, collisions])).digest())
    if ((yield* driver.get(usedKey(prefix))) !== undefined) continue
    if (expected !== undefined && !Tuple.equalsBytes(prefix, expected)) return withoutWrites(prefix)
    return {
      value: prefix,
      mutations: [{ op: "set", key, value: prefix }, { op: "set", key: usedKey(prefix), value: new Uint8Array(0) }],
      reads: [key, usedKey(prefix), REMOVALS_KEY].map((read) => singleKeyRange(read))
    }
  }
})

/** Finds the prefixes of a path and its descendants, and deletes their directories. */
const prepareRemove = Effect.fnUntraced(function*(
  driver: DriverTransaction,
  path: ReadonlyArray<string>
): Effect.fn.Return<PreparedCommit<ReadonlyArray<Uint8Array>>, BackendError> {
  const key = pathKey(path)
  const descendants = Tuple.range([], key)
  const pathPrefix = yield* driver.get(key)
  const rows = yield* driver.getRange(descendants.begin, descendants.end, { limit: Infinity, reverse: false })
  const prefixes = rows.map((row) => row.value)
  if (pathPrefix !== undefined) prefixes.unshift(pathPrefix)
  const mutations: Array<Mutation> = prefixes.flatMap((prefix) => [
    // oxlint-disable-next-line no-restricted-properties -- A tenant's prefix is raw bytes, not a packed name.
    { op: "clearRange", begin: prefix, end: Ranges.endOfRawPrefix(prefix) },
    { op: "clear", key: usedKey(prefix) }
  ])
  if (prefixes.length > 0) {
    mutations.push({ op: "clear", key }, { op: "clearRange", begin: descendants.begin, end: descendants.end })
    mutations.push({ op: "add", key: REMOVALS_KEY, operand: Counters.PLUS_ONE })
  }
  return { value: prefixes, mutations, reads: [singleKeyRange(key), descendants] }
})

/** Creates the `Directory` service for a store. `onRemoved` receives the prefixes of each removal. */
export const make = (
  begin: Effect.Effect<DriverTransaction, BackendError>,
  onRemoved: (prefixes: ReadonlyArray<Uint8Array>) => Effect.Effect<void> = () => Effect.void
): Directory => ({
  open: (path, expected) => runDriverTransaction(begin, (driver) => prepareOpen(driver, path, expected)),
  find: (path) => runDriverTransaction(begin, (driver) => Effect.map(driver.get(pathKey(path)), withoutWrites)),
  exists: (path) =>
    runDriverTransaction(
      begin,
      (driver) => Effect.map(driver.get(pathKey(path)), (row) => withoutWrites(row !== undefined))
    ),
  list: (path) => runDriverTransaction(begin, (driver) => Effect.map(listChildren(driver, path), withoutWrites)),
  remove: Effect.fnUntraced(function*(path) {
    let removed: ReadonlyArray<Uint8Array> = []
    yield* runDriverTransaction(begin, (driver) =>
      Effect.map(prepareRemove(driver, path), (commit) => {
        if (commit.value.length > 0) removed = commit.value
        return commit
      }))
    if (removed.length > 0) yield* onRemoved(removed)
    return removed.length > 0
  })
})
