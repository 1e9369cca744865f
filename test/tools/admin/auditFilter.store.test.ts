/** Tests the filter of the audit trail. */
import { assert, describe } from "@effect/vitest"
import { Array as Arr, Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { appendRecord, type AuditRecord } from "../../../src/internal/store/monitoring/auditRows.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { AuditFilter } from "../../../src/internal/tools/admin/audit/operations.ts"
import { makeTests } from "../../server/support.ts"
import { inBatches } from "../../support/inBatches.ts"
import { storeSuite } from "../../support/storeSuite.ts"

const append = (records: ReadonlyArray<Partial<AuditRecord>>) =>
  inBatches(
    records,
    (record) =>
      withAttempt((tx) =>
        appendRecord(tx, {
          tool: "cli",
          operation: "jobs.pause",
          input: {},
          startedMillis: tx.timeMillis,
          outcome: "succeeded",
          ...record
        })
      )
  )

const list = (options: AuditFilter & { readonly limit?: number; readonly cursor?: string | undefined }) =>
  Effect.map(
    Tenant.transact(Admin.audit.list(options)),
    (page) => ({ ...page, numbers: page.items.map(({ number }) => number) })
  )

storeSuite((name, backend) => {
  const test = makeTests(backend, "audit-filter")

  describe(`${name}: the filter of the audit trail`, () => {
    test(
      "a record must match all options, and a cursor continues with the next match",
      Effect.gen(function*() {
        yield* append([
          { operation: "jobs.removeAll", user: "Ada", input: { prefix: `["Initech"]` } },
          { operation: "servers.kill", user: "ada", outcome: "denied" },
          { operation: "jobs.remove", user: "bob", input: { id: `"initech-7"` } },
          {}
        ])
        const cases: ReadonlyArray<readonly [AuditFilter, ReadonlyArray<number>]> = [
          [{ operation: "jobs.remove" }, [3, 1]],
          [{ operation: "jobs remove-all" }, [1]],
          [{ contains: "initech" }, [3, 1]],
          [{ user: "ada" }, [2, 1]],
          [{ user: "ada", outcome: "denied" }, [2]],
          [{ user: "eve" }, []]
        ]
        for (const [filter, numbers] of cases) assert.deepStrictEqual((yield* list(filter)).numbers, numbers)
        const first = yield* list({ contains: "initech", limit: 1 })
        const second = yield* list({ contains: "initech", limit: 1, cursor: first.cursor })
        assert.deepStrictEqual([first.numbers, second.numbers, second.cursor], [[3], [1], undefined])
        assert.propertyVal(yield* Effect.flip(list({ outcome: "ok" as never })), "option", "outcome")
      })
    )

    test.slow(
      "a page examines at most 1,000 records",
      Effect.gen(function*() {
        yield* append([{ user: "ada" }, ...Arr.replicate({}, 1_000)])
        const first = yield* list({ user: "ada" })
        assert.deepStrictEqual([first.numbers, first.scanned], [[], 1_000])
        assert.deepStrictEqual((yield* list({ user: "ada", cursor: first.cursor })).numbers, [1])
      })
    )
  })
})
