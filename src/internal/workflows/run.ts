/**
 * One run of a workflow's function, and the driver that connects its event loop to its history.
 *
 * Owner: the job handler (`runner.ts`) while the run has a lease, and the engine's cache while it is suspended.
 *
 * 1. The driver takes one turn at a time: it runs the function until it waits, and then delivers one event, commits or
 *    sleeps. It records a new event, or starts a call, only when no recorded event can be delivered.
 * 2. The end of a call commits before its delivery. The marks of other events commit before the next call has an effect.
 * 3. A timer fires only after the inbox has been read at or after its deadline, so an earlier signal goes first.
 * 4. Events are held back while the function is not where it was when they were recorded: while it does asynchronous work,
 *    and for `PATIENCE_MILLIS` at a gap (`eventLoop.ts`) that a new call or a shared primitive may close.
 * 5. An interrupt first reaches the children, which the run takes from the history, and is then recorded. Until its
 *    delivery, the function starts no call, except at a gap: the steps behind it may need their compensations.
 * 6. A run watches its signal key only while it sleeps with a wait, so a run of only activities costs no watch.
 * 7. A run whose code does not fit the history stores no mark, so the code that fits finds the order unchanged.
 */
import * as Arr from "effect/Array"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import * as Scheduler from "effect/Scheduler"
import * as Tracer from "effect/Tracer"
import type * as Workflow from "effect/workflow/Workflow"
import * as Bytes from "../encoding/bytes.ts"
import { MAX_TIME_MILLIS } from "../jobs/definition/model.ts"
import { completesWithin, sleepUntil } from "../runtime/clock.ts"
import { allReads } from "../runtime/eager.ts"
import { logWarning } from "../telemetry/logging.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import { Calls, CurrentFrame, type Frame, withFrame } from "./calls.ts"
import { compareArrivals, EventLoop, type Mark, MAX_OPS, type Wait } from "./eventLoop.ts"
import { interruptChild, PAGE_ROWS, writeState } from "./executions.ts"
import { FunctionContext } from "./functionContext.ts"
import type { History } from "./history.ts"
import * as Layout from "./layout.ts"
import type { Lease } from "./lease.ts"

export const START = Layout.toEventKey(["payload"])
export const INTERRUPT = Layout.toEventKey(["interrupt"])

/** Age after which a run reads the state row again before it starts an activity, in milliseconds. */
const MAX_STATE_AGE_MILLIS = 100

/** A run keeps its lease for a timer that is due within this time, and waits this long for a cancelled call to end. */
const LINGER_MILLIS = 1_000

/** Time for which a run waits for something other than an event before it reports that or goes on (rule W11). */
const PATIENCE_MILLIS = 10_000

/** Number of turns after which the driver yields to the process. */
const TURNS_PER_SLICE = 256

/** The function waits for events. With `suspended`, only a replay can continue it. */
export interface Idle {
  readonly _tag: "Idle"
  readonly wakeAt: number
  readonly suspended: Workflow.Suspended | undefined
}

export type Outcome =
  | { readonly _tag: "Complete"; readonly exit: Exit.Exit<unknown, unknown> }
  | Idle
  | { readonly _tag: "Mismatch"; readonly message: string }
  | { readonly _tag: "Shutdown" }

/** The part of a worker that its runs use. */
export interface RunOwner {
  readonly tenant: TenantRuntime
  readonly workflow: Workflow.Any
  readonly isStopping: () => boolean
  /** Whether the worker has a free slot and no backlog, so that a run may keep its slot for a short timer (rule W6). */
  readonly hasSpareSlot: () => boolean
}

const SHUTDOWN: Outcome = { _tag: "Shutdown" }

/** The next thing that the driver does: return an outcome, run an effect, or take another turn. */
type Turn = Outcome | Effect.Effect<unknown> | undefined

export class Run {
  readonly owner: RunOwner
  readonly address: Layout.Address
  readonly history: History
  readonly loop: EventLoop
  readonly calls = new Calls(this)
  readonly services: FunctionContext
  /** The exit of the function and its finalizers. */
  exit: Exit.Exit<unknown, unknown> | undefined
  /** Set if the function has suspended itself, or has failed under `SuspendOnFailure`. */
  suspended: Workflow.Suspended | undefined
  /** The latest outcome, until the driver continues. */
  idle: Idle | undefined
  /** Why the code does not fit the history (rule W13). */
  mismatch: string | undefined
  /** The fiber of the function and its finalizers, and what must precede its interruption in a drop. */
  root: { readonly fiber: Fiber.Fiber<unknown, unknown>; readonly beforeDrop: () => void } | undefined
  /** Called once if a fiber continues while the run is suspended. */
  onWake: (() => void) | undefined
  readonly #clock: Clock.Clock
  readonly #dispatcher: Scheduler.SchedulerDispatcher
  readonly #changed = Latch.makeUnsafe(false)
  #isChanged = true
  #deliveredAt: number
  #isReportedBlocked = false
  #stopWatching: (() => void) | undefined

  constructor(owner: RunOwner, address: Layout.Address, history: History, context: Context.Context<never>) {
    this.owner = owner
    this.address = address
    this.history = history
    this.#clock = Context.get(context, Clock.Clock)
    this.#dispatcher = Context.get(context, Scheduler.Scheduler).makeDispatcher()
    this.#deliveredAt = this.now
    const { startedAt } = history.get(["payload"]) ?? {}
    const start: ReadonlyArray<Mark> = startedAt === undefined ? [] : [[`${START}0`, startedAt]]
    this.loop = new EventLoop([...start, ...history.marks.splice(0)], this.onChange, this.#dispatcher)
    const real = Context.add(context, CurrentFrame, { run: this })
    this.services = new FunctionContext(real, this.loop, JSON.stringify(address), (duration) => this.#sleep(duration))
    history.onEntry = (key, entry) => this.#onEntry(key, entry)
    for (const [key, entry] of history.entries) this.#onEntry(key, entry)
  }

  /** The real time. */
  get now(): number {
    return this.#clock.currentTimeMillisUnsafe()
  }

  /** Whether the function has ended or has been interrupted, so that only finalizers run. */
  get isFinalizing(): boolean {
    return !this.loop.waits.has(INTERRUPT)
  }

  /** Whether a fiber has continued since the driver found the run idle. */
  get isChanged(): boolean {
    return this.#isChanged
  }

  /** Wakes the driver. It may be called inside Effect's runtime. */
  readonly onChange = (): void => {
    if (this.#isChanged) return
    this.#isChanged = true
    this.#dispatcher.scheduleTask(() => (this.#changed.openUnsafe(), this.onWake?.()), 0)
  }

  /** Stores the deadline of a clock unless it has one. */
  scheduleClock({ call }: Frame, name: string, millis: number): void {
    if (this.history.get(["clock", name]) !== undefined) return
    const at = call === undefined && !this.loop.isReplaying ? this.loop.timeMillis : this.now
    this.history.put(["clock", name], { at, value: Math.min(MAX_TIME_MILLIS, Math.ceil(at + millis)) })
  }

  /** Waits for a deferred, and returns its stored exit. */
  awaitDeferred({ call }: Frame, name: string): Effect.Effect<unknown> {
    const [path, clock] = [["deferred", name], ["clock", name]] as const
    const end = (hasFired: boolean) => {
      const entry = this.history.get(clock)
      if (entry && !entry.end?.hasFired) this.history.put(clock, { ...entry, end: { at: this.now, hasFired } })
    }
    const wait = this.loop.wait(Layout.toEventKey(path), {
      kind: name.startsWith(Layout.SLEEP_PREFIX) ? "timer" : "signal",
      isOrdered: call === undefined,
      onRecord: ({ ordinal }) => ordinal === undefined && end(true),
      onCancel: () => end(false)
    })
    const fired = { _tag: "Success", value: null }
    return Effect.map(wait, () => this.history.get(clock)?.end?.hasFired ? fired : this.history.get(path)?.value)
  }

  /** Stops the run, because its code does not fit its history. */
  reportMismatch(message: string): Effect.Effect<never> {
    return Effect.suspend(() => {
      this.mismatch ??= message
      return this.loop.wait("mismatch", { kind: "manual", isOrdered: false }) as Effect.Effect<never>
    })
  }

  stageMarks(): void {
    this.history.stageMarks(this.loop.takeMarks(), this.now)
  }

  /** Drives the run until it has an outcome (invariant 1). It ends with interruption if the run is abandoned. */
  advance(lease: Lease): Effect.Effect<Outcome> {
    const { tenant } = this.owner
    const signalKey = Layout.keyOf(tenant, this.address, "signal")
    const notify = () => (this.history.isNotified = true, this.onChange())
    return Effect.gen({ self: this }, function*() {
      this.idle = undefined
      this.services.span = yield* Effect.serviceOption(Tracer.ParentSpan)
      const stopListening = tenant.backend.notifier.listen(Bytes.toLatin1(signalKey), notify)
      yield* Effect.addFinalizer(() =>
        Effect.sync(() => (stopListening(), this.#stopWatching?.(), this.#stopWatching = undefined))
      )
      const watch = () => void (this.#stopWatching ??= tenant.keyWatcher.listen(signalKey, notify))
      for (let turns = 1;; turns++) {
        const turn = this.#takeTurn(lease, watch)
        if (Effect.isEffect(turn)) yield* turn
        else if (turn !== undefined) return turn
        else if (turns % TURNS_PER_SLICE === 0) yield* Effect.yieldNow
      }
    }).pipe(Effect.scoped)
  }

  /** Ends the run without a trace in the store (rule W12). */
  drop(): void {
    this.onWake = undefined
    this.loop.drop(() => (this.root?.beforeDrop(), this.root?.fiber.interruptUnsafe()))
    this.onChange()
  }

  /** Drops the run, and gives its finalizers some time. */
  get close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.drop()
      const fibers = [...this.calls.cancelled, ...this.exit === undefined && this.root ? [this.root.fiber] : []]
      return fibers.length === 0 ? Effect.void : Effect.asVoid(completesWithin(Fiber.awaitAll(fibers), LINGER_MILLIS))
    })
  }

  // --- internal ---

  #onEntry(key: string, entry: Layout.Entry): void {
    const [kind, name] = Layout.fromEventKey(key)
    if (kind === "clock") this.loop.setDeadline(Layout.toEventKey(["deferred", name]), entry.value as number)
    else if (kind !== "step" && kind !== "value" && entry.value !== undefined) this.loop.arrive(key, entry)
  }

  /** The sleep of the function's clock. A timer is identified by its duration and its ordinal (rule W10). */
  #sleep(duration: Duration.Duration): Effect.Effect<void> {
    const millis = Duration.toMillis(duration)
    return withFrame((frame) => {
      // An activity can have a value that has captured the function's clock.
      if (frame?.run !== this || frame.call !== undefined) return this.#clock.sleep(duration)
      if (millis <= 0) return this.loop.isDropped ? Effect.interrupt : Effect.yieldNow
      const name = `${Layout.SLEEP_PREFIX}${millis} ms #${this.loop.nextOrdinal(String(millis))}`
      if (millis < Infinity) this.scheduleClock(frame, name, millis)
      return Effect.asVoid(this.awaitDeferred(frame, name))
    })
  }

  #commit(lease: Lease): Effect.Effect<void> {
    this.stageMarks()
    return this.history.commit(lease, { write: () => Effect.void })
  }

  /** Returns the function's wait for an interrupt, if one has been requested. */
  #findInterrupt({ state }: Lease): Wait | undefined {
    return state?.interrupt === "none" ? undefined : this.loop.waits.get(INTERRUPT)
  }

  #takeTurn(lease: Lease, watch: () => void): Turn {
    const { calls, history, loop } = this
    if (loop.isDropped) return Effect.interrupt
    this.#isChanged = true
    const progress = loop.run()
    if (progress === "yielded") return this.owner.isStopping() ? this.#leave(lease, SHUTDOWN) : Effect.yieldNow
    const { now } = this
    const isCancelling = calls.cancelled.size > 0 && (now < this.#deliveredAt + LINGER_MILLIS || calls.isInProgress)
    if (this.exit !== undefined && !isCancelling) return { _tag: "Complete", exit: this.exit }
    const interrupt = this.#findInterrupt(lease)
    const isUnsafe = lease.state?.interrupt === "unsafe"
    // An operator gives the execution up, or there is nothing to compensate.
    const isForced = interrupt !== undefined && (isUnsafe || history.entries.size === 1)
    if (this.mismatch !== undefined && !isForced) {
      return this.#leave(lease, { _tag: "Mismatch", message: this.mismatch })
    }
    if (progress === "spinning") {
      const message =
        `the function has run ${MAX_OPS} operations without waiting. A loop needs a new name in each round`
      return interrupt ? this.#interrupt(lease, interrupt) : this.#leave(lease, { _tag: "Mismatch", message })
    }
    if (history.hasUnread) return this.#commit(lease)
    const { async, running, semaphore, shared } = loop.fibers.counts
    const [isAsync, isPatient] = [async + running > 0, now < this.#deliveredAt + PATIENCE_MILLIS]
    const hasCalls = () => !isUnsafe && (loop.unstarted.size > 0 || loop.nextEnded !== undefined || calls.isInProgress)
    const isAtGap = !isAsync && isPatient && loop.hasGap && (semaphore + shared > 0 || hasCalls())
    const isHeld = isAsync || isAtGap
    if (this.#isReportedBlocked && isPatient) return this.#reportBlocked(lease, false)
    if (!isHeld && this.#deliver()) return undefined
    const [next, ended] = [isHeld ? undefined : loop.nextArrival(Math.min(now, history.readAt)), loop.nextEnded]
    if (ended !== undefined && (next === undefined || ended.at < next.at)) {
      loop.record(loop.takeEnded(), now)
      return history.hasStaged ? this.#commit(lease) : undefined
    }
    if (interrupt !== undefined && !isAtGap && !calls.isInProgress && ended === undefined) {
      const isFirst = next === undefined || compareArrivals(lease.state!.interruptedAt!, next) <= 0
      const isReady = isAsync ? !isPatient && (isUnsafe || !loop.hasGap) : isForced || loop.deadEnd === undefined
      if (isFirst && isReady) return this.#interrupt(lease, interrupt)
    }
    if (next !== undefined) return void loop.record([next], now)
    const mayStart = !isAsync || !loop.hasEventsAhead
    const started = mayStart ? this.#startCalls(lease, isAtGap) : undefined
    if (started !== undefined) return started
    const [transaction] = isAsync ? [] : calls.transactions
    if (transaction !== undefined) return (calls.transactions.delete(transaction), transaction(lease))
    if (history.isNotified || (!isHeld && loop.nextDeadline <= now)) return this.#commit(lease)
    return this.#wait(lease, watch, { isAsync, isCancelling, isHeld, isPatient })
  }

  /** Sleeps until there is work, or returns the outcome of a run that has none. */
  #wait(
    lease: Lease,
    watch: () => void,
    { isAsync, isCancelling, isHeld, isPatient }: Record<"isAsync" | "isCancelling" | "isHeld" | "isPatient", boolean>
  ): Turn {
    const { calls, loop, now } = this
    const { isInProgress } = calls
    const { semaphore, shared } = loop.fibers.counts
    const awaitsEvents = loop.counts.signal + loop.counts.timer + loop.counts.call > 0
    // A primitive that no event can release belongs to others. So, usually, does a semaphore.
    const isBlocked = isAsync || (semaphore + shared > 0 && !awaitsEvents) || (semaphore > 0 && isPatient)
    const isBusy = isInProgress || isHeld || isBlocked || isCancelling
    if (this.owner.isStopping() && !isInProgress && !isCancelling && (isBusy || loop.unstarted.size > 0)) {
      return (this.stageMarks(), this.#leave(lease, SHUTDOWN))
    }
    if (isBlocked && !isPatient && !this.#isReportedBlocked) return this.#reportBlocked(lease, true)
    const deadline = isHeld ? Infinity : loop.nextDeadline
    if (isBusy || (deadline <= now + LINGER_MILLIS && this.owner.hasSpareSlot())) {
      if (loop.counts.signal > 0 || (!isInProgress && !(isAsync && isPatient))) watch()
      const patience = isCancelling ? LINGER_MILLIS : isHeld || isBlocked ? PATIENCE_MILLIS : Infinity
      const patientUntil = this.#deliveredAt + patience
      return this.#sleepUntil(Math.min(deadline, patientUntil > now ? patientUntil : Infinity))
    }
    const { deadEnd } = loop
    if (deadEnd !== undefined) {
      const [kind, name] = Layout.fromEventKey(deadEnd.key)
      const what = kind === "step" ? "the activity" : kind === "deferred" ? "the timer" : "the operation"
      return this.#leave(lease, {
        _tag: "Mismatch",
        message: `${what} "${name}" is awaited, but was cancelled earlier`
      })
    }
    this.#isChanged = false
    // If the primitive belongs to others and the run is dropped, nothing would wake the execution.
    const retryAt = semaphore + shared > 0 ? now + Math.max(PATIENCE_MILLIS, now - loop.timeMillis) : Infinity
    const suspended = this.suspended ?? [...calls.open].find((call) => call.suspended)?.suspended
    return this.idle = { _tag: "Idle", wakeAt: Math.min(deadline, retryAt), suspended }
  }

  #sleepUntil(at: number): Effect.Effect<void> {
    this.#isChanged = false
    this.#changed.closeUnsafe()
    return at === Infinity ? this.#changed.await : Effect.raceFirst(this.#changed.await, sleepUntil(at))
  }

  #deliver(): boolean {
    const isDelivered = this.loop.deliver()
    if (isDelivered) this.#deliveredAt = this.now
    return isDelivered
  }

  /** Returns `undefined` if no call may start (invariants 2 and 5). */
  #startCalls(lease: Lease, isAtGap: boolean): Effect.Effect<void> | undefined {
    const { history, loop } = this
    const find = () =>
      this.owner.isStopping() ?
        [] :
        [...loop.unstarted].filter(({ isOrdered }) => !isOrdered || isAtGap || this.#findInterrupt(lease) === undefined)
    const calls = find()
    if (calls.length === 0) return undefined
    const start = (waits: ReadonlyArray<Wait>) =>
      Effect.sync(() => {
        for (const wait of waits) if (loop.unstarted.delete(wait)) wait.start!(wait)
      })
    const isCurrent = !loop.hasNewEvents && !history.isNotified && this.now - history.readAt <= MAX_STATE_AGE_MILLIS
    if (isCurrent || calls.every(({ isStaged }) => isStaged)) return start(calls)
    // A signal that the commit finds may cancel the calls.
    return Effect.flatMap(this.#commit(lease), () => start(isAtGap || !loop.nextArrival(-Infinity) ? find() : []))
  }

  /** Invariant 5. */
  #interrupt(lease: Lease, wait: Wait): Effect.Effect<void> {
    const children = [...wait.isRecorded ? [] : this.history.entries].flatMap(([key, { value }]) => {
      const path = Layout.fromEventKey(key)
      return path[0] === "child" && value === undefined ? [{ workflow: path[1], id: path[2] }] : []
    })
    const interruptPage = (page: ReadonlyArray<Layout.Address>) =>
      lease.commit(() => Effect.void, (tx) => allReads(page.map((child) => interruptChild(tx, child))))
    return Effect.map(Effect.forEach(Arr.chunksOf(children, PAGE_ROWS), interruptPage), () => {
      this.mismatch = undefined
      this.loop.record([{ wait, at: this.now }], this.now)
      this.#deliver()
    })
  }

  #reportBlocked(lease: Lease, isBlocked: boolean): Effect.Effect<void> {
    this.#isReportedBlocked = isBlocked
    const message = `the function has waited over ${PATIENCE_MILLIS / 1_000} seconds for something that is not an ` +
      "event, such as a promise or a semaphore"
    const problem = isBlocked ? { kind: "blocked" as const, message } : undefined
    return Effect.andThen(
      isBlocked ? logWarning(`${Layout.formatAddress(this.address)}: ${message}`) : Effect.void,
      lease.commit(
        (tx) => Layout.readState(tx, this.address),
        (tx, state) => Effect.sync(() => void writeState(tx, this.address, state, { problem }))
      )
    )
  }

  /** Gives the activities in progress time to end, and stores their results without marks (invariant 7). */
  #leave(lease: Lease, outcome: Outcome): Turn {
    const { calls, history, loop } = this
    for (const ended of loop.takeEnded()) {
      if (!ended.wait.isStaged) ended.wait.onRecord?.(ended)
    }
    if (history.hasStaged) return history.commit(lease, { write: () => Effect.void })
    const until = this.#deliveredAt + PATIENCE_MILLIS
    const isAwaited = calls.isInProgress && calls.transactions.size < calls.open.size && this.now < until
    return isAwaited ? this.#sleepUntil(until) : outcome
  }
}
