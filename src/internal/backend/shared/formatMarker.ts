/**
 * Keeps a process from writing to a tenant that was removed, or migrated to another format, while its transaction ran.
 * Such a commit would leave orphaned rows, or rows in the old format. This is for stores that have no store-wide format
 * version, such as a FoundationDB cluster that other applications share.
 *
 * Each _directory_ (the key prefix of a tenant) therefore has a _format marker_, a row with its format version, and
 * every commit conflicts with a change of that row. The marker's key is the prefix itself. No tuple encodes to that
 * key, and it is removed with the directory.
 *
 * Before a later library migrates a directory, it writes another version into the format marker. That version is a
 * _format fence_, which shuts this library out.
 */
import * as Effect from "effect/Effect"
import type { DriverTransaction, KeyValue } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../base/encoding/unpackOrEmpty.ts"
import {
  firstKeyOf,
  PREFIX_BYTES,
  PREFIX_TYPE_CODE,
  RESERVED_PREFIX,
  runDriverTransaction,
  withoutWrites
} from "./directory.ts"
import { removedError } from "./errors.ts"
import { FORMAT_VERSION, formatMismatch } from "./format.ts"

/**
 * Returns the key of the format marker that shows that a key's directory exists. The marker itself needs no such check.
 */
export const formatMarkerOf = (key: Uint8Array | undefined): Uint8Array | undefined =>
  key?.[0] === PREFIX_TYPE_CODE && key.length > PREFIX_BYTES ? key.subarray(0, PREFIX_BYTES) : undefined

/**
 * A random id follows the version, so that a format marker that was cleared and written again differs from the old one.
 */
export const makeFormatMarker = (): Uint8Array =>
  Tuple.pack([FORMAT_VERSION, globalThis.crypto.getRandomValues(new Uint8Array(8))])

const checkFormat = (store: string, marker: Uint8Array | undefined): BackendError | undefined => {
  const [format] = marker === undefined ? [] : unpackOrEmpty(marker)
  return format === FORMAT_VERSION ? undefined : formatMismatch(store, typeof format === "number" ? format : undefined)
}

/**
 * Returns the error for a commit in a directory with this format marker, unless the directory exists in this format.
 */
export const checkFormatMarker = (marker: Uint8Array | undefined): BackendError | undefined =>
  marker === undefined ? removedError() : checkFormat("The tenant", marker)

/**
 * Returns the error for opening a directory with this first row, unless that row is a format marker of this version.
 */
export const checkFirstRow = (
  path: ReadonlyArray<string>,
  prefix: Uint8Array,
  first: KeyValue
): BackendError | undefined =>
  checkFormat(`The tenant ${JSON.stringify(path)}`, Tuple.equalsBytes(first.key, prefix) ? first.value : undefined)

/**
 * Returns an error about `subject` if its format marker has another format version. A missing or unreadable one is no
 * format fence.
 */
export const checkFormatFence = (subject: string, marker: Uint8Array | undefined): BackendError | undefined => {
  const hasVersion = marker !== undefined && typeof unpackOrEmpty(marker)[0] === "number"
  return hasVersion ? checkFormat(subject, marker) : undefined
}

/** The subject of the error for a removal that meets a format fence. */
export const REMOVED_TENANT = "The tenant, or one nested in it,"

/**
 * Wraps the transactions that create and remove directories. A commit fails if the store, or a directory that the
 * commit clears, has a format fence. It also conflicts with a later one.
 */
export const requireNoFormatFence = (driver: DriverTransaction): DriverTransaction => ({
  readVersion: Effect.suspend(() => driver.readVersion),
  get: (key) => driver.get(key),
  getRange: (begin, end, options) => driver.getRange(begin, end, options),
  commit: Effect.fnUntraced(function*(request, onPreCommit) {
    const markers = [{ subject: "The store", key: RESERVED_PREFIX }]
    for (const mutation of request.mutations) {
      const clearsDirectory = mutation.op === "clearRange" && mutation.begin[0] === PREFIX_TYPE_CODE
      if (clearsDirectory) markers.push({ subject: REMOVED_TENANT, key: mutation.begin })
    }
    for (const { key, subject } of markers) {
      const mismatch = checkFormatFence(subject, yield* driver.get(key))
      if (mismatch !== undefined) return yield* mismatch
    }
    const readConflicts = [...request.readConflicts, ...markers.map(({ key }) => singleKeyRange(key))]
    return yield* driver.commit({ ...request, readConflicts }, onPreCommit)
  }),
  close: () => driver.close()
})

/**
 * Wraps the transactions of tenants. A commit fails unless its directory exists in this format, and conflicts with a
 * change of the format marker. The first key that the transaction uses shows which directory that is.
 */
export const requireFormatMarker = (driver: DriverTransaction): DriverTransaction => {
  let formatMarkerKey: Uint8Array | undefined
  const commit: DriverTransaction["commit"] = (request, onPreCommit) => {
    const key = formatMarkerKey ?? formatMarkerOf(firstKeyOf(request))
    if (key === undefined) return driver.commit(request, onPreCommit)
    const { isAwaited, mayHaveSubscribers, mutations, watches, writeConflicts } = request
    const readConflicts = [...request.readConflicts, singleKeyRange(key)]
    const checked = { isAwaited, mayHaveSubscribers, mutations, readConflicts, watches, writeConflicts }
    return Effect.flatMap(driver.get(key), (value) => checkFormatMarker(value) ?? driver.commit(checked, onPreCommit))
  }
  return {
    readVersion: Effect.suspend(() => driver.readVersion),
    get: (key) => {
      formatMarkerKey ??= formatMarkerOf(key)
      return driver.get(key)
    },
    getRange: (begin, end, options) => {
      formatMarkerKey ??= formatMarkerOf(begin)
      return driver.getRange(begin, end, options)
    },
    commit,
    close: () => driver.close(),
    markUrgent: driver.markUrgent?.bind(driver),
    speculativeReads: driver.speculativeReads
  }
}

/** Returns whether a directory has a format marker. Fails if that has a different format version. */
export const hasFormatMarker = (
  begin: Effect.Effect<DriverTransaction, BackendError>,
  path: ReadonlyArray<string>,
  prefix: Uint8Array
): Effect.Effect<boolean, BackendError> =>
  runDriverTransaction(begin, (driver) =>
    Effect.flatMap(driver.get(prefix), (value) => {
      const mismatch = value && checkFirstRow(path, prefix, { key: prefix, value })
      return mismatch ?? Effect.succeed(withoutWrites(value !== undefined))
    }))

/**
 * Writes the format marker to an empty directory. Fails if the directory has a different format version, or has keys
 * but no marker.
 */
export const checkOrWriteFormatMarker = (
  begin: Effect.Effect<DriverTransaction, BackendError>,
  path: ReadonlyArray<string>,
  prefix: Uint8Array
): Effect.Effect<void, BackendError> =>
  runDriverTransaction(
    begin,
    Effect.fnUntraced(function*(driver) {
      // oxlint-disable-next-line no-restricted-properties -- A tenant's prefix is raw bytes, not a packed name.
      const range = { begin: prefix, end: Ranges.endOfRawPrefix(prefix) }
      const [first] = yield* driver.getRange(range.begin, range.end, { limit: 1, reverse: false })
      if (first === undefined) {
        return {
          value: undefined,
          mutations: [{ op: "set" as const, key: prefix, value: makeFormatMarker() }],
          reads: [range]
        }
      }
      const mismatch = checkFirstRow(path, prefix, first)
      return mismatch === undefined ? withoutWrites(undefined) : yield* mismatch
    })
  )
