/** A _task_ is a side effect of a workflow's function: an activity, or an operation that is recorded like one (`tasks.ts`). */
import type * as Fiber from "effect/Fiber"
import type * as Workflow from "effect/workflow/Workflow"
import type { Wait } from "../replay/eventLoop.ts"
import type { FiberStates } from "../replay/fiberStates.ts"

/** A task that runs in a fiber of its own. */
export interface Task {
  /** The event loop's record of the fibers that await the task's end. */
  readonly wait: Wait
  readonly fibers: FiberStates
  readonly startedAt: number
  /** The activity inside which the task runs. */
  readonly caller: Task | undefined
  /** When the task, or one inside it, last committed a transaction with `checkLeaseTx`. */
  progressAt?: number
  /** The event keys of the activities and clocks that its body has used since it last began (`reusedNames.ts`). */
  readonly nestedKeys: Set<string>
  /** The idempotency keys that its body has derived, as the step's entry stores them. */
  providerKeys?: Array<string>
  /** Set if its body, or a task inside it, has executed a workflow. */
  hasExecuted?: true
  hasEnded: boolean
  /** Set if the run stops because of this task or one inside it. Its end is then not recorded. */
  isRefused?: true
  /** Set if the task has suspended the execution instead of ending. */
  suspended?: Workflow.Suspended
}

/** Says who waits: the function, whose events a replay must deliver in the same order, or the activity `caller`. */
export const placeOf = (caller: Task | undefined) => ({ isOrdered: caller === undefined, within: caller?.wait.key })

/** A cancelled task that is still running its finalizers, with its fiber. */
export type CancelledTask = readonly [Task, Fiber.Fiber<unknown, unknown>]

/** Returns the task of the function itself, inside which `task` runs. */
export const outermost = (task: Task): Task => task.caller === undefined ? task : outermost(task.caller)
