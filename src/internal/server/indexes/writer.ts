/**
 * Keeps one server's index entries in step with its state. Every transaction that stores a state uses it, and so does
 * the backfill. `storage.ts` has the invariants of the stored rows.
 *
 * Owner: one transaction attempt that has a read conflict on the server's header. The owner stores `indexes` in the
 * header if it has changed.
 *
 * 1. An update does all its checks before it writes an entry, so a rejected state leaves no entry behind (rule I2).
 * 2. An update of an indexed server that changes no key reads and writes nothing (rule I1).
 * 3. A server that was not indexed may keep a duplicate or an invalid key that it already had, and then remains
 *    unindexed. A new index therefore rejects no message that has nothing to do with it.
 * 4. A server is marked for each registered index that this application version lacks (rule I4). It keeps those
 *    entries, so that its unique keys stay protected. Such an entry counts only if the state still has the key.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { allReads } from "../../runtime/eager.ts"
import * as Key from "../../table/key.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { type CompiledIndex, InvalidIndexKeys, UniqueViolation } from "../definition/indexes.ts"
import type { Definition } from "../definition/model.ts"
import * as Header from "../storage/header.ts"
import { serverIdentity, ServerKeys } from "../storage/layout.ts"
import { readState } from "../storage/state.ts"
import { computeAllKeys, computeKeys, type KeySet, type StateKeys } from "./keys.ts"
import {
  type IndexProblem,
  isActive,
  type PackedKey,
  registerIndexes,
  type Registration,
  ServerEntries
} from "./storage.ts"

const NO_KEYS: KeySet = new Set()

/** Number of entries per read of one unique key. Only duplicates and out-of-date entries make it more than one. */
const HOLDER_PAGE_SIZE = 8

/** The reason why a state must not be stored. */
export type Rejection = UniqueViolation | InvalidIndexKeys

/** The result of checking a state against one index. */
interface Plan {
  readonly index: CompiledIndex
  readonly rejection?: Rejection
  /** Set if the server remains unindexed (invariant 3). */
  readonly problem?: IndexProblem | undefined
  readonly change?: { readonly entries: ServerEntries; readonly stored: KeySet; readonly next: KeySet }
}

interface Server {
  readonly definition: Definition
  readonly keys: ServerKeys
}

export class IndexWriter {
  /** The header's `indexes`. The array is replaced whenever it changes. */
  indexes: ReadonlyArray<string> | undefined
  /** Whether the server is not stored, and no update has succeeded. */
  isNew: boolean
  readonly #server: Server
  readonly #tx: Attempt
  /** The keys of the state before the next update, or `undefined` if there is none or it is unknown. */
  #previous: StateKeys | undefined
  /** Whether the entries were computed from another schema version of that state. */
  #isMigrated: boolean
  /** The keys that have entries, for each index that this writer has updated. */
  readonly #written = new Map<string, KeySet>()

  /** `previous` has the stored state, unless the server is new or its state was not read. */
  constructor(
    server: Server,
    tx: Attempt,
    header: Header.ServerHeader,
    previous: { readonly state: unknown } | undefined
  ) {
    this.#server = server
    this.#tx = tx
    this.indexes = header.indexes
    this.isNew = header.version === ""
    this.#previous = previous === undefined || this.isNew ? undefined : this.#keysOf(previous.state)
    this.#isMigrated = header.stateVersion < Header.latestStateVersion(server.definition)
  }

  /** Updates the entries for a state that matches its schema. Returns the rejection, if there is one. */
  update(state: unknown): Effect.Effect<Rejection | undefined> {
    const { definition } = this.#server
    const indexed = this.indexes ?? []
    if (!this.isNew && definition.indexes.every(({ id }) => indexed.includes(id))) {
      return this.#update(definition.indexes, indexed, state)
    }
    return Effect.flatMapEager(registerIndexes(this.#tx, definition), (catalog) =>
      this.#update(
        definition.indexes.filter(({ id }) => isActive(catalog, id)),
        (this.isNew ? catalog.map(({ id }) => id) : indexed).filter((id) => isActive(catalog, id)),
        state
      ))
  }

  /**
   * Indexes the stored state for the registered indexes that do not cover it. The state is unchanged, so all other
   * indexes remain valid. Returns the problem with the index `id`, if there is one.
   */
  backfill(catalog: ReadonlyArray<Registration>, id: string): Effect.Effect<IndexProblem | undefined> {
    const missing = this.#server.definition.indexes.filter((index) =>
      isActive(catalog, index.id) && !this.#isIndexed(index.id)
    )
    return Effect.map(allReads(missing.map((index) => this.#plan(index, this.#previous!))), (plans) => {
      for (const plan of plans) this.#write(plan)
      const indexed = plans.filter(({ problem, rejection }) => (problem ?? rejection) === undefined)
      if (indexed.length > 0 || this.indexes === undefined) {
        this.indexes = [...this.indexes ?? [], ...indexed.map(({ index }) => index.id)]
      }
      const { problem, rejection } = plans.find(({ index }) => index.id === id)!
      // Only an index function that is not pure can reject the state that it is compared with.
      return rejection === undefined ? problem : { kind: "invalidKeys", text: rejection.message }
    })
  }

  /** The server must be indexed or marked for each index in `required` afterwards. */
  #update(indexes: ReadonlyArray<CompiledIndex>, required: ReadonlyArray<string>, state: unknown) {
    const next = this.#keysOf(state)
    return Effect.mapEager(allReads(indexes.map((index) => this.#plan(index, next))), (plans) => {
      const rejection = plans.find((plan) => plan.rejection !== undefined)?.rejection
      if (rejection !== undefined) return rejection
      for (const plan of plans) this.#write(plan)
      const indexed = plans.filter(({ problem }) => problem === undefined).map(({ index }) => index.id)
      for (const id of required) if (!indexed.includes(id)) new ServerEntries(this.#tx, this.#server.keys, id).mark()
      const isSame = this.indexes === undefined
        ? plans.length + required.length === 0
        : this.indexes.length === indexed.length && indexed.every((id) => this.#isIndexed(id))
      if (!isSame) this.indexes = indexed
      this.isNew = false
      this.#previous = next
      return undefined
    })
  }

  #keysOf(state: unknown): StateKeys {
    return computeAllKeys(this.#server.definition.indexes, this.indexes ?? [], this.#server.keys.ref, state)
  }

  #isIndexed(id: string): boolean {
    return this.indexes?.includes(id) === true
  }

  #write({ change, index: { id }, problem }: Plan): void {
    if (change === undefined) return
    const { entries, next, stored } = change
    const wasIndexed = this.#isIndexed(id)
    for (const key of stored) if (!next.has(key)) entries.remove(key)
    // `#isCurrent` relies on this transaction having written all entries of a server that becomes indexed.
    for (const key of next) if (!wasIndexed || !stored.has(key)) entries.add(key)
    if (!wasIndexed && !this.isNew && problem === undefined) entries.clearPending()
    this.#written.set(id, next)
  }

  #plan(index: CompiledIndex, stateKeys: StateKeys): Effect.Effect<Plan> {
    const { keys } = this.#server
    const isIndexed = this.#isIndexed(index.id)
    const computed = stateKeys.get(index)!
    const written = this.#written.get(index.id)
    const previous = this.#previous?.get(index)
    const before = previous && Result.getOrUndefined(previous)
    if (Result.isFailure(computed)) {
      const text = computed.failure
      const { server, tuid } = serverIdentity(this.#server)
      return Effect.succeed(
        !isIndexed && previous !== undefined && before === undefined
          ? { index, problem: { kind: "invalidKeys", text } }
          : { index, rejection: new InvalidIndexKeys(`${server} ${tuid}: ${text}. The message changed nothing`) }
      )
    }
    const next = computed.success
    const isExact = isIndexed && (written !== undefined || !this.#isMigrated)
    if (isExact && before?.size === next.size && [...next].every((key) => before.has(key))) {
      return Effect.succeed({ index })
    }
    const entries = new ServerEntries(this.#tx, keys, index.id)
    const known = written ?? (this.indexes === undefined ? NO_KEYS : undefined)
    // The keys of an indexed server change only together with its header.
    return Effect.flatMapEager(known === undefined ? entries.read(isIndexed) : Effect.succeed(known), (stored) => {
      const claimed = index.unique ? [...next].filter((key) => !isIndexed || !stored.has(key)) : []
      return Effect.mapEager(allReads(claimed.map((key) => this.#findHolder(index, entries, key))), (holders): Plan => {
        if (claimed.some((key, i) => holders[i] !== undefined && (isIndexed || before?.has(key) !== true))) {
          return { index, rejection: new UniqueViolation({ ...serverIdentity(this.#server), index: index.name }) }
        }
        const holder = holders.find((tuid) => tuid !== undefined)
        const text = `another server has the same key in the unique index "${index.name}"`
        return { index, change: { entries, stored, next }, problem: holder && { kind: "duplicate", text, holder } }
      })
    })
  }

  /** Returns another server that has a key. The read conflict excludes a concurrent claim of the key. */
  #findHolder(index: CompiledIndex, entries: ServerEntries, key: PackedKey): Effect.Effect<Tuple.Tuple | undefined> {
    return Effect.gen({ self: this }, function*() {
      const prefix = entries.entriesOf(key)
      const own = entries.entryKey(key)
      for (let { begin, end } = Ranges.subtree(prefix);;) {
        const rows = yield* this.#tx.getRange(begin, end, { limit: HOLDER_PAGE_SIZE })
        for (const row of rows) {
          const tuid = Tuple.equalsBytes(row.key, own)
            ? undefined
            : Key.unpackAll([Key.tuid], row.key, prefix.length)?.[0]
          if (tuid !== undefined && (this.#tx.hasSet(row.key) || (yield* this.#isCurrent(index, tuid, key)))) {
            return tuid
          }
        }
        if (rows.length < HOLDER_PAGE_SIZE) return undefined
        begin = Bytes.keyAfter(rows.at(-1)!.key)
      }
    })
  }

  /** Returns whether another server still has the key of its entry, or may have it (invariant 4). */
  #isCurrent(index: CompiledIndex, tuid: Tuple.Tuple, key: PackedKey): Effect.Effect<boolean> {
    const { definition } = this.#server
    const keys = new ServerKeys(this.#tx.prefix, tuid, definition)
    // The entry protects an indexed server's key. A conflict on its header would only make a busy holder starve others.
    return Effect.flatMap(this.#tx.get(keys.header, true), (bytes) => {
      const header = Header.tryDecode(bytes)
      if (header === undefined || header.indexes?.includes(index.id)) return Effect.succeed(bytes !== undefined)
      this.#tx.addReadConflict(Bytes.singleKeyRange(keys.header))
      return Effect.match(Effect.provideService(readState(definition, keys, header), CurrentAttempt, this.#tx), {
        onFailure: () => true,
        onSuccess: ({ state }) => Result.getOrUndefined(computeKeys(index, keys.ref, state))?.has(key) ?? true
      })
    })
  }
}
