/**
 * Caches the newest commit version that one backend layer has seen in each _partition_ (normally one tenant). A
 * transaction that commits without having read from the database uses it as its read version, which saves a round trip.
 * If the database later reports a lower version, it has lost commits, and a new _incarnation_ of the store begins.
 *
 * 1. The cached version is never newer than the partition's current version, and never older than a commit to that
 *    partition that this backend layer has acknowledged. All entries are dropped when the incarnation changes.
 */
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import { IdleMap } from "../common/idleMap.ts"
import type { Partition } from "../common/partitions.ts"

/**
 * Time to live of a cached version, in milliseconds. A commit that uses the version is checked against all later
 * conflict log rows. The check holds the partition's lock, so an old version delays other commits.
 */
const VERSION_TTL_MILLIS = 1_000

interface CachedVersion {
  version: bigint
  updatedAtMillis: number
}

const isExpired = ({ updatedAtMillis }: CachedVersion): boolean =>
  performance.now() - updatedAtMillis > VERSION_TTL_MILLIS

export class VersionCache {
  readonly #partitions = new IdleMap<CachedVersion>(isExpired)
  /** The highest version that was recorded for any partition, in any incarnation. */
  highestEver = 0n

  /**
   * Returns a recent version of the partition, whose conflict log row most likely still exists. Returns `undefined` if
   * the entry has expired.
   */
  get(partition: Partition): bigint | undefined {
    const entry = this.#entry(partition)
    return isExpired(entry) ? undefined : entry.version
  }

  /** Returns the highest version that was recorded for the partition, or 0 if its expired entry was dropped. */
  highest(partition: Partition): bigint {
    return this.#entry(partition).version
  }

  /** Records that a partition has reached a version. */
  update(partition: Partition, version: bigint): void {
    const entry = this.#entry(partition)
    if (version < entry.version) return
    if (version > this.highestEver) this.highestEver = version
    entry.version = version
    entry.updatedAtMillis = performance.now()
  }

  /** Expires a partition's entry, so that the version is read from the store again. */
  invalidate(partition: Partition): void {
    this.#entry(partition).updatedAtMillis = -Infinity
  }

  clear(): void {
    this.#partitions.clear()
  }

  #entry(partition: Partition): CachedVersion {
    return getOrCreate(this.#partitions, partition, () => ({ version: 0n, updatedAtMillis: -Infinity }))
  }
}
