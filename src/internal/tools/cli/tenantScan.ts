/**
 * Reads all rows of a tenant in key order, in batches that each fit in one transaction, and computes their checksum.
 *
 * 1. Per-process keys (commit markers, watch keys, undelivered replies), the copy checkpoint and FoundationDB's format
 *    marker are excluded, because they have no meaning in another store.
 * 2. Each batch is read in a separate transaction. The rows form a consistent snapshot only if no process writes to the
 *    tenant.
 */
import * as Effect from "effect/Effect"
import * as Schedule from "effect/Schedule"
import { createHash } from "node:crypto"
import type { Backend, DriverTransaction, KeyRange, KeyValue } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { copyKey, processesPrefix } from "../../tenant/layout.ts"

/** Target size of a batch in bytes: a tenth of the transaction size limit. */
const PART_BYTES = 1_000_000

const FIRST_PART_ROWS = 100
const PART_ROWS_LIMIT = 10_000

/** Maximum number of retries. They take about two minutes, which covers a cluster failover. */
const RETRIES = 250

const BACKOFF = Schedule.min([Schedule.exponential("5 millis"), Schedule.spaced("500 millis")])

/**
 * Runs a driver transaction and retries it after retryable errors and unknown commit results. `use` must be idempotent.
 */
export const inTransaction = <A>(
  backend: Backend["Service"],
  use: (driver: DriverTransaction) => Effect.Effect<A, BackendError>
): Effect.Effect<A, BackendError> =>
  Effect.retry(
    Effect.acquireUseRelease(backend.begin, use, (driver) => Effect.sync(() => driver.close())),
    { schedule: BACKOFF, times: RETRIES, while: (error) => error.isRetryable || error.isMaybeCommitted }
  )

/** Returns the key ranges of a tenant's contents, in order (invariant 1). */
export const contents = (prefix: Uint8Array): ReadonlyArray<KeyRange> => {
  const record = copyKey(prefix)
  const processes = processesPrefix(prefix)
  return [
    { begin: Bytes.keyAfter(prefix), end: record },
    { begin: Bytes.keyAfter(record), end: processes },
    { begin: Ranges.endOf(processes), end: Ranges.endOfRawPrefix(prefix) }
  ]
}

/** Returns whether a tenant has no keys other than the excluded ones (invariant 1). */
export const isEmpty = (backend: Backend["Service"], prefix: Uint8Array): Effect.Effect<boolean, BackendError> =>
  inTransaction(backend, (driver) =>
    Effect.map(
      Effect.forEach(contents(prefix), ({ begin, end }) => driver.getRange(begin, end, { limit: 1, reverse: false })),
      (found) => found.every((rows) => rows.length === 0)
    ))

const bytesOf = (rows: ReadonlyArray<KeyValue>): number =>
  rows.reduce((sum, row) => sum + row.key.length + row.value.length, 0)

/** Returns the leading rows that fit in one batch, and at least one row. */
const cut = (rows: ReadonlyArray<KeyValue>): ReadonlyArray<KeyValue> => {
  let bytes = 0
  const at = rows.findIndex((row) => (bytes += row.key.length + row.value.length) > PART_BYTES)
  return at === -1 ? rows : rows.slice(0, Math.max(1, at))
}

/** Passes the rows after `after`, up to and including `upTo`, to `use` in batches. All keys omit the tenant prefix. */
export const forEachPart = <E>(
  backend: Backend["Service"],
  prefix: Uint8Array,
  { after, upTo }: { readonly after?: Uint8Array | undefined; readonly upTo?: Uint8Array | undefined },
  use: (rows: ReadonlyArray<KeyValue>) => Effect.Effect<void, E>
): Effect.Effect<void, E | BackendError> =>
  Effect.gen(function*() {
    let limit = FIRST_PART_ROWS
    const [start, stop] = [after, upTo].map((key) => key && Bytes.keyAfter(Bytes.concat(prefix, key)))
    for (const range of contents(prefix)) {
      const end = stop !== undefined && Tuple.compareBytes(stop, range.end) < 0 ? stop : range.end
      let begin = start !== undefined && Tuple.compareBytes(start, range.begin) > 0 ? start : range.begin
      while (Tuple.compareBytes(begin, end) < 0) {
        const from = begin
        const wanted = limit
        const found = yield* inTransaction(
          backend,
          (driver) => driver.getRange(from, end, { limit: wanted, reverse: false })
        )
        const rows = cut(found)
        if (rows.length === 0) break
        yield* use(rows.map((row) => ({ key: row.key.subarray(prefix.length), value: row.value })))
        if (rows.length === found.length && found.length < wanted) break
        begin = Bytes.keyAfter(rows[rows.length - 1]!.key)
        const fitting = Math.floor(PART_BYTES / (bytesOf(found) / found.length))
        limit = Math.max(1, Math.min(PART_ROWS_LIMIT, limit * 4, fitting))
      }
    }
  })

/** The number of rows and bytes in a tenant, and the checksum of the rows in key order. */
export interface Sum {
  readonly rows: number
  readonly bytes: number
  readonly checksum: string
}

const length = (value: Uint8Array): Uint8Array => {
  const bytes = new Uint8Array(4)
  new DataView(bytes.buffer).setUint32(0, value.length)
  return bytes
}

/** Computes the checksum of a tenant's rows, optionally only up to a key. Calls `progress` after each batch. */
export const sum = (
  backend: Backend["Service"],
  prefix: Uint8Array,
  progress: (rows: number, bytes: number) => Effect.Effect<void>,
  upTo?: Uint8Array
): Effect.Effect<Sum, BackendError> =>
  Effect.suspend(() => {
    const hash = createHash("sha256")
    let rows = 0
    let bytes = 0
    const all = forEachPart(backend, prefix, { upTo }, (part) => {
      for (const row of part) {
        // Length prefixes ensure that different sequences of rows never produce the same hash input.
        hash.update(length(row.key)).update(row.key).update(length(row.value)).update(row.value)
      }
      rows += part.length
      bytes += bytesOf(part)
      return progress(rows, bytes)
    })
    return Effect.map(all, (): Sum => ({ rows, bytes, checksum: hash.digest("hex") }))
  })
