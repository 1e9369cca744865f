/**
 * The version of a layer's newest commit. A transaction that writes, and has read nothing of the cluster, takes it for its snapshot,
 * and spares the way there and back for a new one: all that it relies on is held against the commits since.
 *
 * Owner: the layer's session.
 *
 * 1. The version is at least that of every commit that the layer has answered.
 * 2. It says nothing of what the cluster holds: others may have committed under the same version, after this layer.
 * 3. A cluster that is overloaded or locked says so by holding versions back. So one is lent only for `LENT_MILLIS` after the
 *    cluster gave one to a commit, and not after a commit that failed.
 */

/** As long as the client's own cache of versions would keep one (3). */
export const READ_VERSION_TTL_MILLIS = 100

const VERSION_BYTES = 8

export class ReadVersionCache {
  #version: Uint8Array = Buffer.alloc(VERSION_BYTES)
  #refreshedAtMillis = -Infinity

  /** The version, while it may be lent (3). */
  get version(): Uint8Array | undefined {
    return performance.now() - this.#refreshedAtMillis <= READ_VERSION_TTL_MILLIS ? this.#version : undefined
  }

  /** A commit has succeeded, with a snapshot that was lent to it or one of the cluster's. */
  recordCommit(versionstamp: Uint8Array, usedCachedVersion: boolean): void {
    const version = versionstamp.subarray(0, VERSION_BYTES)
    if (Buffer.compare(version, this.#version) > 0) this.#version = Buffer.from(version)
    if (!usedCachedVersion) this.#refreshedAtMillis = performance.now()
  }

  invalidate(): void {
    this.#refreshedAtMillis = -Infinity
  }
}
