/**
 * Stores and checks the format version of a directory (`backend/shared/format.ts`). It is for stores without a
 * store-wide header, such as a FoundationDB cluster, which other applications share. Each directory records the version under the key that equals its
 * prefix. No tuple encodes to that key, and the key is removed with the directory. A random id
 * follows the version, so that a marker that was cleared and written again differs (`foundationdb/restoreDetector.ts`).
 */
import * as Effect from "effect/Effect"
import type { DriverTransaction } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../base/encoding/unpackOrEmpty.ts"
import { firstKeyOf, PREFIX_BYTES, PREFIX_TYPE_CODE, runDriverTransaction } from "./directory.ts"
import { removedError } from "./errors.ts"
import { FORMAT_VERSION, formatMismatch } from "./format.ts"

/** Returns the key of the marker that shows that a key's directory exists. The marker itself needs no such check. */
export const markerOf = (key: Uint8Array | undefined): Uint8Array | undefined =>
  key?.[0] === PREFIX_TYPE_CODE && key.length > PREFIX_BYTES ? key.subarray(0, PREFIX_BYTES) : undefined

const checkFormat = (store: string, marker: Uint8Array | undefined): BackendError | undefined => {
  const [format] = marker === undefined ? [] : unpackOrEmpty(marker)
  return format === FORMAT_VERSION ? undefined : formatMismatch(store, typeof format === "number" ? format : undefined)
}

/** Returns the error for a commit in a directory with this marker, unless the directory exists in this format. */
export const checkMarker = (marker: Uint8Array | undefined): BackendError | undefined =>
  marker === undefined ? removedError() : checkFormat("The tenant", marker)

/** Returns the error for the removal of a directory with this marker. One without a readable version can be removed. */
export const checkRemoval = (marker: Uint8Array | undefined): BackendError | undefined =>
  marker !== undefined && typeof unpackOrEmpty(marker)[0] === "number"
    ? checkFormat("The tenant, or one nested in it,", marker)
    : undefined

/** Makes a commit that clears directories fail as `checkRemoval` says, and conflict with a change of their markers. */
export const guardRemovals = (driver: DriverTransaction): DriverTransaction => ({
  readVersion: Effect.suspend(() => driver.readVersion),
  get: (key) => driver.get(key),
  getRange: (begin, end, options) => driver.getRange(begin, end, options),
  commit: Effect.fnUntraced(function*(request, onPreCommit) {
    const readConflicts = [...request.readConflicts]
    for (const mutation of request.mutations) {
      if (mutation.op !== "clearRange" || mutation.begin[0] !== PREFIX_TYPE_CODE) continue
      yield* checkRemoval(yield* driver.get(mutation.begin)) ?? Effect.void
      readConflicts.push(Bytes.singleKeyRange(mutation.begin))
    }
    return yield* driver.commit({ ...request, readConflicts }, onPreCommit)
  }),
  close: () => driver.close()
})

/** Makes the commits of a driver fail as `checkMarker` says, and conflict with a change of the marker. */
export const requireMarker = (driver: DriverTransaction): DriverTransaction => {
  let marker: Uint8Array | undefined
  const commit: DriverTransaction["commit"] = (request, onPreCommit) => {
    const key = marker ?? markerOf(firstKeyOf(request))
    if (key === undefined) return driver.commit(request, onPreCommit)
    const { isAwaited, mayHaveSubscribers, mutations, watches, writeConflicts } = request
    const readConflicts = [...request.readConflicts, Bytes.singleKeyRange(key)]
    const checked = { isAwaited, mayHaveSubscribers, mutations, readConflicts, watches, writeConflicts }
    return Effect.flatMap(driver.get(key), (value) => checkMarker(value) ?? driver.commit(checked, onPreCommit))
  }
  return {
    readVersion: Effect.suspend(() => driver.readVersion),
    get: (key) => {
      marker ??= markerOf(key)
      return driver.get(key)
    },
    getRange: (begin, end, options) => {
      marker ??= markerOf(begin)
      return driver.getRange(begin, end, options)
    },
    commit,
    close: () => driver.close(),
    markUrgent: driver.markUrgent?.bind(driver),
    speculativeReads: driver.speculativeReads
  }
}

/**
 * Writes the format marker to an empty directory. Fails if the directory has a different format version, or has keys
 * but no marker. Returns the marker.
 */
export const checkOrWriteFormatMarker = (
  begin: Effect.Effect<DriverTransaction, BackendError>,
  path: ReadonlyArray<string>,
  prefix: Uint8Array
): Effect.Effect<Uint8Array, BackendError> =>
  runDriverTransaction(
    begin,
    Effect.fnUntraced(function*(driver) {
      // oxlint-disable-next-line no-restricted-properties -- A tenant's prefix is raw bytes, not a packed name.
      const range = { begin: prefix, end: Ranges.endOfRawPrefix(prefix) }
      const [first] = yield* driver.getRange(range.begin, range.end, { limit: 1, reverse: false })
      if (first === undefined) {
        const value = Tuple.pack([FORMAT_VERSION, globalThis.crypto.getRandomValues(new Uint8Array(8))])
        return { value, mutations: [{ op: "set" as const, key: prefix, value }], reads: [range] }
      }
      const marker = Tuple.equalsBytes(first.key, prefix) ? first.value : undefined
      const mismatch = checkFormat(`The tenant ${JSON.stringify(path)}`, marker)
      if (mismatch !== undefined) return yield* mismatch
      return { value: first.value, mutations: [], reads: [] }
    })
  )
