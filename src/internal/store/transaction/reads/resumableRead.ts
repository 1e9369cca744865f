/**
 * Reads a range that can take too long to transfer and decode in one attempt. A retry continues after the last page
 * that has arrived. Otherwise a large state on a slow link would exceed the time limit, be read again from its start,
 * and never load.
 *
 * Owner: a transaction owns the progress of its reads, and passes it from one attempt to the next.
 *
 * 1. A retry uses earlier pages and results only if `reader.identity` is the same, and so is `tx.epoch`, which a
 *    restore or a failover changes. The caller guarantees that the range then has the same rows.
 * 2. A page must arrive within one attempt, but the size of its rows is not known in advance. So a page has at most
 *    twice as many rows as the one before, and only as many as would fit in `PAGE_BYTES` at that page's row size. An
 *    attempt begins with `MIN_ROWS` if the store is remote and the range may be large, or if the previous attempt has
 *    received no page.
 * 3. A transaction gives up when its retries have taken too long. Each page resets that time (`spentMillis`), so a slow
 *    link cannot fail the read. A read that has had to discard its pages (1) resets nothing, or it might never end.
 */
import * as Effect from "effect/Effect"
import type { KeyRange, KeyValue } from "../../../../Backend.ts"
import { toLatin1 } from "../../../base/encoding/bytes.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import type { Attempt } from "../attempt/attempt.ts"

const PAGE_BYTES = 1_000_000
const MIN_ROWS = 2
const MAX_ROWS = 20_000

export interface RangeReader<A, E> {
  /** Readers with identical elements find the same rows, and decode them to the same result. */
  readonly identity: ReadonlyArray<unknown>
  readonly decode: (rows: ReadonlyArray<KeyValue>) => Effect.Effect<A, E>
  /** Whether the caller expects the whole range to fit in one page. */
  readonly isSmall?: boolean
  /** Whether to read no further page. */
  readonly isEnough?: (rows: ReadonlyArray<KeyValue>) => boolean
}

interface Progress<A> {
  readonly identity: ReadonlyArray<unknown>
  /** Whether the pages of an earlier attempt were discarded, because the identity has changed. */
  readonly isRestarted: boolean
  rows: ReadonlyArray<KeyValue>
  /** The number of rows of the next page. */
  limit: number
  result?: A
}

/** Reads a range in pages, without a read conflict, and decodes it. Unless `mayResume`, it keeps no progress. */
export const readResumably = Effect.fnUntraced(function*<A, E>(
  tx: Attempt,
  { begin, end }: KeyRange,
  reader: RangeReader<A, E>,
  mayResume = true
): Effect.fn.Return<A, E> {
  const rangeKey = toLatin1(begin)
  const identity = [tx.epoch, ...reader.identity]
  // `tx.history` is what all attempts of the transaction share.
  const history = mayResume ? tx.history : undefined
  if (history !== undefined) history.retained ??= new Map()
  const progressByRange = history?.retained
  const earlier = progressByRange?.get(rangeKey) as Progress<A> | undefined
  // The copy keeps concurrent reads of one attempt apart.
  const progress: Progress<A> = identity.every((part, i) => part === earlier?.identity[i])
    ? { ...earlier! }
    : { identity, isRestarted: earlier !== undefined, rows: [], limit: MAX_ROWS }
  progressByRange?.set(rangeKey, progress)
  if (progress.result !== undefined) return progress.result
  let limit = tx.keyspace.backend.isRemote && reader.isSmall !== true ? MIN_ROWS : progress.limit
  // If this attempt ends before its first page arrives, the next one begins with the smallest page.
  progress.limit = MIN_ROWS
  let isComplete = false
  while (!isComplete) {
    const from = progress.rows.length === 0 ? begin : keyAfter(progress.rows.at(-1)!.key)
    const page = yield* tx.getRange(from, end, { limit, snapshot: true })
    progress.rows = progress.rows.concat(page)
    isComplete = page.length < limit || reader.isEnough?.(progress.rows) === true
    const bytes = page.reduce((sum, { key, value }) => sum + key.length + value.length, 0)
    const fittingRows = Math.ceil(limit * PAGE_BYTES / bytes)
    limit = Math.min(MAX_ROWS, 2 * limit, fittingRows)
    progress.limit = limit
    if (history !== undefined && !progress.isRestarted && page.length > 0) history.spentMillis = 0
  }
  progress.result = yield* reader.decode(progress.rows)
  return progress.result
})
