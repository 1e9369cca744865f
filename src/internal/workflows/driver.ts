/**
 * The driver, which connects a run's event loop to its history.
 *
 * Owner: the job handler (`runner.ts`), while the run has a lease.
 *
 * 1. The driver takes one turn at a time: it runs the function until it waits, and then delivers one event, commits or
 *    sleeps. It records a new event, or starts a call, only when no recorded event can be delivered. It never yields between
 *    a delivery and the tasks that follow, because a promise of the function would then overtake them in only some runs.
 * 2. The end of a call commits before its delivery. The marks of other events commit before the next call has an effect.
 * 3. A timer fires only after the inbox has been read at or after its deadline, so an earlier signal goes first.
 * 4. Events are held back while the function is not where it was when they were recorded: while it does asynchronous work,
 *    at a gap (`eventLoop.ts`) while it waits for a semaphore, which others can hold for any time, and for
 *    `HOLD_TIMEOUT_MILLIS` at a gap that a new call or another shared primitive may close. Each call extends that time
 *    only if the history was sealed. Otherwise the calls may be all the remaining work, which follows a removed step.
 * 5. An interrupt first reaches the children, which the run takes from the history, and is then recorded. Until its
 *    delivery, the function starts no call, except at a gap: the steps behind it may need their compensations.
 * 6. A run watches its signal key only while it sleeps with a wait, so a run of only activities costs no watch.
 * 7. A run whose code does not fit the history stores no mark, so the code that fits finds the order unchanged.
 * 8. In Effect, what follows a race or a timeout starts after the loser's finalizers. The function therefore starts no call
 *    while a cancelled one is ending, for at most `LINGER_MILLIS`.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import * as Tracer from "effect/Tracer"
import * as Bytes from "../encoding/bytes.ts"
import { sleepUntil } from "../runtime/clock.ts"
import { allReads } from "../runtime/eager.ts"
import { logWarning } from "../telemetry/logging.ts"
import { compareArrivals, MAX_OPS, type Wait } from "./eventLoop.ts"
import { interruptChild, PAGE_ROWS, writeState } from "./executions.ts"
import * as Layout from "./layout.ts"
import type { Lease } from "./lease.ts"
import { type Idle, INTERRUPT, LINGER_MILLIS, type Run } from "./run.ts"

/** Age after which a run reads the state row again before it starts an activity, in milliseconds. */
const MAX_STATE_AGE_MILLIS = 100

/** Time for which a run waits for something other than an event before it reports that or goes on (rule W11). */
const HOLD_TIMEOUT_MILLIS = 10_000

/** Number of turns after which the driver yields to the process. */
const TURNS_PER_SLICE = 256

type Outcome =
  | { readonly _tag: "Complete"; readonly exit: Exit.Exit<unknown, unknown> }
  | Idle
  | { readonly _tag: "Mismatch"; readonly message: string }
  | { readonly _tag: "Shutdown" }

const SHUTDOWN: Outcome = { _tag: "Shutdown" }

/** The next thing that the driver does: return an outcome, run an effect, or take another turn. */
type Turn = Outcome | Effect.Effect<unknown> | undefined

/** Drives a run until it has an outcome (invariant 1). Ends with interruption if the run is abandoned. */
export const advance = Effect.fnUntraced(function*(run: Run, lease: Lease) {
  const { tenant } = run.owner
  const signalKey = Layout.keyOf(tenant, run.address, "signal")
  const notify = () => (run.history.isNotified = true, run.onChange())
  run.idle = undefined
  run.lease = lease
  run.services.span = yield* Effect.serviceOption(Tracer.ParentSpan)
  const stopListening = tenant.backend.notifier.listen(Bytes.toLatin1(signalKey), notify)
  let stopWatching: (() => void) | undefined
  yield* Effect.addFinalizer(() => Effect.sync(() => (stopListening(), stopWatching?.())))
  const driver = new Driver(run, lease, () => void (stopWatching ??= tenant.keyWatcher.listen(signalKey, notify)))
  for (;;) {
    const turn = driver.takeTurn()
    if (Effect.isEffect(turn)) yield* turn
    else if (turn !== undefined) return turn
  }
}, Effect.scoped)

class Driver {
  readonly #run: Run
  readonly #lease: Lease
  /** Starts the watch of invariant 6. */
  readonly #watch: () => void
  #deliveredAt: number
  /** The time from which the hold at a gap is measured (invariant 4). */
  #gapAt: number
  #isReportedBlocked = false
  /** Whether the next turn begins with the delivery of the interrupt. */
  #isInterruptDue = false
  #turns = 0

  constructor(run: Run, lease: Lease, watch: () => void) {
    this.#run = run
    this.#lease = lease
    this.#watch = watch
    this.#deliveredAt = this.#gapAt = run.now
  }

  #commit(): Effect.Effect<void> {
    this.#run.stageMarks()
    return this.#run.history.commit(this.#lease, { write: () => Effect.void })
  }

  /** Returns the function's wait for an interrupt, if one has been requested. */
  #findInterrupt(): Wait | undefined {
    return this.#lease.state?.interrupt === "none" ? undefined : this.#run.loop.waits.get(INTERRUPT)
  }

  /** Whether an activity is in progress. One that waits for a call of its own is, even before that call starts. */
  #hasActivities(): boolean {
    return this.#run.calls.isInProgress || [...this.#run.loop.unstarted].some(({ isOrdered }) => !isOrdered)
  }

  takeTurn(): Turn {
    const { calls, history, loop } = this.#run
    if (loop.isDropped || this.#lease.isLost) return Effect.interrupt
    this.#run.isChanged = true
    if (this.#isInterruptDue) this.#isInterruptDue = (this.#deliver(), false)
    const progress = loop.run()
    if (progress === "yielded") return this.#run.owner.isStopping() ? this.#leave(SHUTDOWN) : Effect.yieldNow
    if (++this.#turns % TURNS_PER_SLICE === 0) return Effect.yieldNow
    const { now } = this.#run
    const holdsCalls = calls.cancelled.size > 0 && now < calls.cancelledAt + LINGER_MILLIS
    const isCancelling = holdsCalls || (calls.cancelled.size > 0 && calls.isInProgress)
    if (this.#run.exit !== undefined && !isCancelling) return { _tag: "Complete", exit: this.#run.exit }
    const interrupt = this.#findInterrupt()
    const isUnsafe = this.#lease.state?.interrupt === "unsafe"
    // An operator gives the execution up, or there is nothing to compensate.
    const isForced = interrupt !== undefined && (isUnsafe || history.entries.size === 1)
    if (this.#run.mismatch !== undefined && !isForced) {
      return this.#leave({ _tag: "Mismatch", message: this.#run.mismatch })
    }
    if (progress === "spinning") {
      const message =
        `the function has run ${MAX_OPS} operations without waiting. A loop needs a new name in each round`
      return interrupt ? this.#interrupt(interrupt) : this.#leave({ _tag: "Mismatch", message })
    }
    if (history.hasUnread) return this.#commit()
    const { async, running, semaphore, shared } = loop.fibers.counts
    const [isAsync, mayHold] = [async + running > 0, now < this.#deliveredAt + HOLD_TIMEOUT_MILLIS]
    const hasCalls = () => !isUnsafe && (loop.unstarted.size > 0 || loop.nextEnded !== undefined || calls.isInProgress)
    const isAtGap = !isAsync && loop.hasGap &&
      (now < this.#gapAt + HOLD_TIMEOUT_MILLIS ? semaphore + shared > 0 || hasCalls() : semaphore > 0 && !isUnsafe)
    const isHeld = isAsync || isAtGap
    if (this.#isReportedBlocked && mayHold) return this.#reportBlocked(false)
    if (!isHeld && this.#deliver()) return undefined
    const [next, ended] = [isHeld ? undefined : loop.nextArrival(Math.min(now, history.readAt)), loop.nextEnded]
    if (ended !== undefined && (next === undefined || ended.at < next.at)) {
      // The staged writes may take several transactions, and an operation must not commit before its causes.
      if (loop.hasNewEvents) this.#run.stageMarks()
      loop.record(loop.takeEnded(), now)
      return history.hasStaged ? this.#commit() : undefined
    }
    if (interrupt !== undefined && !isAtGap && ended === undefined && (isUnsafe || !this.#hasActivities())) {
      const isFirst = next === undefined || compareArrivals(this.#lease.state!.interruptedAt!, next) <= 0
      const isReady = isAsync ? !mayHold && (isUnsafe || !loop.hasGap) : isForced || loop.deadEnd === undefined
      if (isFirst && isReady) return this.#interrupt(interrupt)
    }
    if (next !== undefined) return void loop.record([next], now)
    const mayStart = !isAsync || loop.nextAhead === undefined
    const started = mayStart ? this.#startCalls(isAtGap, holdsCalls) : undefined
    if (started !== undefined) return started
    const [grantTurn] = calls.turnRequests
    if (grantTurn !== undefined && !isAsync) {
      this.#run.stageMarks()
      return history.isFull ? this.#commit() : grantTurn
    }
    if (history.isNotified || (!isHeld && loop.nextDeadline <= now)) return this.#commit()
    return this.#wait(now, { holdsCalls, isAsync, isHeld, mayHold })
  }

  /** Sleeps until there is work, or returns the outcome of a run that has none. `now` is the time at which the flags held. */
  #wait(
    now: number,
    { holdsCalls, isAsync, isHeld, mayHold }: Record<"holdsCalls" | "isAsync" | "isHeld" | "mayHold", boolean>
  ): Turn {
    const { calls, loop } = this.#run
    const { isInProgress } = calls
    const { semaphore, shared } = loop.fibers.counts
    const awaitsEvents = loop.counts.signal + loop.counts.timer + loop.counts.call > 0
    // A primitive that no event can release belongs to others. So, usually, does a semaphore.
    const isBlocked = isAsync || (semaphore + shared > 0 && !awaitsEvents) || (semaphore > 0 && (mayHold || isHeld))
    const isBusy = isInProgress || isHeld || isBlocked || holdsCalls
    if (this.#run.owner.isStopping() && !isInProgress && !holdsCalls && (isBusy || loop.unstarted.size > 0)) {
      return (this.#run.stageMarks(), this.#leave(SHUTDOWN))
    }
    if (isBlocked && !mayHold && !this.#isReportedBlocked) return this.#reportBlocked(true)
    const deadline = isHeld ? Infinity : loop.nextDeadline
    if (isBusy || (deadline <= now + LINGER_MILLIS && this.#run.owner.hasSpareSlot())) {
      if (loop.counts.signal > 0 || (!isInProgress && !(isAsync && mayHold))) this.#watch()
      const holds = isHeld ? [this.#deliveredAt, this.#gapAt] : isBlocked ? [this.#deliveredAt] : []
      const ends = holds.map((at) => at + HOLD_TIMEOUT_MILLIS).filter((at) => at > now)
      return this.#sleepUntil(Math.min(deadline, ...ends, holdsCalls ? calls.cancelledAt + LINGER_MILLIS : Infinity))
    }
    const { deadEnd } = loop
    if (deadEnd !== undefined) {
      const [kind, name] = Layout.fromEventKey(deadEnd.key)
      const what = kind === "step" ? "the activity" : kind === "deferred" ? "the timer" : "the operation"
      return this.#leave({
        _tag: "Mismatch",
        message: `${what} "${name}" is awaited, but was cancelled earlier`
      })
    }
    this.#run.isChanged = false
    // If the primitive belongs to others and the run is dropped, nothing would wake the execution.
    const retryAt = semaphore + shared > 0 ? now + Math.max(HOLD_TIMEOUT_MILLIS, now - loop.timeMillis) : Infinity
    const suspended = this.#run.suspended ?? [...calls.open].find((call) => call.suspended)?.suspended
    return this.#run.idle = { _tag: "Idle", wakeAt: Math.min(deadline, retryAt), suspended }
  }

  #sleepUntil(at: number): Effect.Effect<void> {
    this.#run.isChanged = false
    this.#run.changed.closeUnsafe()
    return at === Infinity ? this.#run.changed.await : Effect.raceFirst(this.#run.changed.await, sleepUntil(at))
  }

  #deliver(): boolean {
    const { loop, now } = this.#run
    const { nextAhead } = loop
    if (!loop.deliver()) return false
    this.#deliveredAt = now
    if (loop.wasSealed || loop.nextAhead !== nextAhead) this.#gapAt = now
    return true
  }

  /** Returns `undefined` if no call may start (invariants 2, 5 and 8). */
  #startCalls(isAtGap: boolean, holdsCalls: boolean): Effect.Effect<void> | undefined {
    const { history, loop } = this.#run
    const find = () =>
      this.#run.owner.isStopping() ?
        [] :
        [...loop.unstarted].filter(({ isOrdered }) =>
          !isOrdered || (!holdsCalls && (isAtGap || !this.#findInterrupt()))
        )
    const calls = find()
    if (calls.length === 0) return undefined
    const start = (waits: ReadonlyArray<Wait>) =>
      Effect.sync(() => {
        for (const wait of waits) if (loop.unstarted.delete(wait)) wait.start!(wait)
      })
    const isCurrent = !loop.hasNewEvents && !history.isNotified &&
      this.#run.now - history.readAt <= MAX_STATE_AGE_MILLIS
    if (isCurrent || calls.every(({ isStaged }) => isStaged)) return start(calls)
    // A signal that the commit finds may cancel the calls.
    return Effect.flatMap(this.#commit(), () => start(isAtGap || !loop.nextArrival(-Infinity) ? find() : []))
  }

  /** Invariant 5. */
  #interrupt(wait: Wait): Effect.Effect<void> {
    const children = [...wait.isRecorded ? [] : this.#run.history.entries].flatMap(([key, { value }]) => {
      const path = Layout.fromEventKey(key)
      return path[0] === "child" && value === undefined ? [{ workflow: path[1], id: path[2] }] : []
    })
    const interruptPage = (page: ReadonlyArray<Layout.Address>) =>
      this.#lease.commit(() => Effect.void, (tx) => allReads(page.map((child) => interruptChild(tx, child))))
    return Effect.map(Effect.forEach(Arr.chunksOf(children, PAGE_ROWS), interruptPage), () => {
      this.#run.mismatch = undefined
      this.#run.loop.record([{ wait, at: this.#run.now }], this.#run.now)
      this.#isInterruptDue = true
    })
  }

  #reportBlocked(isBlocked: boolean): Effect.Effect<void> {
    this.#isReportedBlocked = isBlocked
    const message =
      `the function has waited over ${HOLD_TIMEOUT_MILLIS / 1_000} seconds for something that is not an ` +
      "event, such as a promise or a semaphore"
    const problem = isBlocked ? { kind: "blocked" as const, message } : undefined
    return Effect.andThen(
      isBlocked ? logWarning(`${Layout.formatAddress(this.#run.address)}: ${message}`) : Effect.void,
      this.#lease.commit(
        (tx) => Layout.readState(tx, this.#run.address),
        (tx, state) => Effect.sync(() => void writeState(tx, this.#run.address, state, { problem }))
      )
    )
  }

  /** Gives the activities in progress time to end, and stores their results without marks (invariant 7). */
  #leave(outcome: Outcome): Turn {
    const { calls, history, loop } = this.#run
    const results = loop.takeEnded().filter(({ wait }) => !wait.isStaged)
    for (const ended of results) ended.wait.onRecord?.(ended)
    // Without results, code that does not fit stores nothing, not even the deadlines of its timers.
    if (history.hasStaged && (results.length > 0 || outcome === SHUTDOWN)) {
      return history.commit(this.#lease, { write: () => Effect.void })
    }
    const until = this.#deliveredAt + HOLD_TIMEOUT_MILLIS
    const isAwaited = calls.isInProgress && calls.transactionCount < calls.open.size && this.#run.now < until
    return isAwaited ? this.#sleepUntil(until) : outcome
  }
}
