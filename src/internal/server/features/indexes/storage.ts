/**
 * The stored form of secondary indexes (decision 48). An index computes keys, such as an email, from each server's
 * state, and stores an entry for each key and server. An id identifies one version of an index.
 *
 * Code with and without an index can run at the same time, so the store also records which servers an index does not
 * cover. These are its pending rows: the position of its backfill (the scan that indexes the existing servers), a mark
 * for each server that a host must visit, and a row for each server that was skipped because its keys cannot be
 * computed. The catalog lists a definition's indexes.
 *
 * 1. For each registered index, a server that has a state is indexed, is marked or skipped, or has not been reached by
 *    the backfill. So an index without pending rows covers every server.
 * 2. A server is indexed if its header, the row with its state's version, names the index. Its entries are then exactly
 *    the keys of its state. The entries of any other server can be out of date.
 * 3. Each entry has a copy under its server's prefix, the `indexKey` row. The two are written and cleared together, so
 *    deleting a server needs no application code.
 * 4. A transaction that creates a server has a read conflict on the catalog. Either it sees a new index, or the
 *    backfill of that index sees the server.
 * 5. Of the servers that have the same unique key, the one whose entry has the lowest rank is the owner, and the others
 *    are duplicates. A key that passed the uniqueness check, or is older than the index, has rank 0. Code that lacks
 *    the index cannot check its keys, so it marks the server with a rank taken from its transaction's read version. The
 *    server's new keys later get that rank, so the server that had a key first remains its owner.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import { escapeSurrogates } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../../../base/encoding/codec.ts"
import * as Counters from "../../../base/encoding/counters.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { getIndexKeys, ServerList } from "../../../queue/readyIndex.ts"
import { DefinitionSpace, ServerSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt, ReadMode } from "../../../store/transaction/attempt/attempt.ts"
import { sendSignal, signalKey } from "../../../store/watches/watch.ts"
import { type IndexVersion, makeIndexVersion } from "../../definition/model/indexes.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"

const EMPTY = new Uint8Array(0)

// --- keys ---

export const IndexSpace = Table.space(
  DefinitionSpace,
  "index",
  [Key.string("index")],
  "One version of a secondary index"
)

const indexKey = Key.kind<Tuple.Tuple>(Array.isArray)("key")

/** Of the servers with the same unique key, the lowest rank owns it. Nearly all ranks are 0, which takes no space. */
const Rank = Value.custom<number>((rank) => rank === 0 ? EMPTY : Counters.encode(rank), Counters.decode)

export const IndexEntries = Table.make(IndexSpace, "entry", {
  key: [indexKey, Key.tuid],
  value: Rank,
  about: "The entries. In a unique index, each has a rank that decides which of two servers is the duplicate."
})

/**
 * The value includes the id of the transaction attempt that wrote it, so that a scan notices any other write of the
 * position. A damaged position starts the backfill again.
 */
export const Backfills = Table.make(IndexSpace, ["pending", "backfill"], {
  key: [],
  value: Value.tuple(Key.element("last server"), Key.bytes("attempt")),
  about: "The last server that an unfinished backfill or drop has visited."
})

export const IndexMarks = Table.make(IndexSpace, ["pending", "mark"], {
  key: [Key.tuid],
  value: Rank,
  about: "The servers that a host must index, or examine for a duplicate."
})

export const SkippedServers = Table.make(IndexSpace, ["pending", "skipped"], {
  key: [Key.tuid],
  value: Value.empty,
  about: "The servers whose keys a host could not compute."
})

export const IndexWatchKey = Table.make(IndexSpace, "watch", {
  key: [],
  value: Value.bytes,
  about: "Changes with every new mark or problem."
})

export const ServerIndexKeys = Table.make(ServerSpace, "indexKey", {
  key: [Key.string("index"), indexKey],
  value: Rank,
  about: "The keys under which the server has entries in secondary indexes."
})

/** The place in the store of all tables of one version of an index. */
export type IndexLayout = Table.Instance<typeof IndexSpace>

/** An index key, packed as a nested tuple and converted to a latin1 string. */
export type PackedKey = string

/** Some keys of a server, each with its rank. */
export type RankedKeys = ReadonlyMap<PackedKey, number>

/** The rows of one server in one version of an index. */
export class ServerEntries {
  readonly layout: IndexLayout
  /** The prefix of the server's `indexKey` rows. */
  readonly storedKeys: Uint8Array
  readonly #tx: Attempt
  readonly #tuid: Tuple.Tuple

  constructor(tx: Attempt, keys: ServerKeys, id: string) {
    this.layout = IndexSpace.at(tx.prefix, [keys.ref.name, id])
    this.storedKeys = ServerIndexKeys.of(keys).pack([id])
    this.#tx = tx
    this.#tuid = keys.tuid
  }

  get markKey(): Uint8Array {
    return IndexMarks.of(this.layout).pack([this.#tuid])
  }

  /** Returns the prefix of all servers' entries for a key. */
  entriesOf(key: PackedKey): Uint8Array {
    return Bytes.concat(IndexEntries.prefixOf(this.layout), Bytes.fromLatin1(key))
  }

  entryKey(key: PackedKey): Uint8Array {
    return Tuple.pack([this.#tuid], this.entriesOf(key))
  }

  storedKey(key: PackedKey): Uint8Array {
    return Bytes.concat(this.storedKeys, Bytes.fromLatin1(key))
  }

  read({ snapshot }: { readonly snapshot: boolean }): Effect.Effect<RankedKeys> {
    const { begin, end } = Ranges.descendants(this.storedKeys)
    return Effect.mapEager(
      this.#tx.getRange(begin, end, { snapshot }),
      (rows) =>
        new Map(rows.map(({ key, value }) => [Bytes.toLatin1(key).slice(this.storedKeys.length), Rank.decode(value)!]))
    )
  }

  /** Returns whether the server has an entry for each of these keys, and for no other. It adds no read conflict. */
  hasExactly(keys: ReadonlySet<PackedKey>): Effect.Effect<boolean> {
    return Effect.mapEager(
      this.read({ snapshot: true }),
      (stored) => stored.size === keys.size && [...keys].every((key) => stored.has(key))
    )
  }

  add(key: PackedKey, rank: number): void {
    for (const row of [this.entryKey(key), this.storedKey(key)]) this.#tx.set(row, Rank.encode(rank))
  }

  remove(key: PackedKey): void {
    this.#tx.clear(this.entryKey(key))
    this.#tx.clear(this.storedKey(key))
  }

  /** Asks the hosts that have the index to visit the server, and wakes them. */
  mark(rank = 0): void {
    this.#tx.set(this.markKey, Rank.encode(rank))
    this.#wakeHosts()
  }

  /** Records a problem, and wakes the hosts so that they watch for a change. */
  setProblem(problem: IndexProblem): void {
    IndexProblems.of(this.layout).set(this.#tx, [this.#tuid], problem)
    this.#wakeHosts()
  }

  /** Clears the server's pending rows and, unless `keepsProblem` is set, its problem. */
  clearPending(keepsProblem = false): void {
    this.#tx.clear(this.markKey)
    SkippedServers.of(this.layout).clear(this.#tx, [this.#tuid])
    if (!keepsProblem) IndexProblems.of(this.layout).clear(this.#tx, [this.#tuid])
  }

  #wakeHosts(): void {
    sendSignal(this.#tx, IndexWatchKey.prefixOf(this.layout))
  }
}

/** Deletes a server's entries, marks and problems in all indexes. */
export const deleteIndexRows = (tx: Attempt, keys: ServerKeys): Effect.Effect<void> => {
  const stored = ServerIndexKeys.of(keys)
  return Effect.map(allReads([stored.range(tx), readCatalog(tx, keys.ref.name)]), ([rows, catalog]) => {
    for (const { key: [id, key] } of rows.filter(Table.isIntact)) {
      IndexEntries.in(tx.prefix, [keys.ref.name, id]).clear(tx, [key, keys.tuid])
    }
    if (rows.length > 0) stored.clear(tx, [])
    for (const { id } of catalog) new ServerEntries(tx, keys, id).clearPending()
  })
}

// --- problems ---

export const PROBLEM_KINDS = ["duplicate", "invalidKeys", "unreadableState"] as const

/** The reason why a server is skipped or is a duplicate. `text` contains no index key. */
export interface IndexProblem {
  readonly kind: typeof PROBLEM_KINDS[number]
  readonly text: string
  /** For a duplicate, another server that has the key. */
  readonly holder?: Tuple.Tuple | undefined
}

const encodeProblem = ({ holder, kind, text }: IndexProblem) =>
  Tuple.pack([kind, escapeSurrogates(text), holder ?? null])

const decodeProblem = (bytes: Uint8Array): IndexProblem | undefined => {
  const [stored, text, holder] = unpackOrEmpty(bytes)
  const kind = PROBLEM_KINDS.find((kind) => kind === stored)
  return kind === undefined || typeof text !== "string"
    ? undefined
    : { kind, text, holder: Array.isArray(holder) ? holder : undefined }
}

export const IndexProblems = Table.make(IndexSpace, "problem", {
  key: [Key.tuid],
  value: Value.custom(encodeProblem, decodeProblem),
  about: "The skipped servers and the duplicates, with the reasons."
})

// --- catalog ---

/** One index in a definition's catalog. */
export interface Registration extends IndexVersion {
  /** Whether an operator is dropping the index. No server is indexed or marked for it any more. */
  readonly isDropping: boolean
}

export type Catalog = ReadonlyArray<Registration>

/** Bounds the size of the catalog, and the marks that a new server gets for indexes that no code has any more. */
const MAX_REGISTRATIONS = 256

const encodeCatalog = (catalog: Catalog): Uint8Array =>
  packValue(catalog.map((index) => [index.name, index.version, index.unique, index.isDropping]))

const decodeCatalog = (bytes: Uint8Array): Catalog | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data)) return undefined
  const catalog: Array<Registration> = []
  for (const item of data) {
    const [name, version, unique, isDropping] = Array.isArray(item) ? item : []
    if (typeof name !== "string" || !name.isWellFormed() || !Number.isSafeInteger(version)) return undefined
    catalog.push({ ...makeIndexVersion(name, version, unique === true), isDropping: isDropping === true })
  }
  return catalog
}

export const Catalogs = Table.make(DefinitionSpace, "catalog", {
  key: [],
  value: Value.custom(encodeCatalog, decodeCatalog),
  about: "The registered secondary indexes.",
  isHot: true
})

/** Reads a definition's catalog. A damaged catalog counts as empty, so its indexes are registered and visited again. */
export const readCatalog = (tx: Attempt, server: string, mode: ReadMode = "conflict"): Effect.Effect<Catalog> =>
  Effect.mapEager(Catalogs.of(getIndexKeys(tx.prefix, server)).get(tx, [], mode), (catalog) => catalog ?? [])

export const writeCatalog = (tx: Attempt, server: string, catalog: Catalog): void => {
  const stored = Catalogs.of(getIndexKeys(tx.prefix, server))
  if (catalog.length === 0) stored.clear(tx, [])
  else stored.set(tx, [], catalog)
  signalKey(tx.keyspace, tx, stored.prefix)
}

/** Returns whether servers are indexed for an index: it is registered, and is not being dropped. */
export const isActive = (catalog: Catalog, id: string): boolean =>
  catalog.some((registered) => registered.id === id && !registered.isDropping)

/** Returns the reason why an index cannot be added to a catalog that lacks it, if there is one. */
export const registrationProblem = (catalog: Catalog, index: IndexVersion): string | undefined => {
  const other = catalog.find(({ name, version }) => name === index.name && version === index.version)
  if (other !== undefined) {
    return `version ${other.version} of "${other.name}" is stored with unique: ${other.unique}. ` +
      "Raise its version to change the option unique"
  }
  return catalog.length < MAX_REGISTRATIONS
    ? undefined
    : `${MAX_REGISTRATIONS} indexes are registered, which is the limit. Remove unused ones with "indexes drop"`
}

/**
 * Registers those indexes of a definition that can be added to its catalog, and returns the catalog. A new index needs
 * a backfill unless the definition has no servers.
 */
export const registerIndexes = (
  tx: Attempt,
  { indexes, name }: { readonly name: string; readonly indexes: ReadonlyArray<IndexVersion> }
): Effect.Effect<Catalog> =>
  Effect.flatMapEager(readCatalog(tx, name), (stored) => {
    const catalog = [...stored]
    for (const index of indexes) {
      if (registrationProblem(catalog, index) === undefined) catalog.push({ ...index, isDropping: false })
    }
    if (catalog.length === stored.length) return Effect.succeed(stored)
    return Effect.map(ServerList.in(tx.prefix, [name]).has(tx, []), (hasServers) => {
      writeCatalog(tx, name, catalog)
      if (!hasServers) return catalog
      for (const { id } of catalog.slice(stored.length)) {
        writeBackfill(tx, IndexSpace.at(tx.prefix, [name, id]), undefined)
      }
      return catalog
    })
  })

// --- backfill ---

export const writeBackfill = (tx: Attempt, layout: IndexLayout, last: Tuple.Tuple | undefined): void =>
  Backfills.of(layout).set(tx, [], [last ?? null, tx.attemptId])

/** Returns the position of an unfinished backfill or drop. `last` is the last server that it has visited. */
export const readBackfill = (tx: Attempt, layout: IndexLayout, mode: ReadMode = "conflict") =>
  Effect.map(Backfills.of(layout).read(tx, [], mode), (row) => {
    const [last, attemptId = EMPTY] = row?.value ?? []
    return row && { last: Array.isArray(last) ? last as Tuple.Tuple : undefined, attemptId }
  })
