/**
 * Reads all rows of a tenant in key order, in batches that each fit in one transaction, and computes their checksum.
 * The `copy` command uses it to read its source, and to verify that the target has the same contents.
 *
 * 1. Per-process keys (commit markers, watch keys, undelivered replies), the copy checkpoint and FoundationDB's format
 *    marker are excluded, because they have no meaning in another store.
 * 2. Each batch is read in a separate transaction. The rows form a consistent snapshot only if no process writes to the
 *    tenant.
 */
import * as Effect from "effect/Effect"
import { createHash } from "node:crypto"
import type { Backend, DriverTransaction, KeyRange, KeyValue } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { confirmReads } from "../../../backend/shared/confirmReads.ts"
import { cappedBackoff } from "../../../base/background/backgroundLoop.ts"
import { splitIntoBatches } from "../../../base/encoding/batches.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { copyKey, processesPrefix } from "../../../store/keys/layout.ts"

/** Target size of a batch in bytes: a tenth of the transaction size limit. */
const BATCH_BYTES = 1_000_000

const FIRST_BATCH_ROWS = 100
const MAX_BATCH_ROWS = 10_000

/** Maximum number of retries. They take about two minutes, which covers a cluster failover. */
const MAX_RETRIES = 250

const BACKOFF = cappedBackoff("5 millis", "500 millis")

/**
 * Runs a driver transaction and retries it after retryable errors and unknown commit results. `use` must be idempotent.
 */
export const inTransaction = <A>(
  backend: Backend["Service"],
  use: (driver: DriverTransaction) => Effect.Effect<A, BackendError>
): Effect.Effect<A, BackendError> =>
  Effect.retry(
    Effect.acquireUseRelease(backend.begin, use, (driver) => Effect.sync(() => driver.close())),
    { schedule: BACKOFF, times: MAX_RETRIES, while: (error) => error.isRetryable || error.isMaybeCommitted }
  )

/** Like `inTransaction`, for reads. Returns only when the data is durable. */
export const readDurably = <A>(
  backend: Backend["Service"],
  read: (driver: DriverTransaction) => Effect.Effect<A, BackendError>
): Effect.Effect<A, BackendError> =>
  inTransaction(backend, (driver) => Effect.tap(read(driver), () => confirmReads(driver)))

/** Returns the key ranges of a tenant's contents, in order. */
export const contentRanges = (prefix: Uint8Array): ReadonlyArray<KeyRange> => {
  const checkpoint = copyKey(prefix)
  const processes = processesPrefix(prefix)
  return [
    { begin: keyAfter(prefix), end: checkpoint },
    { begin: keyAfter(checkpoint), end: processes },
    // oxlint-disable-next-line no-restricted-properties -- A tenant's prefix is raw bytes, not a packed name.
    { begin: Ranges.endOf(processes), end: Ranges.endOfRawPrefix(prefix) }
  ]
}

/** Returns whether a tenant has no contents. It can still have per-process keys and a checkpoint. */
export const isEmpty = (backend: Backend["Service"], prefix: Uint8Array): Effect.Effect<boolean, BackendError> => {
  const readFirstRows = (driver: DriverTransaction) =>
    Effect.forEach(contentRanges(prefix), ({ begin, end }) => driver.getRange(begin, end, { limit: 1, reverse: false }))
  return Effect.map(readDurably(backend, readFirstRows), (fetched) => fetched.flat().length === 0)
}

const rowBytes = ({ key, value }: KeyValue): number => key.length + value.length

export const totalBytes = (rows: ReadonlyArray<KeyValue>): number => rows.reduce((sum, row) => sum + rowBytes(row), 0)

/** Calls `use` with each batch of rows in the key range `(after, upTo]`. All keys omit the tenant prefix. */
export const forEachBatch = <E>(
  backend: Backend["Service"],
  prefix: Uint8Array,
  { after, upTo }: { readonly after?: Uint8Array | undefined; readonly upTo?: Uint8Array | undefined },
  use: (rows: ReadonlyArray<KeyValue>) => Effect.Effect<void, E>
): Effect.Effect<void, E | BackendError> =>
  Effect.gen(function*() {
    let limit = FIRST_BATCH_ROWS
    const [start, stop] = [after, upTo].map((key) => key && keyAfter(Bytes.concat(prefix, key)))
    for (const range of contentRanges(prefix)) {
      const end = stop !== undefined && Tuple.compareBytes(stop, range.end) < 0 ? stop : range.end
      let begin = start !== undefined && Tuple.compareBytes(start, range.begin) > 0 ? start : range.begin
      while (Tuple.compareBytes(begin, end) < 0) {
        const from = begin
        // Each retry asks for a tenth of the rows, because the read may have been too large for the network connection.
        let requested = 10 * limit
        const fetched = yield* readDurably(
          backend,
          (driver) => {
            requested = Math.ceil(requested / 10)
            return driver.getRange(from, end, { limit: requested, reverse: false })
          }
        )
        const [rows] = splitIntoBatches(fetched, rowBytes, { maxBytes: BATCH_BYTES, maxItems: Infinity })
        if (rows === undefined) break
        yield* use(rows.map((row) => ({ key: row.key.subarray(prefix.length), value: row.value })))
        if (rows.length === fetched.length && fetched.length < requested) break
        begin = keyAfter(rows[rows.length - 1]!.key)
        const rowsPerBatch = Math.floor(BATCH_BYTES / (totalBytes(fetched) / fetched.length))
        limit = Math.max(1, Math.min(MAX_BATCH_ROWS, requested * 4, rowsPerBatch))
      }
    }
  })

/** The number of rows and bytes in a tenant, and the checksum of the rows in key order. */
export interface TenantDigest {
  readonly rows: number
  readonly bytes: number
  readonly checksum: string
}

const lengthPrefix = (value: Uint8Array): Uint8Array => {
  const bytes = new Uint8Array(4)
  new DataView(bytes.buffer).setUint32(0, value.length)
  return bytes
}

/** Computes the checksum of a tenant's rows, optionally only up to a key. Calls `progress` after each batch. */
export const digestTenant = Effect.fnUntraced(function*(
  { backend, prefix }: { readonly backend: Backend["Service"]; readonly prefix: Uint8Array },
  progress?: (rows: number, bytes: number) => Effect.Effect<void>,
  upTo?: Uint8Array
): Effect.fn.Return<TenantDigest, BackendError> {
  const hash = createHash("sha256")
  let rows = 0
  let bytes = 0
  yield* forEachBatch(backend, prefix, { upTo }, (batch) => {
    for (const row of batch) {
      // Length prefixes ensure that different sequences of rows never produce the same hash input.
      hash.update(lengthPrefix(row.key)).update(row.key).update(lengthPrefix(row.value)).update(row.value)
    }
    rows += batch.length
    bytes += totalBytes(batch)
    return progress?.(rows, bytes) ?? Effect.void
  })
  return { rows, bytes, checksum: hash.digest("hex") }
})
