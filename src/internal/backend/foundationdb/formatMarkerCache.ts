/**
 * Checks that a transaction's tenant still exists in this library's format, which a key called its _format marker_
 * shows. The result is cached, because reading that key each time would send all transactions of a tenant to the same
 * storage servers. The cache is validated by FoundationDB's _metadata version_, a key that the cluster sends with every
 * read version, so that reading it needs no storage server. A _format fence_ is a migration's change of the marker.
 *
 * Owner: the backend layer's session.
 *
 * 1. A removal, a format fence and `fdbrestore` change the metadata version. A format marker that was valid at a
 *    metadata version is therefore valid in every later snapshot with that version.
 * 2. Only valid markers are remembered, because the creation of a tenant does not change the metadata version.
 * 3. A change after the snapshot is caught by the commit's read conflict on the marker. There is none on the metadata
 *    version, so the removal of one tenant aborts no transaction of another.
 */
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { checkFormatMarker } from "../shared/formatMarker.ts"
import { allAfterSettled, type FdbModule, type FdbTransaction } from "./fdbModule.ts"

const METADATA_VERSION_KEY = Buffer.from("\xff/metadataVersion", "latin1")

/**
 * The only operand that the client accepts for that key: a placeholder for the versionstamp, and its offset of zero.
 */
const METADATA_VERSION_OPERAND = new Uint8Array(14)

/**
 * Time after which all format markers are forgotten. It bounds the cache's size, and the time for which a tenant is
 * used after other software has deleted it without changing the metadata version.
 */
export const FORMAT_MARKER_TTL_MILLIS = 1_000

/** Makes every process read its format markers again once `transaction` has committed. */
export const changeMetadataVersion = (fdb: FdbModule, transaction: FdbTransaction): void =>
  transaction.atomicOpNative(fdb.MutationType.SetVersionstampedValue, METADATA_VERSION_KEY, METADATA_VERSION_OPERAND)

/**
 * Waits for the read version first. If the cluster refuses one, the client never answers an earlier read of this key.
 */
const readMetadataVersion = (snapshot: FdbTransaction): Promise<Uint8Array | undefined> =>
  snapshot.getReadVersion().then(() => snapshot.get(METADATA_VERSION_KEY))

const toText = (version: Uint8Array | undefined): string => version === undefined ? "" : Bytes.toLatin1(version)

export class FormatMarkerCache {
  /** The metadata version at which each format marker was valid, by the marker's key. Both are latin1 strings. */
  #validAt = new Map<string, string>()
  #expiresAtMillis = -Infinity

  /**
   * Returns the error for a commit in the directory of `formatMarkerKey`, unless it exists in this format in
   * `snapshot`.
   */
  check(snapshot: FdbTransaction, formatMarkerKey: Uint8Array): Promise<BackendError | undefined> {
    const name = Bytes.toLatin1(formatMarkerKey)
    // If the cache expires during the reads, their result goes to the discarded map.
    const validAt = this.#current()
    const metadataVersion = readMetadataVersion(snapshot)
    const readFormatMarker = () =>
      allAfterSettled([metadataVersion, snapshot.get(formatMarkerKey)]).then(([version, marker]) => {
        const refusal = checkFormatMarker(marker)
        if (refusal === undefined) validAt.set(name, toText(version))
        else validAt.delete(name)
        return refusal
      })
    if (!validAt.has(name)) return readFormatMarker()
    return metadataVersion.then((version) =>
      this.#current().get(name) === toText(version) ? undefined : readFormatMarker()
    )
  }

  invalidate(): void {
    this.#expiresAtMillis = -Infinity
  }

  #current(): Map<string, string> {
    const nowMillis = performance.now()
    if (nowMillis >= this.#expiresAtMillis) {
      this.#validAt = new Map()
      this.#expiresAtMillis = nowMillis + FORMAT_MARKER_TTL_MILLIS
    }
    return this.#validAt
  }
}
