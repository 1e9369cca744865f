/** Tests that the tools read a bounded number of rows for an execution with very many children, or a server with very many callers. */
import { assert } from "@effect/vitest"
import { Array, Effect } from "effect"
import { Admin, MemoryBackend, Tenant } from "effect-dgen"
import { toReplyName } from "../../src/internal/executions/callNames.ts"
import { OpenCalls } from "../../src/internal/server/storage/rows/openCalls.ts"
import type { Attempt } from "../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { serverKeysFor } from "../../src/internal/tools/admin/servers/list.ts"
import { keyOf, writeEntry } from "../../src/internal/workflows/storage/layout.ts"
import { harness } from "../jobs/support.ts"
import { awaitGate, start, startFlow, untilStatus } from "./observe.ts"
import { AT, call, startBank, untilCall } from "./serverCalls/bank.ts"

const { live } = harness(MemoryBackend.layer)

/** Writes the rows directly, because real executions would take many minutes. */
const writeMany = (count: number, write: (tx: Attempt, n: number) => void) =>
  Effect.forEach(
    Array.chunksOf(Array.range(1, count), 5_000),
    (numbers) => Tenant.transact(withAttempt((tx) => Effect.sync(() => numbers.forEach((n) => write(tx, n)))))
  )

type Worker = Effect.Success<ReturnType<typeof startFlow>>

/** Returns the result of an operation, and fails if it has read more than `maxRows`. */
const withinRows = Effect.fnUntraced(
  function*<A, E, R>({ counts, run }: Worker, maxRows: number, operation: Effect.Effect<A, E, R>) {
    const before = counts.rows
    const result = yield* run(operation)
    assert.isAbove(counts.rows, before)
    assert.isAtMost(counts.rows - before, maxRows)
    return result
  }
)

live(
  "the tools examine 10,000 of 100,000 children at a time, and a filter's pages reach the last",
  Effect.gen(function*() {
    const worker = yield* startFlow(awaitGate)
    const parent = { workflow: "Flow", id: yield* worker.run(start()) }
    yield* worker.run(untilStatus("suspended"))
    yield* writeMany(100_000, (tx, n) => {
      const value = n === 100_000
        ? { _tag: "Failure", cause: [{ _tag: "Fail", error: "" }] }
        : { _tag: "Success", value: "" }
      writeEntry(tx, keyOf(tx, parent, "history", ["child", "Child", String(n).padStart(6, "0")]), { at: 0, value })
    })
    yield* withinRows(worker, 400, Tenant.transact(Admin.workflows.get("Flow", "1", { limit: 100 })))
    const totals = yield* withinRows(worker, 11_000, Admin.workflows.countChildren("Flow", "1"))
    assert.deepInclude(totals, { total: 10_000, isAtLeast: true })
    const failed: Array<string> = []
    let cursor: string | undefined
    do {
      const page = yield* withinRows(
        worker,
        11_000,
        Admin.workflows.children("Flow", "1", { status: "failed", cursor })
      )
      failed.push(...page.items.map(({ id }) => id))
      cursor = page.cursor
    } while (cursor !== undefined)
    assert.deepStrictEqual(failed, ["100000"])
  })
)

live(
  "a page of a server's callers, and their count, do not read all 10,000 open calls",
  Effect.gen(function*() {
    yield* startBank()
    const worker = yield* startFlow(call("Hold", "a"))
    const { id, startedAt } = yield* Effect.andThen(worker.run(start()), worker.run(untilCall("replyTo")))
    const reply = toReplyName({ name: "a", attempt: 1, round: 1 })
    yield* writeMany(10_000, (tx, n) =>
      OpenCalls.of(serverKeysFor(tx, { name: AT[0], tuid: AT[1] }))
        .set(tx, ["sent", String(n)], { workflow: "Flow", id, startedAt: startedAt.epochMilliseconds, reply }))
    assert.lengthOf((yield* withinRows(worker, 500, Tenant.transact(Admin.workflows.callers(...AT)))).items, 50)
    const { workflowCalls } = yield* withinRows(worker, 1_100, Tenant.transact(Admin.servers.get(...AT)))
    assert.deepStrictEqual(workflowCalls, { count: 1_000, isAtLeast: true })
  })
)
