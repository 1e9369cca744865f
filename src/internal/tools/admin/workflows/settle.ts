/**
 * Implements the list of unsettled executions, and `workflows settle` and `settle-all`, with which an operator clears them.
 * These commands undo nothing. They only record that the operator has done so.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import type { Transaction } from "../../../../Transaction.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { fitToKey } from "../../../executions/fitToKey.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { nameOfCompensation } from "../../../workflows/run/finalizers.ts"
import { readGivenUp, writeGivenUp } from "../../../workflows/storage/givenUp.ts"
import * as Layout from "../../../workflows/storage/layout.ts"
import { writeState } from "../../../workflows/storage/stateMachine.ts"
import { clearIndexEntry, clearLeftovers, isListed, readLeftovers } from "../../../workflows/storage/unsettled.ts"
import { plural } from "../display/format.ts"
import { wordingOf } from "../display/publish.ts"
import { command, flag, say } from "../display/wording.ts"
import type { NameNotFound } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import { nothingSelected, search, type Warning, type WithProgress } from "../operation/operation.ts"
import { operationRefused } from "../operation/refusals.ts"
import { runTransaction, streamRows } from "../operation/scan.ts"
import { mayShowKeys, requireWorkflow } from "../shared/workflowLookup.ts"
import * as List from "./list.ts"
import { type LeftInEffect, readUnsettled, summarize, toLeftInEffect } from "./unsettled.ts"

// --- the list ---

/**
 * An execution that is left to settle by hand. `Admin.workflows.get` says whether that can begin.
 *
 * @stability unstable
 */
export interface UnsettledRow extends List.ExecutionRow, LeftInEffect {
  /** When the execution was listed, or when its steps in the list have last changed. */
  readonly listedAt: DateTime.Utc
  /** Its first steps with their keys, in sentences. */
  readonly summary: string
}

interface Paging {
  readonly workflow?: string | undefined
  readonly limit: number
  readonly cursor: string | undefined
}

const readIndex = Effect.fnUntraced(function*(tx: Attempt, { cursor, limit, workflow }: Paging) {
  if (workflow !== undefined) yield* requireWorkflow(tx, workflow)
  const within = workflow === undefined ? [] as const : [workflow] as const
  const page = yield* Layout.UnsettledIndex.in(tx.prefix, []).page(tx, { within, cursor, limit })
  return { ...page, items: page.items.flatMap(({ key }) => key ? [{ workflow: key[0], id: key[1] }] : []) }
})

const readRow = Effect.fnUntraced(function*(tx: Attempt, address: Layout.Address) {
  const [state, leftovers, givenUp, showsKey] = yield* allReads([
    Layout.peekState(tx, address),
    readLeftovers(tx, address, "snapshot"),
    readGivenUp(tx, address, "snapshot"),
    mayShowKeys(tx, address.workflow)
  ])
  if (state === undefined || leftovers === undefined) return undefined
  const left = toLeftInEffect(state, leftovers, givenUp)
  const row = List.toExecutionRow(address, state, showsKey)
  return { ...row, ...left, listedAt: toDateTime(leftovers.at), summary: summarize(state, left) } satisfies UnsettledRow
})

/** Leaves out the entries of the index whose executions are not listed, so a page with a cursor can be short or empty. */
export const listUnsettled = Effect.fnUntraced(function*(
  paging: Paging
): Effect.fn.Return<Page<UnsettledRow>, NameNotFound, Transaction> {
  const tx = yield* CurrentAttempt
  const { cursor, items } = yield* readIndex(tx, paging)
  const rows = yield* allReads(items.map((address) => readRow(tx, address)))
  return { items: rows.filter((row) => row !== undefined), cursor }
})

// --- one execution ---

export const WARNING = "This undoes nothing. It clears the problem, forbids a retry, and lets the retention remove " +
  "the steps and keys."

export const FORCE = Input.flag("Settle even if known work is unfinished, or a request can still arrive")

/** An operator who has read the list at `listedBefore` cannot have settled a request that could still arrive then. */
type SettleInput = Layout.Address & { readonly force: boolean; readonly listedBefore?: number }

/** Returns whether anything is left to settle, and fails if it is too early. */
const checkSettle = Effect.fnUntraced(
  function*(tx: Attempt, { force, id, listedBefore = Infinity, workflow }: SettleInput) {
    const address = { workflow, id }
    const state = yield* Effect.flatMap(List.requireExecution(tx, address, "conflict"), List.requireIntact)
    const unsettled = yield* readUnsettled(tx, address, state, undefined, Math.min(listedBefore, tx.timeMillis))
    if (unsettled === undefined || unsettled.settledAt !== undefined) return false
    if (unsettled.isReady || force) return true
    const message = say`${List.sayAddress(address)} cannot be settled yet: ${
      wordingOf(unsettled, "progress")
    }. Follow the
      advice of ${command("workflows.get")}. If the rest can neither charge, refund nor ship, use
      ${flag("workflows.settle", "--force")}. Nothing was changed`
    return yield* operationRefused({ reason: "unfinished", message, ...address, status: state.status })
  }
)

export const settle = Effect.fnUntraced(function*(input: SettleInput) {
  const tx = yield* CurrentAttempt
  const address = { workflow: input.workflow, id: input.id }
  if (!(yield* checkSettle(tx, input))) return false
  const givenUp = (yield* readGivenUp(tx, address)) ?? { givenUp: [], requests: [] }
  // A provider would answer a repeated request with the booking that the operator has cancelled. This entry forbids a
  // retry, and without `canRunAgain` there is no `resume`.
  writeGivenUp(tx, address, { ...givenUp, settledAt: tx.timeMillis })
  clearLeftovers(tx, address)
  const state = yield* Layout.readState(tx, address)
  if (state?.canRunAgain) writeState(tx, address, state, { canRunAgain: false })
  return true
})

// --- many executions ---

/**
 * The options of `Admin.workflows.settleAll`. A filter that is present but `undefined` fails with `InvalidOption`.
 *
 * @stability unstable
 */
export interface SettleAllOptions {
  /** Selects only the executions that have nothing left to settle but the request or activity with this name. */
  readonly step?: string
  /**
   * Selects only the executions that were listed before this time, such as the time at which you read the list. Without
   * `force`, it skips those whose requests could still arrive at that time.
   */
  readonly listedBefore?: DateTime.DateTime.Input
  /** Also settles the executions whose work is unfinished, or whose requests can still arrive. Default: `false`. */
  readonly force?: boolean | undefined
  /** Changes nothing, and returns what would be settled. Default: `false`. */
  readonly dryRun?: boolean | undefined
}

/**
 * What `Admin.workflows.settleAll` has done, or would do in a dry run.
 *
 * @stability unstable
 */
export interface SettleAllResult {
  readonly settled: number
  /** The number of selected executions that stay listed, because `settle` has refused them. */
  readonly skipped: number
}

export const SETTLE_ALL_OPTIONS = {
  step: Input.filter(Input.text("Only executions that have nothing left to settle but this request or activity")),
  listedBefore: Input.filter(
    Input.time("Only executions that were listed before a time, such as 2030-01-31T10:00:00Z")
  ),
  force: FORCE,
  dryRun: Input.flag("Only count the executions")
}

type SettleAllInput = Input.Decoded<typeof SETTLE_ALL_OPTIONS> & WithProgress & { readonly workflow: string }

/** Number of executions that `settleAll` lists in one transaction, and that it settles at a time. */
const [PAGE_ROWS, CONCURRENCY] = [100, 8]

/** A terminated execution has run none of its finalizers, so more than one step may be left. */
const hasOnlyStep = (
  { cutOff, givenUp, omitted, requests }: LeftInEffect,
  state: Layout.State,
  step: string
): boolean =>
  state.isTerminated !== true && omitted === 0 && requests.length + cutOff.length > 0 &&
  [...requests, ...cutOff].every(({ name }) => fitToKey(name) === fitToKey(step)) &&
  givenUp.every((name) => name === fitToKey(nameOfCompensation(step)))

/** Returns whether it has settled the execution. It also deletes an entry of the index whose execution is not listed. */
const settleIfSelected = Effect.fnUntraced(function*(tx: Attempt, address: Layout.Address, input: SettleAllInput) {
  const { dryRun, force, listedBefore = Infinity, step } = input
  if (!(yield* isListed(tx, address))) {
    if (!dryRun) clearIndexEntry(tx, address)
    return false
  }
  const state = yield* Effect.flatMap(List.requireExecution(tx, address, "conflict"), List.requireIntact)
  const row = (yield* readRow(tx, address))!
  if (row.listedAt.epochMilliseconds >= listedBefore) return false
  if (step !== undefined && !hasOnlyStep(row, state, step)) return false
  const selected = { ...address, force, listedBefore }
  return yield* dryRun ? checkSettle(tx, selected) : settle(selected)
})

export const settleAll = Effect.fnUntraced(function*(input: SettleAllInput) {
  const result = { settled: 0, skipped: 0 }
  let examined = 0
  const settleOne = (address: Layout.Address) =>
    runTransaction((tx) => settleIfSelected(tx, address, input)).pipe(
      Effect.map((isSettled) => result.settled += isSettled ? 1 : 0),
      Effect.catchTag(["OperationRefused", "NameNotFound", "InvalidOption"], () => Effect.sync(() => result.skipped++))
    )
  const page = (limit: number, cursor: string | undefined) =>
    runTransaction((tx) => readIndex(tx, { workflow: input.workflow, limit, cursor }))
  yield* Stream.runForEachArray(streamRows(page, PAGE_ROWS), (addresses) =>
    Effect.map(
      Effect.forEach(addresses, settleOne, { concurrency: CONCURRENCY }),
      () => input.onProgress?.(result.settled, examined += addresses.length)
    ))
  return result as SettleAllResult
})

const WHY_SKIPPED = "whose work is unfinished or whose requests can still arrive"

/** Counts the executions with a dry run. */
export const warnOfSettleAll = (input: SettleAllInput): Effect.Effect<Warning> =>
  Effect.succeed(
    input.dryRun ? undefined : search(Effect.fnUntraced(function*(show) {
      const result = yield* settleAll({ ...input, dryRun: true, onProgress: (_, examined = 0) => show(examined) })
      const skips = result.skipped === 0 ? "" : ` It skips ${plural(result.skipped, "execution")} ${WHY_SKIPPED}.`
      return result.settled === 0
        ? nothingSelected(`Nothing matches, so this settles 0 executions.${skips}`, result)
        : `This settles ${plural(result.settled, "execution")}.${skips}`
    }))
  )

export const formatSettleAll = (
  { settled, skipped }: SettleAllResult,
  { dryRun }: Pick<SettleAllOptions, "dryRun">
): string =>
  `${dryRun ? "Would settle" : "Settled"} ${plural(settled, "execution")}` +
  (skipped === 0 ? "." : `, and skipped ${skipped} ${WHY_SKIPPED}.`)
