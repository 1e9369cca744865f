/**
 * Implements `jobs remove-all`, and the sentence that says what it has left.
 *
 * A *durable action* is a side effect that a server has requested. Only the first action of each server is a job, and
 * the others wait behind it. The tools count those as pending jobs of the action's type, so they are removed too.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import type { State } from "../../../jobs/definition/layout.ts"
import * as Bulk from "../../../jobs/operations/bulk.ts"
import { countStates } from "../../../jobs/operations/list.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import * as OutboxAdmin from "../../../server/features/outbox/admin.ts"
import { removeWaitingActions } from "../../../server/features/outbox/removeWaiting.ts"
import { parseActionJobType } from "../../../server/features/outbox/storage.ts"
import { plural } from "../problems/problem.ts"
import { makeAdminModel } from "./jobTypes.ts"

interface Selection {
  readonly state?: State
  readonly prefix?: Tuple.Tuple
  readonly onProgress?: ((count: number) => void) | undefined
}

export const removeAllJobs = Effect.fnUntraced(function*(type: Tuple.Element, selection: Selection) {
  const { onProgress, prefix, state = "pending" } = selection
  const action = parseActionJobType(type)
  // The waiting actions go first, so that none of them starts when the job before it is removed. The id of an action is
  // a string, which no prefix matches.
  const waiting = action !== undefined && state === "pending" && prefix === undefined
    ? yield* removeWaitingActions(action.name, action.tag, onProgress)
    : 0
  const jobs = yield* Bulk.removeAll(makeAdminModel(type), {
    ...selection,
    onProgress: (count) => onProgress?.(waiting + count)
  })
  return waiting + jobs
})

/**
 * Says how much work will still run. For a durable action, that includes the other actions of its definition. It says
 * nothing of the jobs that a prefix, or the state `dead` or `finished`, was meant to spare.
 */
export const describeLeft = Effect.fnUntraced(function*(type: Tuple.Element, { prefix, state }: Selection) {
  const action = parseActionJobType(type)
  if (action !== undefined) {
    const { pending, running } = yield* OutboxAdmin.counts(action.name)
    if (pending + running === 0) return undefined
    return `${sanitizeText(action.name)} still has ${plural(pending + running, "unfinished durable action")}, which ` +
      "`durable-actions list` shows."
  }
  if (prefix !== undefined || (state !== undefined && hasEnded(state))) return undefined
  const { pending, running } = yield* countStates(makeAdminModel(type))
  if (pending + running === 0) return undefined
  return `The type still has ${plural(pending, "pending job")} and ${plural(running, "running job")}.`
})
