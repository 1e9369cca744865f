/**
 * `Admin.servers.history`, which shows an operator the latest messages that a server has handled, newest first. Tools
 * do not have the definition, so the history's length comes from the server's header row, and the redaction from the
 * manifest.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type { Transaction } from "../../../../Transaction.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { History, type HistoryOutcome } from "../../../server/features/history/storage.ts"
import * as Header from "../../../server/storage/rows/header.ts"
import { toDisplayValue, type Value } from "../display/values.ts"
import type { LookupError } from "../operation/errors.ts"
import type * as Input from "../operation/input.ts"
import * as Pagination from "../operation/listOptions.ts"
import { readManifest } from "../operation/nameLookup.ts"
import { payloadMask } from "./detail.ts"
import { findServer } from "./list.ts"

/**
 * A message in a server's history, as returned by `Admin.servers.history`.
 *
 * @stability unstable
 */
export interface HistoryRow {
  /** The message id that the handler received. */
  readonly id: string
  readonly tag: string
  /** The time of the transaction that ended the message, by the clock of its process. */
  readonly endedAt: DateTime.Utc
  /**
   * Duration of the handler's last run in milliseconds, without the commit. For a locked handler, it is the time for
   * which the lock was held. `undefined` if the message was dead-lettered, expired or was removed.
   */
  readonly durationMillis: number | undefined
  /** Number of delivery attempts, including the last. It is 0 for a message that never ran. */
  readonly attempts: number
  readonly outcome: HistoryOutcome
  /** The id of the trace in which the message was sent or handled, if there is one. */
  readonly traceId: string | undefined
  /** The payload, shortened to about 2,000 characters. `bytes` is the size of the history's entry. */
  readonly payload: Value
}

/**
 * A cursor carries the number of entries on earlier pages as its label. The list thus ends after `historyLength`
 * entries, even if older ones are still stored.
 */
export const listHistory = Effect.fnUntraced(
  function*(options: Input.ServerPage): Effect.fn.Return<Page<HistoryRow>, LookupError, Transaction> {
    const [listed, cursor] = options.cursor === undefined ? [0] : Cursor.splitLabel(options.cursor)
    if (!Schema.is(Schema.Natural)(listed)) return yield* Pagination.invalidCursor(options.cursor)
    const { keys, tx } = yield* findServer(options)
    const remaining = (Header.tryDecode(yield* tx.get(keys.header, "snapshot"))?.historyLength ?? 0) - listed
    const limit = Math.max(0, Math.min(options.limit, remaining))
    const history = History.of(keys)
    const { begin, end } = Cursor.narrow(history.bounds(), history.prefix, cursor, { reverse: true })
    const rows = yield* tx.getRange(begin, end, { limit: limit + 1, reverse: true, snapshot: true })
    const manifest = yield* readManifest(tx, options.definition)
    const items = rows.slice(0, limit).flatMap((row): ReadonlyArray<HistoryRow> => {
      const { damage, key, value: entry } = history.decode([row])[0]!
      if (damage) return []
      const { isTruncated, ...fields } = entry
      // A later application version may have marked more parts as secret than the one that wrote the entry.
      const mask = payloadMask(manifest, entry.tag)
      const value = toDisplayValue(entry.payload, row.value.length, { mask, values: options.values === true })
      const payload = value._tag === "Shown" && isTruncated ? { ...value, isTruncated } : value
      return [{ ...fields, endedAt: toDateTime(key[1]), payload }]
    })
    if (rows.length <= limit || limit >= remaining) return { items, cursor: undefined }
    return { items, cursor: Cursor.withLabel(listed + limit, Cursor.encode(rows[limit - 1]!.key, history.prefix)) }
  }
)
