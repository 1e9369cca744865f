/** Refuses, inside an activity, what every replay must do again. A replay skips an activity that has ended or was cancelled. */
import * as Effect from "effect/Effect"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import type { AnyFiber } from "../run/fiberTree.ts"
import type { Run } from "../run/runState.ts"
import type { Task } from "../run/task.ts"
import type { ServerCall, Site } from "../run/watchers.ts"
import { formatEvent } from "../storage/layout.ts"
import { judge } from "./policy.ts"

export const refuseInActivity = (run: Run, task: Task, fiber: AnyFiber, problem: string): Effect.Effect<never> => {
  const verdict = judge(run, "insideActivity", run.isUndoing(fiber))
  if (verdict === "fail") return run.stops.failStrictly(problem)
  return verdict === "stop" ? run.stops.refuseTask(task, problem) : Effect.die(new Error(problem))
}

/** After a crash, nobody would withdraw the call, and its handler could run after the function has gone on without it. */
export const checkCallSite = (run: Run, { fiber, task }: Site, { name }: ServerCall): Effect.Effect<void> => {
  if (task === undefined) return Effect.void
  const problem =
    `the call ${formatElement(name)} is inside ${formatEvent(task.wait.key)}. Move it to the workflow's ` +
    "function or to a compensation"
  return refuseInActivity(run, task, fiber, problem)
}
