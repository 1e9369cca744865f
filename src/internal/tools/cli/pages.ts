/** Prints lists that span several transactions, as selected by `--limit`, `--all` and `--cursor`. */
import * as Effect from "effect/Effect"
import { BatchSize } from "../../runtime/batchSize.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { collectPages, type PageReader, type ScanPage } from "../admin/scan.ts"
import { failUsage, type UsageError } from "./errors.ts"
import { type Column, progress, writeJson, writeNote, writeRows } from "./output.ts"
import { inTenant } from "./stores.ts"

/** Maximum time to scan before the rows found so far are printed, in milliseconds. */
const FLUSH_INTERVAL_MILLIS = 1_000

type PageFlags = Parameters<typeof inTenant>[0] & {
  readonly all: boolean
  readonly limit: number | undefined
  readonly cursor: string | undefined
  readonly json: boolean
}

interface List<Row, E> {
  readonly columns: ReadonlyArray<Column<Row>>
  readonly page: PageReader<Row, E>
  /** Number of rows to print without `--limit` or `--all`. */
  readonly defaultLimit: number
  /** Maximum number of rows per transaction. */
  readonly pageLimit: number
}

/** Returns the maximum number of rows to print, from `--limit` and `--all`. */
export const resolveLimit = (
  { all, limit }: { readonly all: boolean; readonly limit: number | undefined },
  fallback: number
): Effect.Effect<number, UsageError> =>
  limit !== undefined && limit < 1
    ? failUsage("--limit must be at least 1")
    : Effect.succeed(all ? Infinity : limit ?? fallback)

/** Opens the tenant and prints a list, page by page, followed by the number of rows scanned and the next cursor. */
export const printPages = <Row, E>(flags: PageFlags, list: List<Row, E>) =>
  Effect.flatMap(resolveLimit(flags, list.defaultLimit), (limit) => inTenant(flags, printUpTo(limit, flags, list)))

const printUpTo = Effect.fnUntraced(function*<Row, E>(limit: number, { cursor, json }: PageFlags, list: List<Row, E>) {
  const tenant = yield* CurrentTenant
  const bar = yield* progress
  const pageSize = new BatchSize(list.pageLimit)
  let scanned = 0
  let shown = 0
  do {
    const bounds = {
      limit: Math.min(limit - shown, list.pageLimit),
      scanLimit: Infinity,
      timeLimitMillis: FLUSH_INTERVAL_MILLIS,
      cursor
    }
    const page: ScanPage<Row> = yield* collectPages(tenant, pageSize, list.page, bounds)
    scanned += page.scanned
    cursor = page.cursor
    if (page.items.length > 0) yield* bar.end
    yield* writeRows(page.items, list.columns, json)
    shown += page.items.length
    bar.show(`scanned ${scanned.toLocaleString("en")}, found ${shown.toLocaleString("en")}`)
  } while (cursor !== undefined && shown < limit)
  yield* bar.end
  if (json) return yield* writeJson({ scanned, cursor: cursor ?? null })
  const more = cursor === undefined ? "" : ` There may be more: --cursor ${cursor}`
  yield* writeNote(`${shown.toLocaleString("en")} shown, ${scanned.toLocaleString("en")} scanned.${more}`)
})
