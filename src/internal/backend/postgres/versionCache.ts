/**
 * What a layer knows of the versions of lanes, from its own reads and commits.
 *
 * 1. A known version is one that the lane has reached, and is at least that of every commit that this layer has answered.
 */
import type { Partition } from "./partitions.ts"

/** So long a version is known: who relies on it is held against all of the log since then, under the lane's lock. */
const VERSION_TTL_MILLIS = 1_000

interface CachedVersion {
  version: bigint
  updatedAtMillis: number
}

export class VersionCache {
  readonly #partitions = new Map<Partition, CachedVersion>()

  /** A version of a lane (1) whose row of the log is there, most likely. */
  get(partition: Partition): bigint | undefined {
    const { updatedAtMillis, version } = this.#entry(partition)
    return performance.now() - updatedAtMillis > VERSION_TTL_MILLIS ? undefined : version
  }

  /** A lane has reached a version. */
  update(partition: Partition, version: bigint): void {
    const entry = this.#entry(partition)
    if (version < entry.version) return
    entry.version = version
    entry.updatedAtMillis = performance.now()
  }

  /** What is known was of no use: it has to be read anew. */
  invalidate(partition: Partition): void {
    this.#entry(partition).updatedAtMillis = -Infinity
  }

  #entry(partition: Partition): CachedVersion {
    let entry = this.#partitions.get(partition)
    if (entry === undefined) this.#partitions.set(partition, entry = { version: 0n, updatedAtMillis: -Infinity })
    return entry
  }
}
