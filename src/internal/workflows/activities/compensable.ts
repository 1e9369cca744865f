/**
 * Runs an activity whose compensation must also run if the activity has no recorded success. A request can take effect
 * although its answer is late or lost, and Effect's `withCompensation` registers nothing until that answer has arrived.
 *
 * A _run_ is one pass of a process through the workflow's function. Every run registers the compensation again, and
 * gets the same value from the history, so nothing is stored here.
 */
import type * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Option from "effect/Option"
import type * as Schedule from "effect/Schedule"
import * as Activity from "effect/workflow/Activity"
import * as Workflow from "effect/workflow/Workflow"
import { WorkflowInstance } from "effect/workflow/WorkflowEngine"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { findUnknownOption } from "../../base/options/unknownOptions.ts"
import { CurrentFrame, type Run } from "../run/runState.ts"
import { toEventKey } from "../storage/layout.ts"

/**
 * The options of `compensable`.
 *
 * @stability unstable
 */
export interface CompensableOptions<A, E, R> {
  /** The options of `Activity.retry`. By default, the activity has one attempt. */
  readonly retry?:
    | {
      readonly schedule?: Schedule.Schedule<unknown, E> | undefined
      readonly times?: number | undefined
      readonly while?: ((error: E) => boolean) | undefined
      readonly until?: ((error: E) => boolean) | undefined
    }
    | undefined
  /**
   * Undoes the activity. `value` is its result after a recorded success. Otherwise, also after a refusal, it is `None`,
   * and the request may or may not have taken effect. `cause` is that of the execution's end.
   *
   * Like the workflow's function, it can be replayed, so it does its work in activities with their own idempotency keys.
   */
  readonly compensate: (value: Option.Option<A>, cause: Cause.Cause<unknown>) => Effect.Effect<void, never, R>
}

/**
 * Whether an interruption must wait for an attempt. The exceptions follow from an operator's unsafe interrupt, which
 * would otherwise have to end the execution without any compensation.
 */
const mustEnd = ({ isGivenUp, loop }: Run, name: string, attempt: number): boolean => {
  const wait = loop.waits.get(toEventKey(["step", name, attempt]))
  // Without a wait, no request is open. The attempt may instead be blocked on a result that no longer decodes.
  if (wait === undefined || wait.wasCancelled) return false
  // A run that is given up may have left its history here, and then never starts the attempt.
  return !(isGivenUp && loop.isPastHistory)
}

export const runCompensable = Effect.fnUntraced(function*<A, E, R, R2>(
  activity: Effect.Effect<A, E, R> & { readonly name: string },
  options: CompensableOptions<A, E, R2>
) {
  const { name } = activity
  const [frame, { scope }] = [yield* CurrentFrame, yield* WorkflowInstance]
  const reject = (problem: string) => Effect.die(new Error(`compensable(${formatElement(name)}): ${problem}`))
  const unknown = findUnknownOption(options, ["retry", "compensate"]) ??
    findUnknownOption(options.retry, ["schedule", "times", "while", "until"])
  if (unknown !== undefined) return yield* reject(`${unknown.option} ${unknown.problem}`)
  if (typeof name !== "string") return yield* reject("pass the activity itself, and its retries in the option retry")
  if (frame === undefined) return yield* reject("call it in a workflow that DgenWorkflow.layer is running")
  if (frame.run.loop.isDropped) return yield* Effect.interrupt
  // Each attempt of an enclosing activity would get another key, and a closed scope would compensate before the request.
  if (frame.call !== undefined || scope.state._tag === "Closed") {
    return yield* reject("call it in the workflow's function, and not inside an activity or a compensation")
  }
  // A second call would compensate the same request twice.
  if (frame.run.loop.nextOrdinal(`~compensable/${name}`) > 1) {
    return yield* reject("it is called again: put retries in the option retry. Only different work needs its own name")
  }
  let value = Option.none<A>()
  // A forked caller can outlive the function, and must not send a request during the compensation or after it.
  const callers = new Set([yield* Effect.fiber])
  const compensate = (cause: Cause.Cause<unknown>) =>
    Effect.flatMap(Fiber.interruptAll(callers), () => options.compensate(value, cause))
  yield* Workflow.addFinalizer((exit) => Exit.isSuccess(exit) ? Effect.void : compensate(exit.cause))
  // The attempt's own fiber keeps the value, because the fiber that has started it may be interrupted.
  const request = Effect.tap(activity, (result) => Effect.sync(() => value = Option.some(result)))
  const attempt = Effect.acquireUseRelease(
    Effect.forkChild(request, { startImmediately: true }),
    Fiber.join,
    (fiber) =>
      Activity.CurrentAttempt.use((number) =>
        mustEnd(frame.run, name, number) ? Effect.asVoid(Fiber.await(fiber)) : Fiber.interrupt(fiber)
      )
  )
  // Outside `Activity.retry`, an attempt that fails under `SuspendOnFailure` never ends, and would block an interrupt.
  const { schedule, ...limits } = options.retry ?? { times: 0 }
  const attempts = Activity.retry(attempt, { ...limits, schedule: schedule!, name })
  return yield* Effect.ensuring(attempts, Effect.sync(() => callers.clear()))
})
