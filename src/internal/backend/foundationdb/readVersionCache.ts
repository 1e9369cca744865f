/**
 * Saves FoundationDB transactions a round trip. Each needs a _read version_, the point in time of its snapshot, and
 * normally asks the cluster for one. A transaction that writes without having read from the cluster uses the version
 * of this backend layer's newest commit instead. That is safe although the version is old: the cluster checks the
 * transaction's read conflicts against all commits since then.
 *
 * Owner: the backend layer's session.
 *
 * 1. The cached version is at least that of every commit that the backend layer has acknowledged, so a transaction
 *    never runs before one of those. Every tenant that the layer has opened exists at that version, because it would
 *    otherwise seem to have been removed.
 * 2. A caller must not assume that the data at the cached version is what this backend layer wrote. FoundationDB gives
 *    one version to a whole batch of commits, so another client's later commit can have the same version.
 * 3. An overloaded or locked cluster throttles clients by withholding read versions. The cache is therefore valid only
 *    for `READ_VERSION_TTL_MILLIS` after a commit that got its read version from the cluster, and a failed commit
 *    invalidates it.
 */

/** Time to live in milliseconds. It matches the client library's own read version cache. */
export const READ_VERSION_TTL_MILLIS = 100

const VERSION_BYTES = 8

export class ReadVersionCache {
  #version: Uint8Array = Buffer.alloc(VERSION_BYTES)
  #refreshedAtMillis = -Infinity

  /** The cached version, or `undefined` if it has expired. */
  get version(): Uint8Array | undefined {
    return performance.now() - this.#refreshedAtMillis <= READ_VERSION_TTL_MILLIS ? this.#version : undefined
  }

  /** Raises the cached version to a read version, or to that of a commit's versionstamp. It does not delay expiry. */
  advance(versionOrStamp: Uint8Array): void {
    const version = versionOrStamp.subarray(0, VERSION_BYTES)
    if (Buffer.compare(version, this.#version) > 0) this.#version = Buffer.from(version)
  }

  /** Restarts the time to live, after a commit that got its read version from the cluster. */
  renew(): void {
    this.#refreshedAtMillis = performance.now()
  }

  invalidate(): void {
    this.#refreshedAtMillis = -Infinity
  }
}
