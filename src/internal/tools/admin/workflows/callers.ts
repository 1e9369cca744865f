/**
 * Lists the executions that wait for a server's reply, so that an operator sees whom a stuck server holds up. The server
 * has a row for each of them, its _open call_. All reads are bounded snapshot reads.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toCallPart } from "../../../executions/callNames.ts"
import type { ReplyAddress } from "../../../executions/replies.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { OpenCalls } from "../../../server/storage/rows/openCalls.ts"
import { isIntact } from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { isUnfinished, peekState } from "../../../workflows/storage/layout.ts"
import { receiptOf, sendingOf } from "../../../workflows/storage/serverCalls.ts"
import type { LookupError } from "../operation/errors.ts"
import type * as Input from "../operation/input.ts"
import type { ScanPage } from "../operation/scan.ts"
import { findServer } from "../servers/list.ts"
import { mayShowKeys } from "../shared/workflowLookup.ts"
import { type CallRow, readOpenCall } from "./calls.ts"
import { type ExecutionRow, toExecutionRow } from "./list.ts"
import { readStored } from "./steps.ts"

/**
 * An execution that waits for the reply to a `DgenWorkflow.call`, as returned by `Admin.workflows.callers`.
 *
 * @stability unstable
 */
export interface CallerRow extends ExecutionRow {
  readonly call: CallRow
  readonly sentAt: DateTime.Utc
}

/** An open call can outlive its execution, whose id another may have taken since. */
const readCaller = Effect.fnUntraced(function*(
  tx: Attempt,
  { id, reply, startedAt, workflow }: ReplyAddress
): Effect.fn.Return<ReadonlyArray<CallerRow>> {
  const [address, round] = [{ workflow, id }, toCallPart(reply)]
  if (round === undefined) return []
  const [state, showsKey, sending] = yield* allReads([
    peekState(tx, address),
    mayShowKeys(tx, workflow),
    readStored({ tx, address, values: false }, "history", sendingOf(round))
  ])
  const receipt = receiptOf(sending?.entry)
  if (!isUnfinished(state) || state.startedAt !== startedAt || receipt === undefined) return []
  const call = yield* readOpenCall(tx, round.name, receipt)
  return [{ ...toExecutionRow(address, state, showsKey), call, sentAt: toDateTime(sending!.entry!.at) }]
})

export const listCallers = Effect.fnUntraced(function*(
  input: Input.Server & { readonly limit: number; readonly cursor: string | undefined }
): Effect.fn.Return<ScanPage<CallerRow>, LookupError, Transaction> {
  const { keys, tx } = yield* findServer(input)
  const { cursor, items } = yield* OpenCalls.of(keys).page(tx, { limit: input.limit, cursor: input.cursor })
  const callers = yield* allReads(items.filter(isIntact).map(({ value }) => readCaller(tx, value)))
  return { items: callers.flat(), scanned: items.length, cursor }
})
