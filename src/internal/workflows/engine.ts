/**
 * The `WorkflowEngine` service. Every operation is a transaction on the store, so a process can start, await and signal
 * executions that only other processes run.
 *
 * Owner: the layer's scope. When it closes, callers that still wait for an execution are interrupted.
 */
import type * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as Option from "effect/Option"
import * as Schedule from "effect/Schedule"
import type * as Scope from "effect/Scope"
import type { DurableClock } from "effect/workflow/DurableClock"
import type * as DurableDeferred from "effect/workflow/DurableDeferred"
import * as Workflow from "effect/workflow/Workflow"
import * as WorkflowEngine from "effect/workflow/WorkflowEngine"
import { MAX_TIME_MILLIS } from "../jobs/definition/model.ts"
import { allReads } from "../runtime/eager.ts"
import { logWarning } from "../telemetry/logging.ts"
import { currentTraceContext } from "../telemetry/traceContext.ts"
import { subscribeToKey } from "../tenant/keyWatcher.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import type { Attempt } from "../transaction/attempt.ts"
import { type Watch, watchKey } from "../transaction/watch.ts"
import { POLL_INTERVAL_MILLIS } from "../transaction/watchLoop.ts"
import { executeActivity } from "./activities.ts"
import { findSuspendedChild } from "./children.ts"
import { startCleaner } from "./cleaner.ts"
import * as Executions from "./executions.ts"
import {
  type Address,
  DURABLE_QUEUE_PREFIX,
  formatAddress,
  isFinished,
  keyOf,
  readEntry,
  readState,
  type State
} from "./layout.ts"
import { addressOf, CurrentRun, findRun, persist, type Run } from "./run.ts"
import { type Settings, startRunner } from "./runner.ts"
import type { FreshRun, FreshRuns, Status } from "./starts.ts"
import * as Values from "./values.ts"

type Outcome = Workflow.Result<unknown, unknown>

/** Replaces Effect's default schedule for the callers of a suspended execution. `awaitComplete` misses no result. */
const NO_POLLING = Schedule.spaced(Duration.infinity)

interface Engine {
  readonly tenant: TenantRuntime
  readonly closed: Latch.Latch
  /** The workflows that are registered with this engine, by name. */
  readonly runners: Map<string, FreshRuns>
}

/** One call of `execute`. */
interface Call {
  /**
   * The epoch of the store in which the call started the execution. Effect executes a suspended execution again to get its
   * result, which must not start it again if it was removed.
   */
  epoch?: number
  /**
   * Whether to ignore Effect's interrupt of the child. Effect interrupts even a child that a compensation executes, and
   * a run interrupts the children in its history itself.
   */
  readonly ignoresInterrupt?: boolean
}

const CurrentCall = Context.Reference<Call | undefined>("effect-dgen/workflows/CurrentCall", {
  defaultValue: () => undefined
})

/** The deferred that is being completed. Effect passes only its name and the encoded exit to an engine. */
const CurrentDeferred = Context.Service<never, Values.ExitSchemas>("effect-dgen/workflows/CurrentDeferred")

const readStatus = (tx: Attempt, address: Address): Effect.Effect<Status> =>
  Effect.map(
    allReads([readState(tx, address), readEntry(tx, address, "result")]),
    ([state, result]) => ({ state, result: result?.value })
  )

const decodeResult = (workflow: Workflow.Any, address: Address, result: unknown): Effect.Effect<Values.AnyExit> =>
  Values.decodeExit({ address, name: "the result" }, workflow, result)

const toOutcome = (workflow: Workflow.Any, address: Address, { result, state }: Status): Effect.Effect<Outcome> => {
  if (state === undefined) {
    const problem = "the execution no longer exists. An operator has removed it, or its retention has ended"
    return Effect.die(new Error(`${formatAddress(address)}: ${problem}`))
  }
  if (isFinished(state)) {
    return Effect.map(decodeResult(workflow, address, result), (exit) => new Workflow.Complete({ exit }))
  }
  const exit = result === undefined ? Exit.void : Values.fromStoredExit(result, Values.decodeDefect)
  const cause = Exit.isFailure(exit) ? exit.cause as Cause.Cause<never> : undefined
  return Effect.succeed(new Workflow.Suspended(state.status === "stopped" ? { cause, failed: true } : { cause }))
}

const untilClosed = ({ closed }: Engine) => Effect.raceFirst(Effect.andThen(closed.await, Effect.interrupt))

/** Waits until an execution's state satisfies `isDone`, or the execution does not exist. */
const awaitStatus = (
  engine: Engine,
  address: Address,
  isDone: (state: State) => boolean
): Effect.Effect<Status> =>
  Effect.gen(function*() {
    const { tenant } = engine
    const changed = yield* subscribeToKey(tenant, keyOf(tenant, address, "state"))
    for (;;) {
      const status = yield* persist(tenant, address, (tx) => readStatus(tx, address))
      if (status.state === undefined || isDone(status.state)) return status
      yield* changed
    }
  }).pipe(Effect.scoped, untilClosed(engine))

const isSettled = (state: State): boolean => state.status !== "running"

/** The status of an execution after a start, and its run if it was started eagerly (`starts.ts`). */
interface Started extends Status {
  readonly fresh?: FreshRun
  readonly watch?: Watch
}

/**
 * Watches the state row from the starting transaction on, which saves the reads of a subscription. The first change is
 * usually the result. A backend that limits its watches needs the shared watches of subscriptions.
 */
const watchStarted = (tx: Attempt, address: Address, started: Started): Started =>
  started.fresh !== undefined || started.state?.status !== "running" || tx.keyspace.backend.maxWatches !== undefined
    ? started
    : { ...started, watch: watchKey(tx, keyOf(tx, address, "state")) }

/** Like `awaitStatus`, after a start. The store is not read if this process runs the execution to its end. */
const awaitStarted = (
  engine: Engine,
  address: Address,
  { fresh, watch, ...status }: Started,
  isDone: (state: State) => boolean
): Effect.Effect<Status> => {
  if (status.state === undefined || isDone(status.state)) return Effect.succeed(status)
  const read = () => awaitStatus(engine, address, isDone)
  if (watch !== undefined) {
    return Effect.timeoutOption(Effect.ignore(watch.changed), POLL_INTERVAL_MILLIS).pipe(
      Effect.andThen(persist(engine.tenant, address, (tx) => readStatus(tx, address))),
      untilClosed(engine),
      Effect.flatMap((changed) => awaitStarted(engine, address, changed, isDone))
    )
  }
  if (fresh?.ended === undefined) return read()
  return Effect.flatMap(fresh.ended.await, () => fresh.finished === undefined ? read() : Effect.succeed(fresh.finished))
}

/** Starts an execution unless it exists. A child that its parent has started before gets no eager start. */
type Start = (tx: Attempt, kind: "root" | "child" | "knownChild") => Effect.Effect<Started>

const prepareStart = Effect.fnUntraced(function*(
  { runners }: Engine,
  workflow: Workflow.Any,
  address: Address,
  payload: unknown
) {
  const encoded = yield* Values.encodePayload(workflow, address, payload)
  const trace = currentTraceContext(yield* Effect.context<never>())
  const start: Start = Effect.fnUntraced(function*(tx, kind) {
    // A process with a worker has written the manifest when that worker started.
    if (!runners.has(address.workflow)) yield* Executions.declareWorkflowSecrets(tx, workflow)
    const local = kind === "knownChild" ? undefined : runners.get(address.workflow)
    const fresh = local && (yield* local.start(tx, address, encoded, trace, kind === "child"))
    if (fresh !== undefined) return { state: fresh.rows.state, result: undefined, fresh }
    const state = yield* Executions.start(tx, address, encoded, trace)
    return isSettled(state) ? yield* readStatus(tx, address) : { state, result: undefined }
  })
  return start
})

/**
 * Starts a child under its parent's lease. The parent keeps a copy of the child's exit, so a replay does not read it. It is
 * uninterruptible, because the run must know every child that it has started when it interrupts them.
 */
const startChild = (parent: Run, child: Address, start: Start): Effect.Effect<Started> => {
  const path = ["child", child.workflow, child.id] as const
  return parent.commit(
    (tx) => parent.get(path) === undefined ? Effect.succeed(false) : Executions.isLinked(tx, parent.address, child),
    (tx, isLinked) =>
      Effect.map(start(tx, parent.get(path) === undefined ? "child" : "knownChild"), (status) => {
        const exit = isFinished(status.state!) ? status.result : undefined
        if (exit === undefined && isLinked) return status
        const link = exit !== undefined
          ? { value: exit }
          : parent.isFinalizing
          ? { isFromFinalizer: true as const }
          : {}
        const entry = Executions.linkChild(tx, parent.address, child, link)
        tx.onCommit.push(() => parent.remember(path, entry))
        return status
      })
  ).pipe(Effect.uninterruptible)
}

/** Waits until a child finishes or suspends, or the parent is interrupted. Unless it has finished, the parent suspends. */
const awaitChild = Effect.fnUntraced(function*(engine: Engine, parent: Run, child: Address, start: Start) {
  const isKnown = parent.get(["child", child.workflow, child.id]) !== undefined
  const suspended = isKnown ? yield* findSuspendedChild(parent, child) : undefined
  let status: Started = suspended ?? (yield* startChild(parent, child, start))
  if (!isSettled(status.state!)) {
    const settled = Effect.raceFirst(
      awaitStarted(engine, child, status, isSettled),
      Effect.as(parent.awaitInterrupt, status)
    )
    status = yield* parent.withoutSlot(settled, Effect.succeed(status))
    // This copies the exit. If a restore has removed the child, it abandons the run.
    if (status.state === undefined || isFinished(status.state)) status = yield* startChild(parent, child, start)
  }
  if (!isFinished(status.state!)) parent.addWait(["child", child.workflow, child.id], () => true)
  return status
})

const execute = Effect.fnUntraced(function*(
  engine: Engine,
  workflow: Workflow.Any,
  options: Parameters<WorkflowEngine.Encoded["execute"]>[1]
): Effect.fn.Return<Outcome | void> {
  const address = { workflow: workflow._tag, id: options.executionId }
  const run = options.parent && options.detached !== true ? yield* findRun(addressOf(options.parent)) : undefined
  const parent = run?.tenant === engine.tenant ? run : undefined
  const known = parent?.get(["child", address.workflow, address.id])
  if (known !== undefined && options.discard) return
  if (known?.value !== undefined) {
    return new Workflow.Complete({ exit: yield* decodeResult(workflow, address, known.value) })
  }
  const start = yield* prepareStart(engine, workflow, address, options.payload)
  if (parent !== undefined && !parent.isRunOf(address)) {
    if (options.discard) return yield* Effect.asVoid(startChild(parent, address, start))
    if (known === undefined && (yield* parent.hasInterrupt)) return new Workflow.Suspended({})
    return yield* toOutcome(workflow, address, yield* awaitChild(engine, parent, address, start))
  }
  const { timeline } = engine.tenant.backend
  const { epoch } = timeline
  const call = (yield* CurrentCall) ?? {}
  const status: Started = yield* persist(
    engine.tenant,
    address,
    (tx) =>
      Effect.map(
        call.epoch === tx.epoch ? readStatus(tx, address) : start(tx, "root"),
        (started) => options.discard ? started : watchStarted(tx, address, started)
      )
  )
  call.epoch = epoch
  if (options.discard) return
  // A parent of another tenant or engine must not suspend, because nothing would wake it.
  const settled = yield* awaitStarted(engine, address, status, options.parent === undefined ? isSettled : isFinished)
  // A restore has removed the execution.
  if (settled.state === undefined && timeline.epoch !== epoch) return yield* execute(engine, workflow, options)
  return yield* toOutcome(workflow, address, settled)
})

const deferredResult = Effect.fnUntraced(function*({ tenant }: Engine, { name }: DurableDeferred.Any) {
  const instance = yield* WorkflowEngine.WorkflowInstance
  const address = addressOf(instance)
  const run = yield* findRun(address)
  const entry = yield* run?.findDeferred(name, instance) ??
    persist(tenant, address, (tx) => readEntry(tx, address, "history", ["deferred", name]))
  return entry === undefined ? Option.none() : Option.some(Values.fromStoredExit(entry.value))
})

const deferredDone = Effect.fnUntraced(function*(
  { tenant }: Engine,
  { deferredName, executionId, exit, workflowName }: Parameters<WorkflowEngine.Encoded["deferredDone"]>[0]
) {
  const address = { workflow: workflowName, id: executionId }
  const run = yield* findRun(address)
  const checked = yield* Effect.result(Values.toDeferredExit(address, deferredName, yield* CurrentDeferred, exit))
  const stored = checked._tag === "Success" ? checked.success : Values.defectExit(checked.failure)
  yield* run?.complete(deferredName, stored) ??
    persist(tenant, address, (tx) => Executions.writeOnce(tx, address, ["deferred", deferredName], stored))
  if (checked._tag === "Success") return
  // A run must not continue with a value that its replay would not get.
  yield* run === undefined ? logWarning(checked.failure.message) : Effect.die(checked.failure)
})

const scheduleClock = Effect.fnUntraced(function*({ tenant }: Engine, address: Address, clock: DurableClock) {
  const { name } = clock.deferred
  const now = yield* Clock.currentTimeMillis
  const deadline = Math.min(MAX_TIME_MILLIS, Math.ceil(now + Duration.toMillis(clock.duration)))
  const run = yield* findRun(address)
  yield* run?.scheduleClock(name, deadline) ??
    persist(tenant, address, (tx) => Executions.writeOnce(tx, address, ["clock", name], deadline))
})

const addRunner = ({ runners }: Engine, name: string, starts: FreshRuns): Effect.Effect<void, never, Scope.Scope> =>
  Effect.acquireRelease(
    Effect.sync(() => void runners.set(name, starts)),
    () => Effect.sync(() => runners.get(name) === starts && runners.delete(name))
  )

export const makeEngine = Effect.fnUntraced(function*(tenant: TenantRuntime, settings: Settings) {
  const engine: Engine = { tenant, closed: Latch.makeUnsafe(false), runners: new Map() }
  yield* Effect.addFinalizer(() => engine.closed.open)
  yield* startCleaner(tenant, settings.retentionMillis, (workflow) => engine.runners.has(workflow))
  const transactOn =
    <A>(body: (tx: Attempt, address: Address) => Effect.Effect<A>) => ({ _tag: workflow }: Workflow.Any, id: string) =>
      persist(tenant, { workflow, id }, (tx) => body(tx, { workflow, id }))
  const interrupt = (mode: "safe" | "unsafe") => transactOn((tx, address) => Executions.interrupt(tx, address, mode))
  const base = WorkflowEngine.makeUnsafe({
    register: (workflow, run): Effect.Effect<void, never, Scope.Scope> =>
      startRunner(
        tenant,
        settings,
        workflow,
        // @effect-diagnostics-next-line anyUnknownInErrorContext:off
        (payload, id) => Effect.provideService(run(payload, id), WorkflowEngine.WorkflowEngine, service)
      ).pipe(Effect.flatMap((starts) => addRunner(engine, workflow._tag, starts))),
    // The result depends on `discard`, which the compiler cannot follow.
    execute: (workflow, options) =>
      Effect.catchDefect(
        execute(engine, workflow, options),
        // The store closes after the engine, and can fail a caller that has not begun to wait.
        (defect) => engine.closed.isOpen() ? Effect.interrupt : Effect.die(defect)
      ) as Effect.Effect<never>,
    poll: (workflow, id) =>
      Effect.flatMap(
        transactOn(readStatus)(workflow, id),
        (status) =>
          status.state !== undefined && isSettled(status.state)
            ? Effect.asSome(toOutcome(workflow, { workflow: workflow._tag, id }, status))
            : Effect.succeedNone
      ),
    interrupt: (workflow, id) =>
      Effect.flatMap(CurrentCall, (call) => call?.ignoresInterrupt ? Effect.void : interrupt("safe")(workflow, id)),
    interruptUnsafe: interrupt("unsafe"),
    resume: transactOn((tx, address) => Effect.asVoid(Executions.resume(tx, address))),
    awaitComplete: ({ _tag: workflow }, id) => Effect.asVoid(awaitStatus(engine, { workflow, id }, isFinished)),
    activityExecute: executeActivity,
    deferredResult: (deferred) => deferredResult(engine, deferred),
    deferredDone: (options) => deferredDone(engine, options),
    scheduleClock: ({ _tag: workflow }, { clock, executionId: id }) => scheduleClock(engine, { workflow, id }, clock)
  })
  const service: WorkflowEngine.WorkflowEngine["Service"] = {
    ...base,
    execute: (workflow, options) =>
      Effect.provideServiceEffect(
        base.execute(workflow, { ...options, suspendedRetrySchedule: options.suspendedRetrySchedule ?? NO_POLLING }),
        CurrentCall,
        Effect.map(
          CurrentRun,
          (run): Call => ({ ignoresInterrupt: run?.tenant === tenant || run?.isFinalizing === true })
        )
      ),
    deferredDone: (deferred, options) => {
      const done = (exit: typeof options.exit) =>
        Effect.provideService(base.deferredDone(deferred, { ...options, exit }), CurrentDeferred, deferred)
      if (!options.deferredName.startsWith(DURABLE_QUEUE_PREFIX)) return done(options.exit)
      // A worker whose result cannot be encoded would repeat its work, and the execution would wait forever.
      const address = { workflow: options.workflowName, id: options.executionId }
      const subject = { address, name: `the result of "${deferred.name}"` }
      return Effect.matchEffect(Values.encodeExitValues(subject, deferred, options.exit), {
        onSuccess: () => done(options.exit),
        onFailure: (error) => done(Exit.die(error))
      })
    }
  }
  return service
})
