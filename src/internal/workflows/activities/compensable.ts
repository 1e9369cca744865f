/**
 * Runs an activity whose compensation must also run if the activity has no recorded success. A request can take effect
 * although its answer is late or lost, and Effect's `withCompensation` registers nothing until that answer has arrived.
 *
 * A _run_ is one pass of a process through the workflow's function. Every run registers the compensation again, and
 * gets the same value from the history, so nothing is stored here. The mark of each attempt commits before it is sent.
 * Otherwise a replay that a semaphore delays, or that a deploy has changed, could end without its compensation.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Option from "effect/Option"
import type * as Schedule from "effect/Schedule"
import * as Activity from "effect/workflow/Activity"
import * as Workflow from "effect/workflow/Workflow"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { tryOr } from "../../base/diagnostics/formatValue.ts"
import { findUnknownOption } from "../../base/options/unknownOptions.ts"
import type { Wait } from "../replay/eventLoop.ts"
import { CurrentFinalizer } from "../run/finalizers.ts"
import { CurrentFrame, type Run, type Unanswered } from "../run/runState.ts"
import { toEventKey } from "../storage/layout.ts"

/**
 * The options of `compensable`.
 *
 * @stability unstable
 */
export interface CompensableOptions<A, E, R> {
  /**
   * The options of `Activity.retry`. By default, the activity has one attempt. `while` must be true for every error after
   * which the request may have arrived, and false for a refusal. `until` is the opposite.
   */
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
   * and the request may or may not have taken effect, or may never have been sent. `cause` is that of the execution's end.
   *
   * Like the workflow's function, it can be replayed, so it does its work in activities with their own idempotency keys.
   */
  readonly compensate: (value: Option.Option<A>, cause: Cause.Cause<unknown>) => Effect.Effect<void, never, R>
}

/** Whether any run may have sent an open attempt. */
const mayBeSent = ({ loop }: Run, wait: Wait): boolean =>
  !wait.wasCancelled && (loop.marks.awaitedEarlier.has(wait.id) || !loop.unstarted.has(wait))

/** Whether the options of a retry call the error of an attempt final, which says that its request was refused. */
const isRefusal = <E>(retry: CompensableOptions<never, E, never>["retry"], exit: Exit.Exit<unknown, E>): boolean =>
  Exit.isFailure(exit) && !Cause.hasDies(exit.cause) && Option.exists(
    Cause.findErrorOption(exit.cause),
    (error) => tryOr(() => retry?.while?.(error) === false || retry?.until?.(error) === true, false)
  )

export const runCompensable = Effect.fnUntraced(function*<A, E, R, R2>(
  activity: Effect.Effect<A, E, R> & { readonly name: string },
  options: CompensableOptions<A, E, R2>
) {
  const { name } = activity
  const frame = yield* CurrentFrame
  const reject = (problem: string) => Effect.die(new Error(`compensable(${formatElement(name)}): ${problem}`))
  const unknown = findUnknownOption(options, ["retry", "compensate"]) ??
    findUnknownOption(options.retry, ["schedule", "times", "while", "until"])
  if (unknown !== undefined) return yield* reject(`${unknown.option} ${unknown.problem}`)
  if (typeof name !== "string") return yield* reject("pass the activity itself, and its retries in the option retry")
  if (frame === undefined) return yield* reject("call it in a workflow that DgenWorkflow.layer is running")
  if (frame.run.loop.isDropped) return yield* Effect.interrupt
  // Each attempt of an enclosing activity would get another key, and after the end nothing would compensate the request.
  if (frame.call !== undefined || frame.run.loop.hasEnded) {
    return yield* reject("call it in the workflow's function, and not inside an activity or a compensation")
  }
  // A second call would compensate the same request twice.
  if (frame.run.loop.nextOrdinal(`~compensable/${name}`) > 1) {
    return yield* reject("it is called again: put retries in the option retry. Only different work needs its own name")
  }
  const { run } = frame
  let value = Option.none<A>()
  // The exit of the latest attempt that may have been sent. One in progress counts as interrupted.
  let latest: Exit.Exit<A, E> | undefined
  const mayBeInEffect = () => latest !== undefined && !isRefusal(options.retry, latest)
  const unanswered: Unanswered = { name, caller: yield* Effect.fiber, mayBeInEffect }
  run.unanswered.add(unanswered)
  const compensate = Effect.fnUntraced(function*(cause: Cause.Cause<unknown>) {
    const finalizer = yield* CurrentFinalizer
    if (finalizer !== undefined) finalizer.undoes = name
    yield* options.compensate(value, cause)
  })
  yield* Workflow.addFinalizer((exit) => Exit.isSuccess(exit) ? Effect.void : compensate(exit.cause))
  // An interrupt reaches a fork only when the function ends, which a finalizer can delay.
  if (run.isFinalizing) unanswered.caller!.interruptUnsafe()
  // The attempt's own fiber keeps the value, because the fiber that has started it may be interrupted.
  const request = Effect.onExit(activity, (exit) =>
    Effect.sync(() => {
      latest = exit
      value = Exit.getSuccess(exit)
    }))
  const attempt = Activity.CurrentAttempt.use((number) => {
    const earlier = latest
    latest = Exit.interrupt()
    const key = toEventKey(["step", name, number])
    run.loop.markedFirst.add(key)
    return Effect.acquireUseRelease(Effect.forkChild(request, { startImmediately: true }), Fiber.join, (fiber) => {
      const wait = run.loop.waits.get(key)
      // Without a wait, no request is open. The attempt may instead be blocked on a result that no longer decodes.
      if (wait === undefined) return Fiber.interrupt(fiber)
      if (!mayBeSent(run, wait)) return Effect.andThen(Fiber.interrupt(fiber), Effect.sync(() => latest = earlier))
      // A run that an operator has given up may have left its history here, and then never starts the attempt.
      return run.isGivenUp && run.loop.isPastHistory ? Fiber.interrupt(fiber) : Effect.asVoid(Fiber.await(fiber))
    })
  })
  // Outside `Activity.retry`, an attempt that fails under `SuspendOnFailure` never ends, and would block an interrupt.
  const { schedule, ...limits } = options.retry ?? { times: 0 }
  return yield* Effect.onExit(
    Activity.retry(attempt, { ...limits, schedule: schedule!, name }),
    (exit) =>
      Effect.sync(() => {
        unanswered.caller = undefined
        if (Exit.isSuccess(exit)) run.unanswered.delete(unanswered)
      })
  )
})
