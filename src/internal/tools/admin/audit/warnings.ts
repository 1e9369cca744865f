/** Counts the audit records that an operator is about to delete or erase, because neither can be undone. */
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import * as Trail from "../../../store/monitoring/auditRows.ts"
import * as Table from "../../../store/table/table.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { plural } from "../display/format.ts"
import { type Search, search } from "../operation/operation.ts"
import { examineAll } from "../operation/scan.ts"

const countRecords = (matches: (record: Trail.AuditRecord) => boolean, describe: (records: string) => string): Search =>
  search((onProgress, isBrief) => {
    if (isBrief) return Effect.undefined
    const readPage = (limit: number, cursor: string | undefined) =>
      withAttempt((tx) => Trail.AuditRecords.in(tx.prefix, []).page(tx, { cursor, limit }))
    return examineAll(Trail.RECORDS_PER_TRANSACTION, readPage, onProgress).pipe(
      Stream.filter((row) => Table.isIntact(row) && matches(row.value)),
      Stream.runCount,
      Effect.map((count) => describe(plural(count, "audit record")))
    )
  })

export const warnOfRetention = (retentionMillis: number) =>
  withAttempt(({ timeMillis }) =>
    Effect.succeed(countRecords(
      ({ startedMillis }) => startedMillis <= timeMillis - retentionMillis,
      (records) => `This deletes ${records} now.`
    ))
  )

export const warnOfErasure = (word: RegExp): Effect.Effect<Search> =>
  Effect.succeed(countRecords(
    ({ input }) => Object.values(input).some((text) => word.test(text)),
    (records) => `This erases each field with that id from ${records}.`
  ))
