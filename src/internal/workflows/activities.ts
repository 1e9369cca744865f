/**
 * Runs activities, and records each attempt's exit as a step (rule W4). A step is durable before the workflow sees it,
 * and the workflow always sees the stored form, so the first run and a replay behave alike.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Schema from "effect/Schema"
import * as Activity from "effect/workflow/Activity"
import * as Workflow from "effect/workflow/Workflow"
import { WorkflowInstance } from "effect/workflow/WorkflowEngine"
import { hasSecret } from "../encoding/redaction.ts"
import { findPause } from "../server/dispatch/backpressure.ts"
import { logWarning } from "../telemetry/logging.ts"
import type { Transaction } from "../transaction/service.ts"
import { type Entry, expectNoEntry, formatAddress, keyOf, type Path, readEntryAt, writeEntry } from "./layout.ts"
import { recordMetric } from "./metrics.ts"
import { addressOf, backOff, findRun, type Instance, type Run } from "./run.ts"
import * as Values from "./values.ts"

/** Effect runs a short `DurableClock.sleep` as an activity whose name has this prefix. */
const SLEEP_PREFIX = "DurableClock/"

/** Releases the resources of a suspended instance. Its compensations and workflow finalizers do not run (rule W5). */
export const releaseInstance = (instance: Instance): Effect.Effect<void> => {
  // `intoResult` is the only public way to mark a scope as abandoned, which the copies of an instance rely on.
  instance.abandoned = true
  const abandoned = { ...instance, interrupted: false, suspended: false }
  const close = Effect.provideService(Workflow.intoResult(Effect.interrupt), WorkflowInstance, abandoned)
  return Effect.catchCause(close, (cause) =>
    Cause.hasInterruptsOnly(cause)
      ? Effect.void
      : logWarning(`${formatAddress(addressOf(instance))}: a finalizer failed during a suspension`, cause))
    .pipe(Effect.asVoid)
}

const requireRun = Effect.fnUntraced(function*(name: string) {
  const instance = yield* WorkflowInstance
  const address = addressOf(instance)
  const run = yield* findRun(address)
  if (run !== undefined) return { instance, run, subject: { address, name: `the result of the activity "${name}"` } }
  const problem = `the activity "${name}" must run inside a workflow that DgenWorkflow.layer is running`
  return yield* Effect.die(new Error(`${formatAddress(address)}: ${problem}`))
})

/** Commits the exit that `produce` returns together with its writes, unless the step exists. Returns the step. */
const commitStep = <E>(
  run: Run,
  path: Path,
  startedAt: number,
  produce: Effect.Effect<Values.StoredExit, E, Transaction>,
  runsUserCode: boolean
): Effect.Effect<Entry, E> => {
  const key = keyOf(run.tenant, run.address, "history", path)
  return run.commit(
    (tx) => (expectNoEntry(tx, key), readEntryAt(tx, run.address, key)),
    (tx, existing) =>
      existing !== undefined ? Effect.succeed(existing) : Effect.map(
        Effect.tap(produce, recordMetric(tx, run.address.workflow, "steps")),
        (value) => writeEntry(tx, key, { at: tx.timeMillis, startedAt, value })
      ),
    runsUserCode
  ).pipe(Effect.tap((entry) => Effect.sync(() => run.remember(path, entry))))
}

const toResult = ({ value }: Entry): Workflow.Result<unknown, unknown> =>
  new Workflow.Complete({ exit: Values.fromStoredExit(value, Values.decodeDefect) })

/** `SuspendOnFailure` turns an encoded error into a defect, which tools show. Decoding it hides its redacted parts. */
const redactCause = (subject: Values.Subject, { errorSchema }: Values.ExitSchemas, result: Workflow.Suspended) =>
  result.cause === undefined || !hasSecret(errorSchema as Schema.Top) ? Effect.succeed(result) : Effect.match(
    Values.decodeValue(subject, errorSchema, Cause.squash(result.cause)),
    {
      onFailure: () => result,
      onSuccess: (error) => new Workflow.Suspended({ cause: Cause.die(error), failed: result.failed })
    }
  )

export const executeActivity = Effect.fnUntraced(function*(activity: Activity.Any, attempt: number) {
  const { instance, run, subject } = yield* requireRun(activity.name)
  const path = ["step", activity.name, attempt] as const
  const recorded = run.get(path)
  if (recorded !== undefined) return toResult(recorded)
  yield* run.order.awaitIdle
  if (run.isAbandoned) return yield* run.abort
  if (run.isStopping) return yield* Effect.andThen(run.activities.idle, run.abort)
  if (yield* run.hasInterrupt) return new Workflow.Suspended({})
  const own = Object.assign(run.makeInstance(), { interrupted: instance.interrupted })
  const startedAt = yield* Clock.currentTimeMillis
  const schemas = activity as unknown as Values.ExitSchemas
  const record = (result: Workflow.Result<unknown, unknown>): Effect.Effect<Workflow.Result<unknown, unknown>> => {
    if (result._tag === "Suspended") return Effect.andThen(releaseInstance(own), redactCause(subject, schemas, result))
    // An `activityTx` that succeeded has recorded its step.
    const existing = run.get(path)
    if (existing !== undefined) return Effect.succeed(toResult(existing))
    const stored = Values.toStoredExit(result.exit, Values.encodeDefect)
    const exit = Values.checkStorable(subject, Values.withMask(schemas, stored))
    return Effect.map(commitStep(run, path, startedAt, Values.orDefectExit(exit), false), toResult)
  }
  // @effect-diagnostics-next-line anyUnknownInErrorContext:off
  const body = Workflow.intoResult(activity.executeEncoded as Effect.Effect<unknown, unknown>)
  // The side effect has happened, so an interruption must not discard its result.
  const step = Effect.uninterruptibleMask((restore) =>
    Effect.flatMap(restore(Effect.provideService(body, WorkflowInstance, own)), record)
  )
  return yield* activity.name.startsWith(SLEEP_PREFIX) ? run.withoutSlot(step, step) : run.activities.track(step)
})

/**
 * Returns the body of an activity that commits its step together with the writes of `execute`. A failure writes nothing,
 * and `executeActivity` then records it like that of any activity.
 */
export const transactionalBody = Effect.fnUntraced(function*<E>(
  name: string,
  schemas: Values.ExitSchemas,
  execute: Effect.Effect<unknown, E, Transaction>
) {
  const { instance, run, subject } = yield* requireRun(name)
  const path = ["step", name, yield* Activity.CurrentAttempt] as const
  const startedAt = yield* Clock.currentTimeMillis
  const isDeclared = Schema.is(schemas.errorSchema as Schema.Top)
  const produce = Effect.matchCauseEffect(execute, {
    // The cause is wrapped, so that it cannot be taken for a failure of the store.
    onFailure: (cause) => Effect.fail({ cause }),
    onSuccess: (value) => Effect.orDie(Values.encodeExit(subject, schemas, Exit.succeed(value)))
  })
  for (let pauses = 0;; pauses++) {
    const outcome = yield* Effect.result(commitStep(run, path, startedAt, produce, true))
    if (outcome._tag === "Success") {
      const exit = yield* Values.decodeExit(subject, schemas, outcome.success.value)
      return yield* exit as Exit.Exit<unknown, E>
    }
    const cause = Cause.fromReasons(
      outcome.failure.cause.reasons.map((reason) =>
        reason._tag === "Fail" && !isDeclared(reason.error) ? Cause.makeDieReason(reason.error) : reason
      )
    )
    const pause = Cause.hasFails(cause) ? undefined : findPause(cause)
    if (pause === undefined) return yield* Effect.failCause(cause)
    if (pauses === 0) {
      yield* logWarning(
        `${formatAddress(run.address)}: the activity "${name}" waits for ${pause.blockedBy}`,
        pause.error
      )
    }
    yield* run.withoutSlot(backOff(pauses), backOff(pauses))
    // The activity has had no effect yet, and its wait has no limit.
    if (yield* run.hasInterrupt) return yield* Workflow.suspend(instance)
  }
})
