/**
 * Implements `workflows stop-all`, which stops the unfinished executions that have recorded a given activity, without
 * compensating. If a bad deployment made that activity return wrong results, this keeps the executions from acting on
 * them until a retry discards them.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { CurrentTenant } from "../../../store/tenant/service.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import { CurrentAttempt } from "../../../store/transaction/service.ts"
import * as Layout from "../../../workflows/storage/layout.ts"
import * as Executions from "../../../workflows/storage/stateMachine.ts"
import { printElement } from "../display/tupleSyntax.ts"
import * as Input from "../operation/input.ts"
import { invalidOption } from "../operation/listOptions.ts"
import type { WithProgress } from "../operation/operation.ts"
import { forEachExecution } from "./list.ts"

/**
 * The options of `Admin.workflows.stopAll`. A time that is present but `undefined` fails with `InvalidOption`.
 *
 * @stability unstable
 */
export interface StopAllOptions {
  /** Selects only the executions in which an attempt of the activity ended at or after this time. */
  readonly endedAfter?: DateTime.DateTime.Input
  /** Selects only the executions in which that attempt ended before this time. */
  readonly endedBefore?: DateTime.DateTime.Input
  /** Changes nothing, and only counts the executions. */
  readonly dryRun?: boolean | undefined
}

const endTime = (relation: string) =>
  Input.filter(
    Input.time(`Only if the activity ended ${relation} a time, such as 2030-01-31T10:00:00Z`)
  )

export const STOP_ALL_OPTIONS = {
  endedAfter: endTime("at or after"),
  endedBefore: endTime("before"),
  dryRun: Input.flag("Only count the executions")
}

type StopInput = Input.Decoded<typeof STOP_ALL_OPTIONS> & { readonly workflow: string; readonly activity: string }

export const isStoppedFor = ({ problem }: Layout.State, activity: string): boolean =>
  problem?.activities?.includes(activity) === true

/** Returns whether the execution is selected. */
const stopIfSelected = Effect.fnUntraced(function*(address: Layout.Address, input: StopInput) {
  const { dryRun, endedAfter = -Infinity, endedBefore = Infinity } = input
  const tx = yield* CurrentAttempt
  const activity = Layout.fitToKey(input.activity) as string
  const [state, attempts] = yield* allReads([
    Layout.readState(tx, address),
    Layout.Steps.in(tx.prefix, [address.workflow, address.id]).range(tx, { within: [activity] })
  ])
  // An interrupted execution starts no further step, and a stop would only keep it from compensating.
  if (!Layout.isUnfinished(state) || state.interrupt !== "none" || isStoppedFor(state, activity)) return false
  if (!attempts.some(({ value }) => value && value.at >= endedAfter && value.at < endedBefore)) return false
  const activities = [...state.problem?.activities ?? [], activity]
  const causes = activities.map((name) => `the activity ${printElement(name)}`).join(" and ")
  const message = `${Layout.formatAddress(address)}: an operator has stopped it because of ${causes}`
  if (!dryRun) yield* Executions.stop(tx, address, state, { kind: "operator", activities, message })
  return true
})

export const stopAll = Effect.fnUntraced(function*(input: StopInput & WithProgress) {
  if ((input.endedAfter ?? -Infinity) > (input.endedBefore ?? Infinity)) {
    return yield* invalidOption("endedAfter", "must not be later than the end of the range")
  }
  const tenant = yield* CurrentTenant
  let stopped = 0
  yield* forEachExecution(
    { workflow: input.workflow, status: ["running", "suspended", "stopped"] },
    (address) =>
      Effect.map(transact(tenant, stopIfSelected(address, input)), (isSelected) => {
        if (isSelected) stopped++
      }),
    (visited) => input.onProgress?.(stopped, visited)
  )
  return stopped
})
