/**
 * Requeues jobs for an operator. A requeue of a running or finished job repeats its work, so it needs the operator's consent.
 *
 * A *durable action* is a side effect that a server has requested. It waits in the server's *outbox*, a queue whose first
 * action runs as a job. A job's *parents* are the jobs that it waits for.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import type { State } from "../../../jobs/definition/layout.ts"
import type { JobScope } from "../../../jobs/definition/model.ts"
import * as Bulk from "../../../jobs/operations/bulk.ts"
import { DEAD_TOO_LONG_PROBLEM, isDeadTooLong } from "../../../jobs/operations/lateRequeues.ts"
import * as Operations from "../../../jobs/operations/operations.ts"
import { tryLoad } from "../../../jobs/storage/load.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import { JobRows } from "../../../jobs/storage/row.ts"
import { requeueAction, requeueDead } from "../../../server/features/outbox/requeue.ts"
import { parseActionJobType } from "../../../server/features/outbox/storage.ts"
import { wordingOf } from "../display/publish.ts"
import { command, say, type Text } from "../display/wording.ts"
import type { InvalidOption } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import type { Warning } from "../operation/operation.ts"
import { refusedByTarget } from "../operation/refusals.ts"
import { workflowOf } from "../shared/jobTypeNames.ts"
import { JOB_GUARD, type JobGuard, type JobGuardOptions, requireUnchanged } from "./confirmed.ts"
import { makeAdminModel } from "./jobTypes.ts"
import { type Job, onJob, pinOne } from "./oneJob.ts"
import type { Selection } from "./requeueSurvey.ts"
import { warnOfActions, warnOfAll, warnOfOne } from "./requeueWarning.ts"
import { readJobWait } from "./waits.ts"

/**
 * Returns the requeue function for the job type of a durable action, or `undefined` for other types. A requeued action
 * goes to the end of its outbox, so that two actions of one server never run concurrently.
 */
const outboxRequeueFor = (type: Tuple.Element): Bulk.ChangeJob | undefined => {
  const owner = parseActionJobType(type)
  return owner && ((jobScope, id, row) => requeueAction(jobScope, owner.name, owner.tag, String(id), row))
}

/** The order of the ids of durable actions is not the order in which their server has requested them. */
export const refuseStartOfActions = (type: Tuple.Element, startsWith: string | undefined) =>
  startsWith === undefined || parseActionJobType(type) === undefined ? Effect.void : refusedByTarget(
    "startsWith",
    say`cannot select durable actions, which would then run out of order. Use ${command("durableActions.requeueAll")}`
  )

/** Dead durable actions have their own requeue, which keeps the order of each server's actions. */
const actionInOrder = (type: Tuple.Element, { prefix, state = "dead" }: Selection) =>
  state === "dead" && prefix === undefined ? parseActionJobType(type) : undefined

export const requeueAllJobs = (type: Tuple.Element, options: NonNullable<Parameters<typeof Bulk.requeueAll>[1]>) => {
  const action = actionInOrder(type, options)
  return action !== undefined
    ? requeueDead(action.name, [action.tag], options)
    : Bulk.requeueAll(makeAdminModel(type), options, outboxRequeueFor(type))
}

export const warnOfAllJobs = (type: Tuple.Element, selection: Selection): Warning => {
  const action = actionInOrder(type, selection)
  return action !== undefined
    ? warnOfActions(action.name, [action.tag], selection)
    : warnOfAll(nounOf(type), makeAdminModel(type), selection)
}

/**
 * Options of `Admin.jobs.requeue`.
 *
 * @stability unstable
 */
export interface RequeueJobOptions extends Operations.RequeueOptions, JobGuardOptions {
  /** The state that the job must be in. Default: pending or dead. */
  readonly state?: State | undefined
}

export const force = Input.flag("Also requeue what has been dead for over 30 days, whose work can happen twice")

export const REQUEUE_OPTIONS = {
  ...JOB_GUARD,
  state: Input.described(JOB_GUARD.state, "The state that the job must be in. A running or finished job needs it"),
  force
}

/** A tool must not consent for the operator, so it passes on only the state `dead`. */
export const pinRequeue = (job: Job) =>
  Effect.map(pinOne(job), ({ asOf, state }) => state === "dead" ? { asOf, state } : { asOf })

const refuseState = (actual: State, expected: string, advice: Text): Effect.Effect<never, InvalidOption> =>
  refusedByTarget("id", say`refers to a job that is ${actual}, not ${expected}, so nothing was changed. ${advice}`)

/** A job can start or succeed while an operator confirms its requeue. Only naming that state allows a repetition of its work. */
const requireConsent = (actual: State, named: State | undefined): Effect.Effect<void, InvalidOption> => {
  const repeatsWork = actual === "running" || actual === "finished"
  if (!repeatsWork || named === actual) return Effect.void
  const advice = `To repeat its work even after a success, requeue it with the state "${actual}" (--state ${actual})`
  return refuseState(actual, named ?? "pending or dead", advice)
}

const requireNamedState = (actual: State, named: State = actual): Effect.Effect<void, InvalidOption> =>
  named === actual ? Effect.void : refuseState(actual, named, say`Check the job again with ${command("jobs.get")}`)

/** Resubmits a job. A durable action that has ended is requeued through its outbox instead. */
export const requeueJob = onJob(Effect.fnUntraced(function*(
  jobScope: JobScope,
  { asOf, force, id, state, type }: Job & JobGuard & Operations.RequeueOptions
) {
  const { model, tx } = jobScope
  const row = yield* tryLoad(jobScope, id)
  // The job is missing or its row is damaged.
  if (typeof row !== "object") return yield* Operations.resubmit(model, id)
  const requeueInOutbox = outboxRequeueFor(type)
  if (requeueInOutbox && row.state === "running") {
    return yield* refusedByTarget(
      "id",
      "refers to a durable action that is running, and could then succeed twice. Wait for the end of its attempt"
    )
  }
  yield* requireConsent(row.state, state)
  yield* requireNamedState(row.state, state)
  yield* requireUnchanged(row, { asOf })
  if (!force && isDeadTooLong(jobScope, row)) return yield* refusedByTarget("id", DEAD_TOO_LONG_PROBLEM)
  if (requeueInOutbox && hasEnded(row.state)) {
    return yield* Effect.as(requeueInOutbox(jobScope, id, row), "pending" as State)
  }
  if (row.state === "dead") {
    if (yield* Operations.requeue(model, id, { force })) return "pending"
    return yield* refusedByTarget(
      "id",
      "refers to a job whose parent is dead. Requeue or remove the parent first"
    )
  }
  // `resubmit` keeps a pending job's due time unless it is given one, so pass the present to run the job now. The job
  // of a workflow execution keeps its time, which only the workflow engine may choose.
  const isDelayed = row.state === "pending" && row.scheduledAt > tx.timeMillis && workflowOf(type) === undefined
  return yield* Operations.resubmit(model, id, isDelayed ? { scheduledAt: tx.timeMillis } : {})
  // These errors cannot occur, because no data is passed and the age of a dead job was checked.
}, Effect.catchTag(["InvalidData", "JobTooLarge", "DeadTooLong"], Effect.die)))

export const nounOf = (type: Tuple.Element) => parseActionJobType(type) === undefined ? "job" : "durable action"

export const warnOfJob = onJob((jobScope, { id, type }: Job) =>
  Effect.map(
    tryLoad(jobScope, id),
    (row) => typeof row === "object" ? warnOfOne(nounOf(type), row, jobScope.tx.timeMillis) : undefined
  )
)

/** A requeue makes a job due, but ends no pause and lifts no limit. */
export const describeWait = onJob(Effect.fnUntraced(function*(jobScope: JobScope, { id }: Job) {
  const row = yield* JobRows.of(jobScope.keys).get(jobScope.tx, [id], "snapshot")
  const wait = row && (yield* readJobWait(jobScope, row))
  return wait === undefined || wait.kind === "slot" ? undefined : say`It still waits for ${wordingOf(wait, "message")}.`
}))
