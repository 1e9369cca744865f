/**
 * Keeps queries and unique keys correct while an index is incomplete. Suppose that a unique index of emails is added,
 * and its backfill, the scan that indexes existing servers, has not reached Ada's server. The stored entries alone
 * would show her email as free, and a second server could take it.
 *
 * The reader therefore loads the states of the servers that the index does not _cover_, which means that their entries
 * may be missing or outdated, and computes their keys. Queries use it, and so does a server that wants a new unique
 * key. If there are too many such servers, it fails with `IndexNotReady`.
 *
 * Owner: one transaction attempt.
 *
 * 1. The servers that an index does not cover are those with a pending row, which says that they still need indexing,
 *    and those that the backfill has not reached (`storage.ts`). If there are none, the reader makes one round trip and
 *    reads no state.
 * 2. A result is complete, or it contains the server that has a requested unique key (the key's _holder_). Otherwise
 *    the reader fails.
 * 3. The entries of the index's other versions only suggest which servers to read. But if a server's keys cannot be
 *    computed, those entries are taken as its keys, so that no other server can take them.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { ServerList } from "../../../queue/readyIndex.ts"
import type { Attempt, ReadMode } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { IndexNotReady } from "../../definition/errors/indexErrors.ts"
import type { CompiledIndex } from "../../definition/model/indexes.ts"
import type { Definition } from "../../definition/model/model.ts"
import { freezeDeep } from "../../state/freeze.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import { isHostedTuid } from "../../storage/layout/tuid.ts"
import * as Header from "../../storage/rows/header.ts"
import { readState } from "../../storage/state/state.ts"
import { computeKeys, type KeySet } from "./keys.ts"
import * as Storage from "./storage.ts"

/** Number of servers that are read without first looking for the holder of a unique key. */
const FEW_SERVERS = 256

/** Maximum number of servers that one query or check of a key reads. An attempt that has timed out reduces it. */
const MAX_SERVERS = 5_000

/** Number of entries per version that are examined for the holder of a unique key. */
const MAX_CANDIDATES = 8

/** A server that the index does not cover. */
export interface UnindexedServer {
  readonly tuid: Tuple.Tuple
  readonly keys: KeySet
  /**
   * Set if the keys cannot be computed. `keys` are then the last known ones. `newer` means that the state has a schema
   * version that this process does not know. `faulty` is any other failure.
   */
  readonly unknown?: "faulty" | "newer"
}

/** Returns why an index is incomplete, given the key of its first pending row. */
const reasonOf = ([table]: Tuple.Tuple): IndexNotReady["reason"] => {
  if (table === "backfill") return "backfill"
  return table === "skipped" ? "problems" : "unindexed"
}

/** Reads the first rows that say what still needs indexing. `reason` is `undefined` if every server is covered. */
export const readPending = (tx: Attempt, definitionName: string, indexId: string, limit: number, mode: ReadMode) => {
  const prefix = Tuple.pack(["pending"], Storage.IndexSpace.prefix(tx.prefix, [definitionName, indexId]))
  const reads = allReads([
    Storage.readCatalog(tx, definitionName),
    tx.getRange(prefix, Ranges.endOf(prefix), { limit, snapshot: mode === "snapshot" })
  ])
  return Effect.mapEager(reads, ([catalog, stored]) => {
    const rows = stored.map(({ key }) => unpackOrEmpty(key, prefix))
    const reason: IndexNotReady["reason"] | undefined = Storage.isActive(catalog, indexId)
      ? rows[0] && reasonOf(rows[0])
      : "unregistered"
    return { catalog, reason, tuids: rows.map(([, tuid]) => tuid) }
  })
}

export class IndexReader {
  readonly #tx: Attempt
  readonly #definition: Definition
  readonly #index: CompiledIndex
  readonly #inserter: Tuple.Tuple | undefined

  /**
   * `inserter` is the server that wants a new unique key. If it is given, the reader skips that server and adds no read
   * conflicts on the others (`writer.ts`).
   */
  constructor(tx: Attempt, definition: Definition, index: CompiledIndex, inserter?: Tuple.Tuple) {
    this.#tx = tx
    this.#definition = definition
    this.#index = index
    this.#inserter = inserter
  }

  notReady(reason: IndexNotReady["reason"]): IndexNotReady {
    const { name, version } = this.#index
    return new IndexNotReady({ server: this.#definition.name, index: name, version, reason })
  }

  /** Returns the ids of the index's registered versions. */
  get versions(): Effect.Effect<ReadonlyArray<string>> {
    return Effect.mapEager(
      Storage.readCatalog(this.#tx, this.#definition.name),
      (catalog) => catalog.filter(({ name }) => name === this.#index.name).map(({ id }) => id)
    )
  }

  /** Returns the servers that the index does not cover, or fewer if one of `uniqueKeys` has a holder. */
  readUnindexed(uniqueKeys: ReadonlyArray<string>) {
    return Effect.gen({ self: this }, function*() {
      let list = yield* this.#listUncovered(FEW_SERVERS)
      if (list.tuids === undefined) {
        const holders = yield* this.#readHolders(uniqueKeys)
        if (holders.length > 0) return { servers: holders.filter((server) => server !== "indexed"), isComplete: false }
        list = yield* this.#listUncovered(MAX_SERVERS)
      }
      if (list.tuids === undefined) return yield* this.notReady(list.reason!)
      const servers = list.tuids.length === 0
        ? []
        : yield* Effect.forEach(list.tuids, (tuid) => this.readServer(tuid), { concurrency: FEW_SERVERS })
      return { servers: servers.filter((server) => typeof server === "object"), isComplete: true }
    })
  }

  /** Computes the keys of one server. Returns `"indexed"` if the index covers it, and `undefined` if it is missing. */
  readServer(tuid: Tuple.Tuple): Effect.Effect<UnindexedServer | "indexed" | undefined> {
    return Effect.gen({ self: this }, function*() {
      const tx = this.#tx
      const inserter = this.#inserter
      if (!isHostedTuid(tuid)) return undefined
      if (inserter !== undefined && Tuple.compare(tuid, inserter) === 0) return undefined
      const keys = new ServerKeys(tx.prefix, tuid, this.#definition)
      const bytes = yield* tx.get(keys.header, "snapshot")
      if (bytes === undefined) return undefined
      const header = Header.tryDecode(bytes)
      // A writer that changes an indexed server's keys also writes its entries or a pending row. The header, which
      // lists the indexes that cover the server, therefore needs no read conflict.
      if (header?.indexes?.includes(this.#index.id)) return "indexed"
      if (inserter === undefined) {
        tx.addReadConflict(singleKeyRange(keys.header))
        tx.contendFor(keys, "read")
      }
      const read = header &&
        (yield* Effect.result(Effect.provideService(readState(this.#definition, keys, header), CurrentAttempt, tx)))
      if (read?._tag === "Success") {
        const state = freezeDeep(read.success.state)
        const computed = computeKeys(this.#index, { definition: this.#definition, keys }, state)
        if (Result.isSuccess(computed)) return { tuid, keys: computed.success }
      }
      // The keys cannot be computed, so the server's stored entries stand in for them.
      const versions = yield* this.versions
      const current = versions.filter((id) => header?.indexes?.includes(id))
      const known = yield* allReads(
        (current.length > 0 ? current : versions).map((id) =>
          new Storage.ServerEntries(tx, keys, id).read({ snapshot: true })
        )
      )
      const unknown = read?._tag === "Failure" && read.failure.reason === "NewerVersion" ? "newer" : "faulty"
      return { tuid, keys: new Set(known.flatMap((stored) => [...stored.keys()])), unknown }
    })
  }

  /** Lists the servers that the index may not cover. `tuids` is `undefined` if they exceed `max`. */
  #listUncovered(max: number) {
    return Effect.gen({ self: this }, function*() {
      const tx = this.#tx
      const { name } = this.#definition
      const { id } = this.#index
      const limit = tx.pageSize(max) + 1
      const snapshot = this.#inserter !== undefined
      const { reason, tuids } = yield* readPending(tx, name, id, limit, snapshot ? "snapshot" : "conflict")
      if (reason === "unregistered") {
        // A changed index that no process has registered yet is like one whose backfill has not begun.
        const versions = yield* this.versions
        if (versions.length === 0 || versions.includes(id)) return yield* this.notReady(reason)
      }
      if (tuids.length < limit && (reason === "backfill" || reason === "unregistered")) {
        const lastBackfilled =
          (yield* Storage.readBackfill(tx, Storage.IndexSpace.at(tx.prefix, [name, id]), "snapshot"))?.last
        const notBackfilled = yield* ServerList.in(tx.prefix, [name]).range(tx, {
          after: lastBackfilled && [lastBackfilled],
          limit,
          snapshot
        })
        tuids.push(...notBackfilled.map(({ key }) => key?.[0]))
      }
      const distinct = new Map(tuids.filter(Array.isArray).map((tuid) => [Bytes.toLatin1(Tuple.pack(tuid)), tuid]))
      return { reason, tuids: tuids.length < limit ? [...distinct.values()] as Array<Tuple.Tuple> : undefined }
    })
  }

  /** Returns the servers that have one of the keys, among those with an entry for it in any version. */
  #readHolders(keys: ReadonlyArray<Storage.PackedKey>) {
    return Effect.gen({ self: this }, function*() {
      const holders = new Map<string, UnindexedServer | "indexed">()
      const examine = Effect.fnUntraced({ self: this }, function*(id: string, key: Storage.PackedKey) {
        const entries = Storage.IndexEntries.in(this.#tx.prefix, [this.#definition.name, id])
        const range = Ranges.subtree(Bytes.concat(entries.prefix, Bytes.fromLatin1(key)))
        for (const row of yield* entries.range(this.#tx, { ...range, limit: MAX_CANDIDATES, snapshot: true })) {
          const server = row.key && (yield* this.readServer(row.key[1]))
          const isHolder = server === "indexed" ? id === this.#index.id : server?.keys.has(key)
          if (isHolder) holders.set(Bytes.toLatin1(Tuple.pack(row.key![1])), server!)
        }
      })
      yield* allReads((yield* this.versions).flatMap((id) => keys.map((key) => examine(id, key))))
      return [...holders.values()]
    })
  }
}
