/**
 * Where a pure callback runs (rule R23): it sees the transaction, a clock that stands at the transaction's start, a
 * random generator that gives every try the same numbers, and loggers whose lines are held back until the transaction
 * has ended. A callback that waits for anything but a read of its transaction is ended with `ImpureHandler`.
 *
 * Owner: the transaction's try; the callback's fiber and its children end before the try goes on.
 *
 * 1. A callback waits for a reason if a read has not answered or the scheduler holds a task of it; else it is impure.
 * 2. That is looked at after the start, after each read and after each task, so nothing polls. It is looked at before
 *    a promise that is already there could answer.
 * 3. Lines are written once: those of a try that did not count vanish with it.
 * 4. A callback that goes on in steps when its transaction's time is nearly over is ended with `HandlerTimeout`: it could never
 *    commit. It is interrupted, has `LAST_STEPS` for its finalizers, and is never resumed after that.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import * as Logger from "effect/Logger"
import * as Random from "effect/Random"
import * as References from "effect/References"
import * as Scheduler from "effect/Scheduler"
import * as Tracer from "effect/Tracer"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { Transaction } from "../../../Transaction.ts"
import { evaluateEager } from "../../runtime/eager.ts"
import { logSafely } from "../../telemetry/logging.ts"
import { guardedTracer, isTraced } from "../../telemetry/tracing.ts"
import { type Attempt, TRANSACTION_ID_BYTES } from "../../transaction/attempt.ts"
import { HandlerGuard } from "../../transaction/handlerGuard.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { StrictMode } from "../../transaction/strictMode.ts"
import { HandlerTimeout, ImpureHandler } from "../definition/errors.ts"
import { type AddressedServer, serverIdentity } from "../storage/layout.ts"

/** Log lines of callbacks, kept until their fate is known (3). */
export class LogBuffer {
  readonly #lines: Array<Logger.Options<unknown>> = []
  /** Whose loggers write them. */
  readonly #context: Context.Context<never>

  static readonly none = new LogBuffer(Context.empty())

  constructor(context: Context.Context<never>) {
    this.#context = context
  }

  /** A logger whose lines are held. */
  get logger(): Logger.Logger<unknown, void> {
    return Logger.make((line) => void this.#lines.push(line))
  }

  /** Remembers this moment: the function that it returns forgets the lines since then. */
  savepoint(): () => void {
    const { length } = this.#lines
    return () => {
      this.#lines.length = length
    }
  }

  /** Writes the lines, once. */
  flush(): void {
    if (this.#lines.length === 0) return
    for (const line of this.#lines.splice(0)) {
      for (const logger of Context.get(this.#context, Logger.CurrentLoggers)) logSafely(logger, line)
    }
  }
}

/** The lines of the try that runs, for whoever hears of its failure from the store. */
export interface AttemptLogs {
  logs: LogBuffer
}

/** A clock that stands; who sleeps by it is impure. */
class FrozenClock implements Clock.Clock {
  readonly #millis: number
  readonly #impureError: () => ImpureHandler

  constructor(millis: number, impureError: () => ImpureHandler) {
    this.#millis = millis
    this.#impureError = impureError
  }

  currentTimeMillisUnsafe(): number {
    return this.#millis
  }

  currentTimeNanosUnsafe(): bigint {
    return BigInt(this.#millis) * 1_000_000n
  }

  monotonicTimeNanosUnsafe(): bigint {
    return this.currentTimeNanosUnsafe()
  }

  get currentTimeMillis(): Effect.Effect<number> {
    return Effect.succeed(this.#millis)
  }

  get currentTimeNanos(): Effect.Effect<bigint> {
    return Effect.succeed(this.currentTimeNanosUnsafe())
  }

  get monotonicTimeNanos(): Effect.Effect<bigint> {
    return this.currentTimeNanos
  }

  /** Schedules without a pause sleep for no time: that is a yield. */
  sleep(duration: Duration.Duration): Effect.Effect<void> {
    return Duration.toMillis(duration) === 0 ? Effect.yieldNow : Effect.suspend(() => Effect.die(this.#impureError()))
  }
}

/** The mulberry32 generator: small, and good enough for what is not secret. */
class SeededRandom {
  readonly #seed: Uint8Array
  /** `undefined` until the first number is asked for. */
  #state: number | undefined

  constructor(seed: Uint8Array) {
    this.#seed = seed
  }

  nextDoubleUnsafe(): number {
    const state = ((this.#state ?? this.#initialState()) + 0x6d2b79f5) | 0
    this.#state = state
    let t = Math.imul(state ^ (state >>> 15), 1 | state)
    t = (t + Math.imul(t ^ (t >>> 7), 61 | t)) ^ t
    return ((t ^ (t >>> 14)) >>> 0) / 4_294_967_296
  }

  nextIntUnsafe(): number {
    return Math.floor(this.nextDoubleUnsafe() * SAFE_INTEGER_COUNT) + Number.MIN_SAFE_INTEGER
  }

  #initialState(): number {
    let state = 0x9e3779b9
    for (const byte of this.#seed) state = Math.imul(state ^ byte, 0x01000193)
    return state
  }
}

const SAFE_INTEGER_COUNT = Number.MAX_SAFE_INTEGER - Number.MIN_SAFE_INTEGER + 1

/** A callback's time ends before its transaction's, so that the end of the one is told before that of the other. */
const HANDLER_TIMEOUT_MILLIS = TRANSACTION_LIMIT_MILLIS - 500

/** Enough steps for the finalizers of a pure callback; one that takes more can only be stopped by force (4). */
const MAX_FINALIZER_TASKS = 1_000

/** A scheduler that knows whether it holds tasks (1), and whose tasks can be numbered (4). */
class CountingScheduler implements Scheduler.Scheduler {
  pending = 0
  taskBudget = Infinity
  onTask: (() => void) | undefined
  readonly #inner: Scheduler.Scheduler
  readonly executionMode = "async"

  constructor(inner: Scheduler.Scheduler) {
    this.#inner = inner
  }

  shouldYield(fiber: Fiber.Fiber<unknown, unknown>): boolean {
    return this.#inner.shouldYield(fiber)
  }

  makeDispatcher(): Scheduler.SchedulerDispatcher {
    const inner = this.#inner.makeDispatcher()
    return {
      flush: () => inner.flush(),
      scheduleTask: (task, priority) => {
        this.pending++
        inner.scheduleTask(() => {
          this.pending--
          if (this.taskBudget-- <= 0) return
          task()
          this.onTask?.()
        }, priority)
      }
    }
  }
}

/** Runs the callbacks of one try. */
export class PureRunner {
  readonly #tx: Attempt
  #countingScheduler: CountingScheduler | undefined
  readonly #server: AddressedServer
  readonly logs: LogBuffer
  readonly #outer: Context.Context<never>
  readonly #seed: Uint8Array | undefined
  readonly clock: Clock.Clock
  readonly isStrict: boolean
  readonly isTraced: boolean
  /** When the first callback that waits began to, and when the one that runs did: before that, no step was taken. */
  #firstWaitMillis: number | undefined
  #handlerStartMillis = 0
  /** What ended the last callback, if its time was over. */
  #timeoutError: HandlerTimeout | undefined
  #context: Context.Context<Transaction> | undefined
  #tag = ""

  /** A runner for a try, in the context of its fiber; where a try has several, each needs a seed of its own. */
  constructor(server: AddressedServer, tx: Attempt, outer: Context.Context<never>, seed?: Uint8Array) {
    this.#server = server
    this.#tx = tx
    this.#outer = outer
    this.#seed = seed
    this.logs = new LogBuffer(outer)
    this.clock = Context.get(outer, Clock.Clock)
    this.isStrict = Context.get(outer, StrictMode)
    this.isTraced = isTraced(outer)
  }

  get #scheduler(): CountingScheduler {
    return this.#countingScheduler ??= new CountingScheduler(Context.get(this.#outer, Scheduler.Scheduler))
  }

  /** Remembers this moment of the transaction: the function that it returns takes back what was written since. */
  savepoint(): () => void {
    return this.#tx.savepoint()
  }

  /** Runs one callback to its end, and begins at once: most return their outcome as it is, and need no fiber. */
  run<A, E>(tag: string, handler: Effect.Effect<A, E, Transaction>): Effect.Effect<A, E> {
    let remaining: typeof handler
    try {
      remaining = evaluateEager(handler)
    } catch (defect) {
      return Exit.die(defect)
    }
    if (Exit.isExit(remaining)) return remaining as Exit.Exit<A, E>
    return Effect.withFiber((outer) => {
      this.#tag = tag
      this.#context ??= this.#makeContext()
      const span = Context.getOption(outer.context as Context.Context<Tracer.ParentSpan>, Tracer.ParentSpan)
      const context = span._tag === "Some"
        ? Context.add(this.#context, Tracer.ParentSpan, span.value) as Context.Context<Transaction>
        : this.#context
      const fiber = Effect.runForkWith(context)(remaining)
      const exit = fiber.pollUnsafe()
      return exit === undefined ? this.#await(fiber) : exit
    })
  }

  /** All that a callback sees, in one map: additions one by one would copy it. */
  #makeContext(): Context.Context<Transaction> {
    const outer = this.#outer
    const services = new Map<string, unknown>([
      [CurrentAttempt.key, this.#tx],
      [StrictMode.key, this.isStrict],
      [HandlerGuard.key, (operation: string) => this.#impureError(operation)],
      [Clock.Clock.key, new FrozenClock(this.#tx.timeMillis, () => this.#impureError())],
      [Random.Random.key, new SeededRandom(this.#seed ?? this.#tx.attemptId.slice(0, TRANSACTION_ID_BYTES))],
      [Scheduler.Scheduler.key, this.#scheduler],
      [Logger.CurrentLoggers.key, new Set([this.logs.logger])],
      [References.MinimumLogLevel.key, Context.get(outer, References.MinimumLogLevel)],
      [References.CurrentLogAnnotations.key, Context.get(outer, References.CurrentLogAnnotations)],
      [Tracer.Tracer.key, guardedTracer(Context.get(outer, Tracer.Tracer))]
    ])
    return Context.makeUnsafe(services)
  }

  #nowMillis(): number {
    return Number(this.clock.monotonicTimeNanosUnsafe() / 1_000_000n)
  }

  /** Whether the callback that ran last spent the time that it ended with: else others of its batch had (4). */
  get isLastHandlerAtFault(): boolean {
    return this.#timeoutError === undefined || this.#timeoutError.elapsedMillis >= this.#timeoutError.limitMillis / 2
  }

  /** Why the callback must end, if its transaction's time is over (4). */
  #checkTimeout(): HandlerTimeout | undefined {
    const now = this.#nowMillis()
    return now - (this.#firstWaitMillis ??= now) < HANDLER_TIMEOUT_MILLIS ? undefined : new HandlerTimeout({
      ...serverIdentity(this.#server),
      tag: this.#tag,
      elapsedMillis: now - this.#handlerStartMillis,
      limitMillis: TRANSACTION_LIMIT_MILLIS
    })
  }

  #impureError(operation?: string): ImpureHandler {
    return new ImpureHandler({
      ...serverIdentity(this.#server),
      tag: this.#tag,
      ...(operation === undefined ? {} : { operation })
    })
  }

  #await<A, E>(fiber: Fiber.Fiber<A, E>): Effect.Effect<A, E> {
    this.#handlerStartMillis = this.#nowMillis()
    return Effect.callback<A, E>((resume) => {
      const check = () => {
        if (fiber.pollUnsafe() !== undefined || this.#tx.pendingReads > 0) return
        const timeoutError = this.#checkTimeout()
        if (timeoutError === undefined && this.#scheduler.pending > 0) return
        this.#scheduler.taskBudget = MAX_FINALIZER_TASKS
        this.#timeoutError = timeoutError
        finish(Exit.die(timeoutError ?? this.#impureError()))
        fiber.interruptUnsafe()
      }
      const finish = (exit: Exit.Exit<A, E>) => {
        this.#tx.onReadSettled = undefined
        this.#scheduler.onTask = undefined
        resume(exit)
      }
      // a read that has answered goes on first
      this.#tx.onReadSettled = () => queueMicrotask(check)
      this.#scheduler.onTask = check
      fiber.addObserver(finish)
      check()
      return Effect.sync(() => fiber.interruptUnsafe())
    })
  }
}
