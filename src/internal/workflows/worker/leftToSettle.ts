/**
 * Finds what an execution may leave in effect at its end, and lists it for an operator. It is known only then, so it must
 * not stop the execution, whose callers and parents wait for its result. Nor is anything undone: only a person can tell a
 * second charge from one on which the function has relied.
 */
import * as Effect from "effect/Effect"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { toQueueJob } from "../durableQueue/jobNames.ts"
import { toOwedRequest } from "../run/compensations.ts"
import type { Run } from "../run/runState.ts"
import { formatAddress, type OwedItem, UNSETTLED } from "../storage/layout.ts"
import { toItemKey, updateRecord } from "../storage/unsettled.ts"

/** Returns the items of a run that ends its execution. `hasSucceeded` says that it compensates nothing. */
export const listOwed = (run: Run, hasSucceeded: boolean): ReadonlyArray<OwedItem> => {
  const { branches, cutOffs, finalizers, history, lease, requestNames, unanswered } = run
  const items = [...cutOffs.list(hasSucceeded), ...hasSucceeded ? branches.replaced : []]
  for (const { mayBeInEffect, name } of hasSucceeded ? unanswered : []) {
    if (mayBeInEffect()) items.push(toOwedRequest(run, "unused", name))
  }
  // `terminate` has listed all requests, and its run may not have replayed the function.
  const entries = lease.state?.isTerminated && !hasSucceeded ? [] : history.entries.values()
  for (const { isRetried, request: name } of entries) {
    if (name !== undefined && isRetried && !requestNames.has(name)) items.push(toOwedRequest(run, "discarded", name))
  }
  for (const name of finalizers.dropped) items.push({ kind: "finalizer", name, keys: [] })
  return distinct(items)
}

const distinct = (items: ReadonlyArray<OwedItem>): ReadonlyArray<OwedItem> =>
  [...Map.groupBy(items, toItemKey).values()].map(([first]) => first!)

/**
 * Writes the record in the commit that ends the execution, and returns whether the execution is listed. An execution that
 * was retried keeps the items of its earlier end, except for the requests, which each end finds again.
 */
export const recordOwed = (tx: Attempt, run: Run, items: ReadonlyArray<OwedItem>): Effect.Effect<boolean> => {
  const hasWork = items.length > 0 || run.lease.state?.mayOwe === true || run.history.get(UNSETTLED) !== undefined
  if (!hasWork) return Effect.succeed(false)
  return updateRecord(tx, run.address, (earlier) => distinct([...earlier.filter((item) => !isRequest(item)), ...items]))
}

export const isRequest = ({ kind }: OwedItem): boolean => kind === "unused" || kind === "discarded"

/** Names work that was cut off, with its keys. */
export const formatCutOff = ({ id, isKeyGuessed, keys, kind, name }: OwedItem): string => {
  if (kind === "execution") return formatAddress({ workflow: name, id: id ?? "" })
  const job = kind === "element" ? toQueueJob(name) : undefined
  if (job !== undefined) return `the job ${formatElement(job.id)} of type ${formatElement(job.type)}`
  const activity = `the activity ${formatElement(name)}`
  if (keys.length === 0) return activity
  const condition = isKeyGuessed ? `, if it calls idempotencyKey(${formatElement(name)})` : ""
  return `${activity} with the key ${keys.join(", and the key ")}${condition}`
}

/** Returns the warning for an item. */
export const describeOwed = (item: OwedItem): string => {
  const [name, key] = [formatElement(item.name), formatElement(item.keys[0] ?? "")]
  switch (item.kind) {
    case "unused":
      return `it has succeeded without the value of the compensable activity ${name}, whose request may be in effect ` +
        `and is not compensated. Ask the provider for the idempotency key ${key}. In the workflow, go on without a ` +
        "request's value only after a refusal, and never put a payment in a race"
    case "discarded":
      return `a forced retry has discarded the request ${name}, which had no answer and is not compensated. Ask ` +
        `the provider for the idempotency key ${key}`
    case "finalizer":
      return `${item.name} has failed inside an activity that has not run again, as after an interrupt, so it is ` +
        "dropped. Register compensations in the workflow's function, and not inside an activity"
    default:
      return `${formatCutOff(item)} was cut off, and may have taken effect without a compensation. Use ` +
        "DgenWorkflow.compensable, or put Effect.uninterruptible around withCompensation. Do not race such work"
  }
}
