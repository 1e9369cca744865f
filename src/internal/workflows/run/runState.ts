/**
 * One run of a workflow's function: its event loop, its history and its calls. `driver.ts` advances it.
 *
 * Owner: the job handler (`workflows/worker/worker.ts`) while the run has a lease, and the engine's cache while it is suspended.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import * as Scheduler from "effect/Scheduler"
import type * as Workflow from "effect/workflow/Workflow"
import { SLEEP_PREFIX } from "../../base/platform/effectInternals.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import { completesWithin, sleepUntil } from "../../base/time/clock.ts"
import { MAX_TIME_MILLIS } from "../../jobs/definition/model.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { storeTimeMillis } from "../../store/transaction/storeTime.ts"
import { type Call, Calls, placeOf } from "../activities/calls.ts"
import { CurrentKeyScope, KeyScope } from "../activities/idempotencyKeys.ts"
import { EventLoop } from "../replay/eventLoop.ts"
import type { Mark } from "../replay/marks.ts"
import { Patches } from "../replay/patches.ts"
import * as Layout from "../storage/layout.ts"
import { FunctionContext } from "./functionContext.ts"
import type { History } from "./history.ts"
import type { Lease } from "./lease.ts"

/** A run keeps its lease for a timer that is due within this time, and waits this long for a cancelled call to end. */
export const LINGER_MILLIS = 1_000

const ACTIVITY_ADVICE = "A replay would repeat it. Move it into an activity, such as " +
  `Activity.make({ name: "charge", execute: Effect.orDie(client.call("Charge")) }), ` +
  "or DgenWorkflow.activityTx({ name, execute }) for a transaction. " +
  "Effect.ensuring, Effect.onError and other finalizers can run activities too"

/** The function waits for events. With `suspended`, only a replay can continue it. */
export interface Idle {
  readonly _tag: "Idle"
  readonly wakeAt: number
  readonly suspended: Workflow.Suspended | undefined
}

/** The part of a worker that its runs use. */
export interface RunOwner {
  readonly tenant: TenantRuntime
  readonly workflow: Workflow.Any
  /** Whether the runs only replay, without a lease (`deploymentCheck.ts`). */
  readonly isReadOnly: boolean
  readonly isStopping: () => boolean
  /** Shows an activity to tools while its body runs (`activityReports.ts`). */
  readonly reportActivity: <A>(run: Run, body: Effect.Effect<A>) => Effect.Effect<A>
  /** Whether the worker has a free slot, no backlog and no limit, so that a run may keep its slot for a short timer. */
  readonly hasSpareSlot: () => boolean
}

/** Where a fiber runs: in a workflow's function, or in one of its calls. */
export interface Frame {
  readonly run: Run
  readonly call?: Call | undefined
  /** The name of the `DurableClock` whose sleep the fiber runs. */
  readonly timerName?: string
}

export const CurrentFrame = optionalReference<Frame>("workflows/CurrentFrame")

/** A fiber that has outlived its call is an ordinary client. */
export const withFrame = <A, E, R>(use: (frame: Frame | undefined) => Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.withFiber((fiber) => {
    const frame = fiber.getRef(CurrentFrame)
    return use(frame?.call?.hasEnded === true ? undefined : frame)
  })

/** The operations of an activity have no marks. This note tells a retry which activity has started an execution or an element. */
export const noteStart = ({ call, run }: Frame, operation: string): void => {
  if (call !== undefined) run.loop.note(Layout.toEventKey(["value", `${operation}#0`]), call.wait.key)
}

export class Run {
  readonly owner: RunOwner
  readonly address: Layout.Address
  readonly history: History
  readonly loop: EventLoop
  readonly calls = new Calls(this)
  readonly patches: Patches
  readonly keys: KeyScope
  readonly services: FunctionContext
  /** By name, the earliest next attempt of each activity that has failed with an error of a rolling deploy. */
  readonly retryTimes = new Map<string, number>()
  /** The latest lease, which the driver sets. */
  lease!: Lease
  /** The exit of the function, before its finalizers. */
  functionExit: Exit.Exit<unknown, unknown> | undefined
  /** The exit of the function and its finalizers. */
  exit: Exit.Exit<unknown, unknown> | undefined
  /** Set if the function has suspended itself, or has failed under `SuspendOnFailure`. */
  suspended: Workflow.Suspended | undefined
  /** The latest outcome, until the driver continues. */
  idle: Idle | undefined
  /** Why this code cannot use a stored value or run a step, or which operation it has used outside an activity. */
  mismatch: string | undefined
  /** Whether the run began in the transaction that started the execution. */
  isEager = false
  /** Whether a transaction has tried to store the activities in progress (`activityReports.ts`). */
  hasReported = false
  /** Whether an unsafe interrupt has found the execution stopped, or its code unfit. It then waits for no new code. */
  isGivenUp = false
  /** Whether a run that is given up has discarded all that its function does not reach. */
  hasLeftHistory = false
  /** Whether an interrupt has ended a function that did not reach all of its recorded steps. */
  mayLackCompensations = false
  /** The fiber of the function and its finalizers, and what must precede its interruption in a drop. */
  root: { readonly fiber: Fiber.Fiber<unknown, unknown>; readonly beforeDrop: () => void } | undefined
  /** Called once if a fiber continues while the run is suspended. */
  onWake: (() => void) | undefined
  /** Whether a fiber has continued since the driver last had no work. `changed` then opens. */
  isChanged = true
  readonly changed = Latch.makeUnsafe(false)
  readonly #clock: Clock.Clock
  readonly #dispatcher: Scheduler.SchedulerDispatcher

  constructor(owner: RunOwner, address: Layout.Address, history: History, context: Context.Context<never>) {
    this.owner = owner
    this.address = address
    this.history = history
    this.#clock = Context.get(context, Clock.Clock)
    this.#dispatcher = Context.get(context, Scheduler.Scheduler).makeDispatcher()
    const { startedAt } = history.get(["payload"]) ?? {}
    const start: ReadonlyArray<Mark> = startedAt === undefined ? [] : [[`${Layout.START}0`, startedAt]]
    this.loop = new EventLoop([...start, ...history.marks.splice(0)], this.onChange, this.#dispatcher)
    this.keys = new KeyScope(this)
    const real = context.pipe(Context.add(CurrentFrame, { run: this }), Context.add(CurrentKeyScope, this.keys))
    const seed = JSON.stringify([this.salt, address.workflow, address.id])
    this.services = new FunctionContext(real, this.loop, seed, this.#sleep.bind(this), this.#guard.bind(this))
    this.patches = new Patches(this)
    history.onEntry = this.#onEntry.bind(this)
    for (const [key, entry] of history.entries) this.#onEntry(key, entry)
  }

  /** The execution's identity (`salt.ts`). A child has its parent's salt, so a restore cannot change it. */
  get salt(): string {
    return this.history.get(["payload"])?.salt ?? ""
  }

  /** The real time. */
  get now(): number {
    return storeTimeMillis(this.owner.tenant.backend, this.#clock)
  }

  /** Whether the function has ended or has been interrupted, so that only finalizers run. */
  get isFinalizing(): boolean {
    return !this.loop.waits.has(Layout.INTERRUPT)
  }

  /** Wakes the driver. It may be called inside Effect's runtime. */
  readonly onChange = (): void => {
    if (this.isChanged) return
    this.isChanged = true
    this.#dispatcher.scheduleTask(() => {
      this.changed.openUnsafe()
      this.onWake?.()
    }, 0)
  }

  /** Sleeps until a fiber continues, and at most until `at`. */
  sleepUntil(at: number): Effect.Effect<void> {
    this.isChanged = false
    this.changed.closeUnsafe()
    return at === Infinity ? this.changed.await : Effect.raceFirst(this.changed.await, sleepUntil(at))
  }

  /** Returns the context in which a call of one of the run's fibers runs. */
  contextOf(call: Call, caller: Context.Context<never>): Context.Context<never> {
    return Context.add(this.services.leave(caller, call.fibers), CurrentFrame, { run: this, call })
  }

  /** Stores the deadline of a clock unless it has one. */
  scheduleClock({ call }: Frame, name: string, millis: number, startedAt?: number): void {
    if (this.history.get(["clock", name]) !== undefined) return
    // Before a recorded event, the function's time is in the past.
    const { isReplaying, timeMillis } = this.loop
    const at = startedAt ?? (call === undefined && !isReplaying ? timeMillis : this.now)
    this.history.put(["clock", name], { at, value: Math.min(MAX_TIME_MILLIS, Math.ceil(at + millis)) })
  }

  /** Waits for a deferred, and returns its stored exit. */
  awaitDeferred({ call }: Frame, name: string): Effect.Effect<unknown> {
    const path = ["deferred", name] as const
    const clock = ["clock", name] as const
    const end = ({ hasFired }: { readonly hasFired: boolean }) => {
      const entry = this.history.get(clock)
      if (entry && !entry.end?.hasFired) this.history.put(clock, { ...entry, end: { at: this.now, hasFired } })
    }
    const wait = this.loop.wait(Layout.toEventKey(path), {
      kind: name.startsWith(SLEEP_PREFIX) ? "timer" : "signal",
      ...placeOf(call),
      onRecord: ({ ordinal }) => {
        if (ordinal === undefined) end({ hasFired: true })
      },
      onCancel: () => end({ hasFired: false })
    })
    const fired = { _tag: "Success", value: null }
    return Effect.map(wait, () => this.history.get(clock)?.end?.hasFired ? fired : this.history.get(path)?.value)
  }

  /** Whether an unsafe interrupt has been requested. */
  get isUnsafe(): boolean {
    return !this.owner.isReadOnly && this.lease.state?.interrupt === "unsafe"
  }

  /** Stops the run, because its code does not fit its history. The message does not name the execution. */
  reportMismatch(message: string): Effect.Effect<never> {
    return Effect.suspend(() => {
      this.mismatch ??= message
      return this.loop.wait("mismatch", { kind: "manual", isOrdered: false }) as Effect.Effect<never>
    })
  }

  stageMarks(): void {
    this.history.stageMarks(this.loop.takeMarks(), this.now)
  }

  /** Ends the run without a trace in the store. */
  drop(): void {
    this.onWake = undefined
    this.loop.drop(() => {
      this.root?.beforeDrop()
      this.root?.fiber.interruptUnsafe()
    })
    this.onChange()
  }

  /** Drops the run in a task of its own, because a drop runs the application's finalizers. */
  dropLater(): void {
    this.onWake = undefined
    this.#dispatcher.scheduleTask(() => this.drop(), 0)
  }

  /** Drops the run, and gives its finalizers some time. */
  get close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.drop()
      const fibers = [...this.calls.cancelled]
      if (this.exit === undefined && this.root !== undefined) fibers.push(this.root.fiber)
      return fibers.length === 0 ? Effect.void : Effect.asVoid(completesWithin(Fiber.awaitAll(fibers), LINGER_MILLIS))
    })
  }

  // --- internal ---

  #onEntry(key: string, entry: Layout.Entry): void {
    const [kind, name] = Layout.fromEventKey(key)
    if (kind === "step" || kind === "value" || kind === "patch" || kind === "use") return
    if (kind === "clock") this.loop.setDeadline(Layout.toEventKey(["deferred", name]), entry.value as number)
    else if (entry.value !== undefined) this.loop.arrive(key, entry)
  }

  /**
   * Identifies an unnamed timer by its duration and its ordinal. A new branch can take the ordinal of an open
   * timer, which then gets the next one. It must not start again, so it shares the start of its predecessor.
   */
  #nextTimer(millis: number): { readonly name: string; readonly startedAt?: number } {
    const prefix = `${SLEEP_PREFIX}${millis} ms #`
    const ordinal = this.loop.nextOrdinal(String(millis))
    const previous = this.loop.isReplaying ? this.history.get(["clock", `${prefix}${ordinal - 1}`]) : undefined
    const mayBeDisplaced = previous !== undefined && previous.end === undefined && previous.at >= this.loop.timeMillis
    return { name: `${prefix}${ordinal}`, ...mayBeDisplaced && { startedAt: previous.at } }
  }

  /**
   * Stops the run at an operation on the store outside an activity. Reads count too, because a replay could get another
   * answer. After the function's end, a finalizer only gets a warning, because a stop would leave the execution half compensated.
   * An earlier finalizer is refused, because it looks like any uninterruptible region, such as the acquisition of a resource.
   */
  #guard<A, E, R>(operation: string, effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    const { address, loop, services } = this
    return Effect.withFiber((fiber) => {
      // An activity can have a value that has captured the function's context.
      if (!loop.fibers.has(fiber)) return services.outside(effect)
      const latest = loop.latestKeys.get(undefined) ?? Layout.START
      const place = latest === Layout.START ? "" : `, after ${Layout.formatEvent(latest)}`
      const problem = `uses ${operation} outside an activity${place}. ${ACTIVITY_ADVICE}`
      // A stopped function can catch the interruption of its drop, and must not get to its operation that way.
      const isAllowed = loop.isDropped ? this.mismatch === undefined : this.isFinalizing
      if (!isAllowed) {
        // A fiber with a pending interruption skips the effect below, and must stop the run all the same.
        this.mismatch ??= `the function ${problem}`
        // An operator must be able to give the execution up, even in an uninterruptible region.
        return Effect.interruptible(this.reportMismatch(this.mismatch))
      }
      const warning = `${Layout.formatAddress(address)}: a compensation or finalizer ${problem}`
      return Effect.andThen(services.warn(warning), services.outside(effect))
    })
  }

  /** The sleep of the function's clock. */
  #sleep(duration: Duration.Duration): Effect.Effect<void> {
    const millis = Duration.toMillis(duration)
    return withFrame((frame) => {
      // An activity can have a value that has captured the function's clock.
      if (frame?.run !== this || frame.call !== undefined) return this.#clock.sleep(duration)
      if (millis <= 0 && !this.loop.isDropped) return Effect.yieldNow
      const { name, startedAt } = frame.timerName === undefined ? this.#nextTimer(millis) : { name: frame.timerName }
      if (millis < Infinity) this.scheduleClock(frame, name, millis, startedAt)
      return Effect.asVoid(this.awaitDeferred(frame, name))
    })
  }
}
