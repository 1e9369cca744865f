/**
 * Caches which _directories_ (the key prefixes of tenants) exist in a memory or SQLite store, so that a commit in a
 * removed tenant is refused. It also keeps a change counter for each, its _version_, with which the library skips the
 * polls of a tenant that has had no commit.
 *
 * Owner: `optimisticStore.ts`, which reports every change of its contents.
 *
 * 1. A directory is forgotten when it is removed, so the check of a transaction normally costs no read.
 * 2. A directory's version changes with every commit that may have written to it (`Backend.directoryVersion`).
 */
import * as Bytes from "../../base/encoding/bytes.ts"
import { PREFIX_BYTES, PREFIX_TYPE_CODE, REMOVALS_KEY, USED_PREFIXES } from "../shared/directory.ts"
import { removedError } from "../shared/errors.ts"
import { type ChangeSet, intersects } from "./changeSet.ts"
import { keyRange, type OptionalValue, type StringRange } from "./stringRanges.ts"

/** The key that every removal writes. */
export const REMOVALS = Bytes.toLatin1(REMOVALS_KEY)

/** A directory exists while the store has the key `USED + prefix`. */
const USED = Bytes.toLatin1(USED_PREFIXES)

export interface OpenDirectory {
  readonly prefix: string
  version: number
}

export class Directories {
  readonly #entries = new Map<string, OpenDirectory>()
  readonly #read: (key: string) => OptionalValue
  /** Consecutive transactions usually use one directory. */
  #latest: OpenDirectory | undefined
  #lastVersion = 0

  /** `read` returns the current value of a key. */
  constructor(read: (key: string) => OptionalValue) {
    this.#read = read
  }

  /** Returns the directory of a key, if it belongs to one. Throws if that directory does not exist. */
  require(key: string): OpenDirectory | undefined {
    if (this.#latest !== undefined && key.startsWith(this.#latest.prefix)) return this.#latest
    if (key.charCodeAt(0) !== PREFIX_TYPE_CODE || key.length < PREFIX_BYTES) return undefined
    const prefix = key.slice(0, PREFIX_BYTES)
    if (!this.#entries.has(prefix)) {
      if (this.#read(USED + prefix) === undefined) throw removedError()
      this.#entries.set(prefix, { prefix, version: this.#nextVersion() })
    }
    this.#latest = this.#entries.get(prefix)
    return this.#latest
  }

  versionOf(prefix: Uint8Array): number | undefined {
    return this.#entries.get(Bytes.toLatin1(prefix))?.version
  }

  recordCommit(directory: OpenDirectory | undefined): void {
    if (directory !== undefined) directory.version = this.#nextVersion()
  }

  #nextVersion(): number {
    this.#lastVersion++
    return this.#lastVersion
  }

  /** Records changes in any directories, and returns the prefixes of those that are gone. */
  recordChanges(sets: ReadonlyArray<ChangeSet>): ReadonlyArray<string> {
    for (const { keys, ranges } of sets) {
      for (const key of keys) this.recordCommit(this.#entries.get(key.slice(0, PREFIX_BYTES)))
      for (const range of ranges) this.#recordRangeChange(range)
    }
    const mayHaveRemovals = intersects(sets, keyRange(REMOVALS))
    return mayHaveRemovals ? this.forget((key) => this.#read(key) === undefined) : []
  }

  #recordRangeChange({ begin, end }: StringRange): void {
    const firstPrefix = begin.slice(0, PREFIX_BYTES)
    const isInOneDirectory = firstPrefix.length === PREFIX_BYTES && end.startsWith(firstPrefix)
    if (isInOneDirectory) return this.recordCommit(this.#entries.get(firstPrefix))
    for (const [prefix, directory] of this.#entries) {
      if (firstPrefix <= prefix && prefix < end) this.recordCommit(directory)
    }
  }

  /** Forgets the directories whose keys in the directory table are deleted, and returns their prefixes. */
  forget(isDeleted: (key: string) => boolean): ReadonlyArray<string> {
    const removed = [...this.#entries.keys()].filter((prefix) => isDeleted(USED + prefix))
    for (const prefix of removed) this.#entries.delete(prefix)
    this.#latest = undefined
    return removed
  }

  clear(): void {
    this.#entries.clear()
    this.#latest = undefined
  }
}
