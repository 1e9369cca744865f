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
 *    delivery, the function starts no call, except at a gap: the steps behind it may need their compensations. The
 *    interrupt then applies even if those calls are the last of the function.
 * 6. A run watches its signal key only while it sleeps with a wait, so a run of only activities costs no watch.
 * 7. A run whose code does not fit the history stores no mark, so the code that fits finds the order unchanged.
 * 8. In Effect, what follows a race or a timeout starts after the loser's finalizers. The function therefore starts no call
 *    while a cancelled one is ending, for at most `LINGER_MILLIS`.
 * 9. While the function has not asked for one of its markers, it starts no new call, because that may be the code that the
 *    patch has replaced. It stops once no recorded event can be delivered (rule W14).
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import * as Iterable from "effect/Iterable"
import * as Tracer from "effect/Tracer"
import * as Bytes from "../base/encoding/bytes.ts"
import { sleepUntil } from "../base/runtime/clock.ts"
import { allReads } from "../base/runtime/eager.ts"
import { logWarning } from "../base/telemetry/logging.ts"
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

const SPINNING = `the function has run ${MAX_OPS} operations without waiting. A loop needs a new name in each round`

/** Why events are held back, if they are (invariant 4). */
type Hold = "async" | "gap" | undefined

/** The next thing that the driver does: return an outcome, run an effect, or take another turn. */
type Turn = Outcome | Effect.Effect<unknown> | undefined

/** Drives a run until it has an outcome (invariant 1). Ends with interruption if the run is abandoned. */
export const advance = Effect.fnUntraced(function*(run: Run, lease: Lease) {
  const { tenant } = run.owner
  const signalKey = Layout.keyOf(tenant, run.address, "signal")
  const notify = () => {
    run.history.isNotified = true
    run.onChange()
  }
  run.idle = undefined
  run.lease = lease
  run.services.span = yield* Effect.serviceOption(Tracer.ParentSpan)
  const stopListening = tenant.backend.notifier.listen(Bytes.toLatin1(signalKey), notify)
  let stopWatching: (() => void) | undefined
  yield* Effect.addFinalizer(() =>
    Effect.sync(() => {
      stopListening()
      stopWatching?.()
    })
  )
  const driver = new Driver(run, lease, () => {
    stopWatching ??= tenant.keyWatcher.listen(signalKey, notify)
  })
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

  /** Whether an interrupt need not wait for code that fits: an operator gives the execution up, or it has no steps. */
  get #isForced(): boolean {
    return this.#run.isUnsafe || this.#run.history.entries.size === 1
  }

  get #hasNewCall(): boolean {
    return Iterable.some(this.#run.loop.newWaits, ({ kind }) => kind === "call")
  }

  /** Whether the latest event is recent, so that the function's other work is not yet a problem. */
  #isPatient(now: number): boolean {
    return now < this.#deliveredAt + HOLD_TIMEOUT_MILLIS
  }

  /** Whether new calls wait for a cancelled one, as the code after a race waits for the loser's finalizers in Effect. */
  #holdsCalls(now: number): boolean {
    const { cancelled, cancelledAt } = this.#run.calls
    return cancelled.size > 0 && now < cancelledAt + LINGER_MILLIS
  }

  takeTurn(): Turn {
    const run = this.#run
    const { calls, history, loop } = run
    if (loop.isDropped || this.#lease.isLost) return Effect.interrupt
    run.isChanged = true
    if (this.#isInterruptDue) {
      this.#deliver()
      this.#isInterruptDue = false
    }
    const progress = loop.run()
    if (progress === "yielded") return run.owner.isStopping() ? this.#leave(SHUTDOWN) : Effect.yieldNow
    if (++this.#turns % TURNS_PER_SLICE === 0) return Effect.yieldNow
    const { exit, now } = run
    if (exit !== undefined && !this.#holdsCalls(now) && (calls.cancelled.size === 0 || !calls.isInProgress)) {
      const mismatch = run.patches.findMismatch()
      return mismatch === undefined ? { _tag: "Complete", exit } : this.#stop(mismatch)
    }
    const interrupt = this.#findInterrupt()
    const mismatch = run.divergence ?? (interrupt && this.#isForced ? undefined : run.mismatch)
    if (mismatch !== undefined) return this.#stop(mismatch)
    if (progress === "spinning") return interrupt ? this.#interrupt(interrupt) : this.#stop(SPINNING)
    if (history.hasUnread) return this.#commit()
    if (this.#isReportedBlocked && this.#isPatient(now)) return this.#reportBlocked({ isBlocked: false })
    const hold = this.#findHold(now)
    if (hold === undefined && this.#deliver()) return undefined
    const unpatched = hold === undefined ? run.patches.findMismatch() : undefined
    if (unpatched === undefined) return this.#goBeyondHistory(now, hold)
    return interrupt && run.isUnsafe ? this.#interrupt(interrupt) : this.#stop(unpatched)
  }

  /** Invariant 4. A marker that the function has not asked for is a gap too, but no call may close it (invariant 9). */
  #findHold(now: number): Hold {
    const { calls, isGivenUp, isUnsafe, loop, patches } = this.#run
    const { async, running, semaphore, shared } = loop.fibers.counts
    if (async + running > 0) return "async"
    const hasMarker = patches.findMismatch() !== undefined
    if (!loop.hasGap && !hasMarker) return undefined
    if (now >= this.#gapAt + HOLD_TIMEOUT_MILLIS) return semaphore > 0 && !isUnsafe ? "gap" : undefined
    if (semaphore + shared > 0) return "gap"
    if (hasMarker || isGivenUp) return undefined
    const mayEnd = loop.unstarted.size > 0 || loop.nextEnded !== undefined || calls.isInProgress
    return mayEnd && this.#hasNewCall ? "gap" : undefined
  }

  /** Records a new event, starts calls or waits, when no recorded event can be delivered. */
  #goBeyondHistory(now: number, hold: Hold): Turn {
    const { calls, history, loop } = this.#run
    const [next, ended] = [hold ? undefined : loop.nextArrival(Math.min(now, history.readAt)), loop.nextEnded]
    if (ended !== undefined && (next === undefined || ended.at < next.at)) {
      // The staged writes may take several transactions, and an operation must not commit before its causes.
      if (loop.hasNewEvents) this.#run.stageMarks()
      loop.record(loop.takeEnded(), now)
      return history.hasStaged ? this.#commit() : undefined
    }
    const interrupt = this.#findInterrupt()
    if (interrupt !== undefined && ended === undefined && this.#mayInterrupt(now, hold)) {
      const isFirst = next === undefined || compareArrivals(this.#lease.state!.interruptedAt!, next) <= 0
      if (isFirst) return this.#interrupt(interrupt)
    }
    if (next !== undefined) {
      loop.record([next], now)
      return
    }
    const started = hold !== "async" || loop.nextAhead === undefined ? this.#startCalls(now, hold) : undefined
    if (started !== undefined) return started
    const [grantTurn] = calls.turnRequests
    if (grantTurn !== undefined && hold !== "async") {
      this.#run.stageMarks()
      return history.isFull ? this.#commit() : grantTurn
    }
    return history.isNotified || (!hold && loop.nextDeadline <= now) ? this.#commit() : this.#wait(now, hold)
  }

  /** Whether a requested interrupt can take effect at this point of the function. */
  #mayInterrupt(now: number, hold: Hold): boolean {
    const { calls, isUnsafe, loop, patches } = this.#run
    // An activity that waits for a call of its own is in progress, even before that call starts.
    const hasActivities = calls.isInProgress || [...loop.unstarted].some(({ isOrdered }) => !isOrdered)
    if (hold === "gap" || (hasActivities && !isUnsafe)) return false
    if (hold === undefined) return this.#isForced || loop.deadEnd === undefined
    return !this.#isPatient(now) && (isUnsafe || (!loop.hasGap && patches.findMismatch() === undefined))
  }

  /** Sleeps until there is work, or returns the outcome of a run that has none. `now` is the time at which `hold` was found. */
  #wait(now: number, hold: Hold): Turn {
    const { calls, loop } = this.#run
    const { isInProgress } = calls
    const { semaphore, shared } = loop.fibers.counts
    const [holdsCalls, isPatient, isHeld] = [this.#holdsCalls(now), this.#isPatient(now), hold !== undefined]
    // A primitive that no event can release belongs to others. So, usually, does a semaphore.
    const isBlocked = hold === "async" || (semaphore + shared > 0 && loop.openCount === 0) ||
      (semaphore > 0 && (isPatient || isHeld))
    const isBusy = isInProgress || isHeld || isBlocked || holdsCalls
    if (this.#run.owner.isStopping() && !isInProgress && !holdsCalls && (isBusy || loop.unstarted.size > 0)) {
      loop.markAwaited()
      this.#run.stageMarks()
      return this.#leave(SHUTDOWN)
    }
    if (isBlocked && !isPatient && !this.#isReportedBlocked) return this.#reportBlocked({ isBlocked: true })
    const deadline = isHeld ? Infinity : loop.nextDeadline
    if (isBusy || (deadline <= now + LINGER_MILLIS && this.#run.owner.hasSpareSlot())) {
      if (loop.counts.signal > 0 || (!isInProgress && !(hold === "async" && isPatient))) this.#watch()
      const holds = isHeld ? [this.#deliveredAt, this.#gapAt] : isBlocked ? [this.#deliveredAt] : []
      const ends = holds.map((at) => at + HOLD_TIMEOUT_MILLIS).filter((at) => at > now)
      return this.#sleepUntil(Math.min(deadline, ...ends, holdsCalls ? calls.cancelledAt + LINGER_MILLIS : Infinity))
    }
    const { deadEnd } = loop
    if (deadEnd !== undefined) {
      return this.#stop(`${Layout.formatEvent(deadEnd.key)} is awaited, but was cancelled earlier`)
    }
    this.#run.isChanged = false
    // If the primitive belongs to others and the run is dropped, nothing would wake the execution.
    const retryAt = semaphore + shared > 0 ? now + Math.max(HOLD_TIMEOUT_MILLIS, now - loop.timeMillis) : Infinity
    const suspended = this.#run.suspended ?? [...calls.open].find((call) => call.suspended)?.suspended
    this.#run.idle = { _tag: "Idle", wakeAt: Math.min(deadline, retryAt), suspended }
    return this.#run.idle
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

  /** Returns the calls that may start (invariants 4, 5, 8 and 9). */
  #findCalls(now: number, hold: Hold): ReadonlyArray<Wait> {
    const { loop, owner, patches } = this.#run
    if (owner.isStopping() || loop.unstarted.size === 0) return []
    const isBarred = this.#holdsCalls(now) || (hold !== "gap" && this.#findInterrupt() !== undefined)
    const hasMarker = patches.findMismatch() !== undefined
    // The step at the gap may cancel the calls that were open beside it.
    const isOnlyNew = hold === "gap" && this.#hasNewCall && !hasMarker
    return [...loop.unstarted].filter((wait) =>
      !wait.isOrdered || (!isBarred && (loop.newWaits.has(wait) ? !hasMarker : !isOnlyNew))
    )
  }

  /** Returns `undefined` if no call may start (invariant 2). */
  #startCalls(now: number, hold: Hold): Effect.Effect<void> | undefined {
    const { history, loop } = this.#run
    const calls = this.#findCalls(now, hold)
    if (calls.length === 0) return undefined
    const start = (waits: ReadonlyArray<Wait>) =>
      Effect.sync(() => {
        this.#run.isInterruptOwed ||= waits.some(({ isOrdered }) => isOrdered) && this.#findInterrupt() !== undefined
        for (const wait of waits) if (loop.unstarted.delete(wait)) wait.start!(wait)
      })
    const isCurrent = !loop.hasNewEvents && !history.isNotified && now - history.readAt <= MAX_STATE_AGE_MILLIS
    if (isCurrent || calls.every(({ isStaged }) => isStaged)) return start(calls)
    return Effect.flatMap(this.#commit(), () => {
      // A signal that the commit finds may cancel the calls, and a promise may have led to a patch in the meantime.
      const isStale = loop.hasNewEvents || (hold !== "gap" && loop.nextArrival(-Infinity) !== undefined)
      return start(isStale ? [] : this.#findCalls(now, hold))
    })
  }

  /** Interrupts the children that the history names, and then records the interrupt. */
  #interrupt(wait: Wait): Effect.Effect<void> {
    const children = [...wait.isRecorded ? [] : this.#run.history.entries].flatMap(([key, { value }]) => {
      const path = Layout.fromEventKey(key)
      return path[0] === "child" && value === undefined ? [{ workflow: path[1], id: path[2] }] : []
    })
    const interruptPage = (page: ReadonlyArray<Layout.Address>) =>
      this.#lease.commit(() => Effect.void, (tx) => allReads(page.map((child) => interruptChild(tx, child))))
    return Effect.map(Effect.forEach(Arr.chunksOf(children, PAGE_ROWS), interruptPage), () => {
      this.#run.isGivenUp ||= (this.#run.mismatch ?? this.#run.patches.findMismatch()) !== undefined
      this.#run.mismatch = undefined
      this.#run.loop.record([{ wait, at: this.#run.now }], this.#run.now)
      this.#isInterruptDue = true
    })
  }

  #reportBlocked({ isBlocked }: { readonly isBlocked: boolean }): Effect.Effect<void> {
    this.#isReportedBlocked = isBlocked
    this.#lease.revision++
    const message =
      `the function has waited over ${HOLD_TIMEOUT_MILLIS / 1_000} seconds for something that is not an ` +
      "event, such as a promise or a semaphore"
    const problem = isBlocked ? { kind: "blocked" as const, message } : undefined
    return Effect.andThen(
      isBlocked ? logWarning(`${Layout.formatAddress(this.#run.address)}: ${message}`) : Effect.void,
      this.#lease.commit(
        (tx) => Layout.readState(tx, this.#run.address),
        (tx, state) =>
          Effect.sync(() => {
            writeState(tx, this.#run.address, state, { problem })
          })
      )
    )
  }

  #stop(message: string): Turn {
    return this.#leave({ _tag: "Mismatch", message })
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
