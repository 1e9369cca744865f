/**
 * Admin operations on the audit trail, the record of who has changed what through the CLI or the dashboard
 * (`auditedMutation.ts` writes it). They list it, set its retention, and erase an id from it, because an id can be
 * personal data.
 */
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as RegExps from "effect/RegExp"
import * as Schema from "effect/Schema"
import type { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Options from "../../../base/options/options.ts"
import type { UnstableShape } from "../../../base/platform/unstableShape.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import * as Trail from "../../../store/monitoring/auditRows.ts"
import * as Table from "../../../store/table/table.ts"
import type { Tenant } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { formatDuration, plural } from "../display/format.ts"
import { formatJson } from "../display/tupleSyntax.ts"
import { toOptionalDateTime } from "../display/values.ts"
import type { InvalidOption } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import type { ListOptions } from "../operation/listOptions.ts"
import * as Operation from "../operation/operation.ts"
import { runTransaction, type ScanPage } from "../operation/scan.ts"
import { warnOfErasure, warnOfRetention } from "./warnings.ts"

/**
 * The record of a mutation that was requested through the CLI or the dashboard. Its `outcome` is one of:
 *
 * - `started`: it is still running, or its process has crashed or lost the store.
 * - `succeeded`, `failed` or `interrupted`.
 * - `denied`: the dashboard's `authorize` has refused it.
 *
 * A mutation of one transaction has taken effect only if it has `succeeded`. One that runs several, such as `servers.kill`,
 * `servers.purge` or `jobs.removeAll`, can have done some or all of its work unless it was `denied`.
 *
 * @stability unstable
 */
export interface AuditRow {
  /** Consecutive within a tenant, so a gap means that a record is damaged or was deleted by hand. */
  readonly number: number
  readonly tool: "cli" | "dashboard"
  /** The result of the dashboard's `identify`, or the operating system's account that ran the CLI. */
  readonly user: string | undefined
  /** The network address of the dashboard's client, which can be a proxy, or the name of the machine that ran the CLI. */
  readonly host: string | undefined
  /** Such as `servers.kill`. */
  readonly operation: string
  /**
   * The arguments and options as texts of up to 2,000 characters, such as `{ definition: "Cart", tuid: '["ada"]' }`. Times
   * and durations are in milliseconds. It has no payload, no idempotency key and no id that the mutation erases.
   *
   * It also says what an id stands for: `message` is the tag of a message or a dead letter, `action` that of a durable action, and
   * `definition` and `tuid` name the server of an action or of a skipped event.
   */
  readonly input: Readonly<Record<string, string>>
  /** Whether `input` lacks fields that were erased, or were rejected as unknown or invalid. */
  readonly isRedacted: boolean
  /** By the clock of the tool's process. */
  readonly startedAt: DateTime.Utc
  readonly endedAt: DateTime.Utc | undefined
  readonly outcome: "started" | "succeeded" | "failed" | "interrupted" | "denied"
  /**
   * How many objects were changed, or whether anything was, if the mutation returns that. If a bulk operation has not
   * succeeded, it has changed at least this many so far.
   */
  readonly result: number | boolean | undefined
  /** The tag of a failure, such as `NameNotFound`, or `Defect`. */
  readonly error: string | undefined
}

/**
 * The filter of `Admin.audit.list`. A record must match all its options. The texts ignore case.
 *
 * @stability unstable
 */
export interface AuditFilter {
  /** A part of the operation's name, such as `jobs.` or `remove`. The CLI's spelling `jobs remove-all` matches too. */
  readonly operation?: string | undefined
  /** A part of any value of the input, such as an id. */
  readonly contains?: string | undefined
  /** A part of the user's name. */
  readonly user?: string | undefined
  readonly outcome?: AuditRow["outcome"] | undefined
}

/** The type of `Admin.audit`. */
export interface AuditAdmin {
  /**
   * Returns a page of records, newest first. `limit` is from 1 to 1,000 and defaults to 100. A filter examines up to 1,000 records
   * for a page, so a page can be empty and still have a `cursor`.
   */
  readonly list: (
    options?: AuditFilter & ListOptions
  ) => Effect.Effect<UnstableShape<ScanPage<AuditRow>>, InvalidOption, Transaction>

  /**
   * Sets for how long the tenant keeps its records: at least 1 day, and by default 400 days. Deletes all older records, and
   * returns their number. The newest record stays until there is another, so that the numbering continues. Each new record
   * deletes up to eight expired ones. Runs its own transactions.
   */
  readonly setRetention: (retention: Duration.Input) => Effect.Effect<number, InvalidOption | BackendError, Tenant>

  /**
   * Removes the fields that contain `id` as a whole word from the input of all records, and returns the number of those
   * records. `ada` matches `welcome-ada`, but not `adam`. Use it for the ids of jobs and executions: a purge already erases
   * those of its servers. Reads the whole trail, in its own transactions.
   */
  readonly erase: (id: string) => Effect.Effect<number, InvalidOption | BackendError, Tenant>
}

const MIN_RETENTION_MILLIS = 24 * 3_600_000

const toRow = ({ key: [number], value: record }: Table.Intact<readonly [number], Trail.AuditRecord>): AuditRow => ({
  number,
  tool: record.tool,
  user: record.user,
  host: record.host,
  operation: record.operation,
  input: record.input,
  isRedacted: record.isErased === true,
  startedAt: toDateTime(record.startedMillis),
  endedAt: toOptionalDateTime(record.endedMillis),
  outcome: record.outcome,
  result: record.result,
  error: record.error
})

/** Number of records that a filter examines for one page. */
const MAX_SCANNED = 1_000

const includesText = (text: string, part: string): boolean => text.toLowerCase().includes(part.toLowerCase())

const matches = (record: Trail.AuditRecord, { contains, operation, outcome, user }: AuditFilter): boolean =>
  (operation === undefined || includesText(record.operation, operation.replaceAll("-", "").replace(" ", "."))) &&
  (contains === undefined || Object.values(record.input).some((text) => includesText(text, contains))) &&
  (user === undefined || includesText(record.user ?? "", user)) &&
  (outcome === undefined || record.outcome === outcome)

const listRecords = Effect.fnUntraced(function*(
  { cursor, limit, scanLimit, ...filter }: AuditFilter & ListOptions & Readonly<Record<"limit" | "scanLimit", number>>
): Effect.fn.Return<ScanPage<AuditRow>, InvalidOption, Transaction> {
  const tx = yield* CurrentAttempt
  const read = (count: number) => Trail.AuditRecords.in(tx.prefix, []).page(tx, { cursor, limit: count, reverse: true })
  const select = (rows: ReadonlyArray<Table.Row<readonly [number], Trail.AuditRecord>>) =>
    rows.filter(Table.isIntact).filter(({ value }) => matches(value, filter))
  const isFiltered = (filter.contains ?? filter.operation ?? filter.outcome ?? filter.user) !== undefined
  let page = yield* read(isFiltered ? tx.pageSize(scanLimit) : limit)
  // The cursor must lead to the first match that does not fit.
  const firstLeft = select(page.items)[limit]
  if (firstLeft !== undefined) page = yield* read(page.items.indexOf(firstLeft))
  return { items: select(page.items).map(toRow), scanned: page.items.length, cursor: page.cursor }
})

const setRetention = Effect.fnUntraced(function*(
  { onProgress, retention }: { readonly retention: number } & Operation.WithProgress
) {
  yield* runTransaction((tx) => Effect.sync(() => Trail.AuditRetention.in(tx.prefix, []).set(tx, [], retention)))
  let total = 0
  while (true) {
    const count = yield* runTransaction((tx) => Trail.deleteExpiredRecords(tx, Trail.RECORDS_PER_TRANSACTION))
    total += count
    onProgress?.(total)
    if (count === 0) return total
  }
})

/** Returns the pattern of an id as a whole word. A tuid or a job id is recorded with the escapes of JSON. */
const toWord = (id: string): RegExp => {
  const spellings = [sanitizeText(id), formatJson(id).slice(1, -1)].map(RegExps.escape).join("|")
  return new RegExp(`(?<![\\p{L}\\p{N}])(?:${spellings})(?![\\p{L}\\p{N}])`, "u")
}

const erase = Effect.fnUntraced(function*({ id, onProgress }: { readonly id: string } & Operation.WithProgress) {
  const word = toWord(id)
  const withoutId = (record: Trail.AuditRecord) =>
    Trail.keepInput(record, Object.keys(record.input).filter((name) => !word.test(record.input[name]!)))
  const hasId = ({ input }: Trail.AuditRecord) => Object.values(input).some((text) => word.test(text))
  const erasePage = Effect.fnUntraced(function*(tx: Attempt, cursor: string | undefined) {
    const page = yield* Trail.AuditRecords.in(tx.prefix, []).page(tx, { cursor, limit: Trail.RECORDS_PER_TRANSACTION })
    const numbers = page.items.filter(Table.isIntact).filter(({ value }) => hasId(value)).map(({ key }) => key[0])
    yield* Effect.forEach(numbers, (number) => Trail.updateRecord(tx, number, withoutId), { concurrency: 16 })
    return { ...page, erased: numbers.length }
  })
  // Make the appends in progress retry. Otherwise the record of a denied mutation, prepared while the id's object still
  // existed, could commit after the scan and store the id again.
  yield* runTransaction((tx) => Effect.sync(() => Trail.restartAppends(tx)))
  let erased = 0
  let examined = 0
  let cursor: string | undefined
  do {
    const page = yield* runTransaction((tx) => erasePage(tx, cursor))
    erased += page.erased
    examined += page.items.length
    onProgress?.(erased, examined)
    cursor = page.cursor
  } while (cursor !== undefined)
  return erased
})

const formatInput = ({ input, isRedacted }: AuditRow): string => {
  const fields = Object.entries(input).map(([name, text]) => `${name}=${text}`)
  if (isRedacted) fields.push("(redacted)")
  return fields.join(" ")
}

/** The dashboard offers only the list, so its users cannot remove their own traces. */
export const auditOperations = {
  list: Operation.list("audit.list", {
    description: "List who has changed what through the CLI or the dashboard, newest first",
    options: {
      operation: Input.optional(Input.text("Only operations whose name contains this text, such as jobs.remove")),
      contains: Input.optional(Input.text("Only records whose input contains this text, such as an id")),
      user: Input.optional(Input.text("Only users whose name contains this text")),
      outcome: Input.optional(Input.oneOf(Trail.AuditRecord.fields.outcome.literals, "Only records with this outcome")),
      scanLimit: { ...Input.limit(MAX_SCANNED, MAX_SCANNED), syntax: undefined }
    },
    limit: { default: 100, max: 1_000 },
    run: listRecords,
    columns: (row) => ({
      NUMBER: row.number,
      TIME: row.startedAt,
      USER: row.user ?? "?",
      HOST: row.host,
      TOOL: row.tool,
      OPERATION: row.operation,
      OUTCOME: row.outcome,
      RESULT: row.error ?? row.result,
      INPUT: formatInput(row)
    })
  }),
  setRetention: Operation.mutation("audit.setRetention", {
    description: "Set for how long audit records are kept (default: 400 days), and delete the older ones",
    arguments: [["retention", Input.duration("Such as \"2200 days\"", Options.finiteDuration(MIN_RETENTION_MILLIS))]],
    hasNoEndpoint: true,
    ownsTransactions: true,
    warn: ({ retention }) => warnOfRetention(retention),
    confirm: ({ retention }) => `Permanently delete audit records once they are ${formatDuration(retention)} old?`,
    run: setRetention,
    report: (count) => `Set the retention, and deleted ${plural(count, "audit record")}.`
  }),
  erase: Operation.mutation("audit.erase", {
    description: "Permanently remove an id from all audit records. Reads the whole trail",
    arguments: [[
      "id",
      Input.asPrivate(
        Input.fromRule(Options.rule(Schema.NonEmptyString, "a non-empty string"), "text", "An id, such as user-7")
      )
    ]],
    hasNoEndpoint: true,
    ownsTransactions: true,
    warn: ({ id }) => warnOfErasure(toWord(id)),
    confirm: ({ id }) => `Permanently remove ${formatJson(id)} from all audit records?`,
    run: erase,
    report: (count) => `Erased the id from ${plural(count, "audit record")}.`
  })
}
