/**
 * One run of an execution: its copy of the history, what it waits for, and its writes under the job's lease.
 *
 * Owner: the job handler (`runner.ts`). The run's timers and its watch end with the handler's scope.
 *
 * 1. Every write of a run first checks the fencing token (rule W3). If the lease is lost or the store has changed, the
 *    run is abandoned: its fibers are interrupted, it runs no more compensations and it writes nothing more.
 * 2. A failure of the store is retried, or abandons the run. The workflow's code never sees it.
 * 3. Only the lease owner writes steps, so the history that was loaded stays complete. Other processes complete deferreds
 *    and request interrupts. `refresh` reads those, and one call serves all the fibers that were waiting for it.
 * 4. A deferred that was found missing is a wait. If it completes while the workflow still awaits it, the run is
 *    preempted: it is suspended at once, and the replay sees the value.
 * 5. A run watches its signal key only after its first wait, so a run without waits costs no watch.
 * 6. A transaction predicts that the job row and the state row are as the run last saw them. The store validates that
 *    with the commit, so a step is one round trip.
 */
import type * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import * as Semaphore from "effect/Semaphore"
import type * as Workflow from "effect/workflow/Workflow"
import { WorkflowInstance } from "effect/workflow/WorkflowEngine"
import { type BackendError, isBackendError } from "../../BackendError.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { getJobKeys } from "../jobs/definition/model.ts"
import { isLeasedWith } from "../jobs/storage/indexes.ts"
import { decodeRow } from "../jobs/storage/row.ts"
import { monotonicMillis, sleepUntil } from "../runtime/clock.ts"
import { allReads } from "../runtime/eager.ts"
import { WaitGroup } from "../runtime/waitGroup.ts"
import { logWarning } from "../telemetry/logging.ts"
import { subscribeToKey } from "../tenant/keyWatcher.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import type { Attempt } from "../transaction/attempt.ts"
import * as Chunks from "../transaction/chunks.ts"
import { isCausedByTransaction, isPermanentFailure } from "../transaction/failures.ts"
import { transact } from "../transaction/retryLoop.ts"
import { type Transaction, withAttempt } from "../transaction/service.ts"
import { speculate } from "../transaction/speculation.ts"
import { CompletionOrder } from "./completionOrder.ts"
import { jobTypeOf, markRunning, PAGE_ROWS, writeOnce } from "./executions.ts"
import {
  type Address,
  type Entry,
  expectNoEntry,
  fitToKey,
  formatAddress,
  isFinished,
  keyOf,
  type Path,
  readEntry,
  readState,
  requireEntry,
  requireState,
  type State
} from "./layout.ts"
import type { FreshRun, LeasedRows } from "./starts.ts"
import type { StoredExit } from "./values.ts"

export type Instance = WorkflowInstance["Service"]

/** The run to which the current fiber belongs. */
export const CurrentRun = Context.Reference<Run | undefined>("effect-dgen/workflows/CurrentRun", {
  defaultValue: () => undefined
})

/** Number of history rows per transaction. A retry reads fewer, in case the rows are large. */
const HISTORY_PAGE_ROWS = 2_048

/** More than the number of chunks of the largest entry. */
const MIN_PAGE_ROWS = 64

/** Age after which a run reads the state row again before it starts an activity, in milliseconds. */
const MAX_STATE_AGE_MILLIS = 100

const MAX_RETRY_MILLIS = 1_000

/** Effect stores the result of a race in a deferred whose name has this prefix. */
const RACE_PREFIX = "raceAll/"

const CLOCK_EXIT: StoredExit = { _tag: "Success", value: null }

/** Sleeps before the retry that follows `failures` earlier retries. */
export const backOff = (failures: number): Effect.Effect<void> =>
  Effect.sleep(Math.min(MAX_RETRY_MILLIS, 100 * 2 ** failures))

/**
 * Runs a transaction until the store accepts it (invariant 2). The body must be idempotent, because an attempt with an
 * unknown result is repeated. The body's own errors must not be of type `BackendError`.
 */
export const persist = <A, E = never>(
  tenant: TenantRuntime,
  address: Address,
  body: (tx: Attempt) => Effect.Effect<A, E, Transaction>,
  runsUserCode = false
): Effect.Effect<A, E> => {
  const retry = (error: BackendError, failures: number) =>
    Effect.withFiber((fiber): Effect.Effect<A, E> => {
      const run = fiber.getRef(CurrentRun)
      if (isCausedByTransaction(error)) return Effect.die(error)
      const isPermanent = isPermanentFailure(error) || tenant.recovery.isStopped
      if (run?.isAbandoned === true) return run.abort
      if (isPermanent && run?.isEnded === false) {
        return Effect.andThen(logWarning(`${formatAddress(run.address)}: the run is abandoned`, error), run.abort)
      }
      if (isPermanent) return Effect.die(error)
      const log = logWarning(`${formatAddress(address)}: a transaction failed and will be retried`, error)
      return Effect.andThen(Effect.andThen(log, backOff(failures)), attempt(failures + 1))
    })
  const attempt = (failures: number): Effect.Effect<A, E> =>
    Effect.catch(
      transact(tenant, withAttempt(body), { runsUserCode }),
      (error) => isBackendError(error) ? retry(error, failures) : Effect.fail(error as E)
    )
  return attempt(0)
}

const LEASE_LOST = Symbol("lease lost")

const toMapKey = (path: Tuple.Tuple): string => JSON.stringify(path.map(fitToKey))

interface Wait {
  readonly path: Path
  /** Returns whether the workflow still waits. The losing branch of a race does not. */
  readonly isActive: () => boolean
}

/** The part of a worker that its runs use. */
export interface RunOwner {
  readonly tenant: TenantRuntime
  readonly workflow: Workflow.Any
  /** Adds a slot to the worker, for a run that only waits (rule W6). Returns `false` if there are too many. */
  readonly addSlot: () => boolean
  readonly removeSlot: () => void
}

export class Run {
  readonly tenant: TenantRuntime
  readonly address: Address
  readonly instance: Instance
  readonly order = new CompletionOrder((effect) => this.fork(effect))
  interrupt: State["interrupt"] = "none"
  isAbandoned = false
  /** Whether the worker is shutting down. The run then starts no activity. */
  isStopping = false
  /** Whether the handler has ended. A fiber that outlives it is then an ordinary client. */
  isEnded = false
  /** Whether the function's exit is final, so that an interrupt can no longer change it. */
  isExitFinal = false
  /** Whether the history holds a step or a child, which may need a compensation. */
  hasSteps = false
  /** Number of lookups in the history, which shows whether a replay makes progress. */
  lookups = 0
  /** The fiber of the workflow's function, and the fiber that runs it and then its finalizers. */
  body: Fiber.Fiber<unknown, unknown> | undefined
  root: Fiber.Fiber<unknown, unknown> | undefined
  readonly #owner: RunOwner
  readonly #token: Uint8Array
  readonly #scope: Scope.Scope
  readonly #clock: Clock.Clock
  readonly #epoch: number
  readonly #jobKey: Tuple.KeyRange
  readonly #stateKey: Tuple.KeyRange
  /** Invariant 6. */
  #rows: LeasedRows | undefined
  readonly #history = new Map<string, Entry>()
  readonly #waits = new Map<string, Array<Wait>>()
  /** The deferreds that are read again after each signal, and those of them that the next refresh reads. */
  readonly #missing = new Set<string>()
  readonly #unread = new Set<string>()
  /** The deferreds that the run has completed before it began to suspend. Only an `await` still waits for those. */
  readonly #completed = new Set<string>()
  readonly #timers = new Set<string>()
  readonly #refreshLock = Semaphore.makeUnsafe(1)
  #refreshRequests = 0
  #servedRequests = 0
  #stateReadAtMillis = -Infinity
  #signalCount = 0
  #isWatching = false
  #waitingFibers = 0
  /** The running activities, which a shutdown waits for. */
  readonly activities = new WaitGroup()
  readonly #interrupted = Latch.makeUnsafe(false)

  constructor(owner: RunOwner, id: string, token: Uint8Array, scope: Scope.Scope, clock: Clock.Clock) {
    this.tenant = owner.tenant
    this.address = { workflow: owner.workflow._tag, id }
    this.#owner = owner
    this.#token = token
    this.#scope = scope
    this.#clock = clock
    this.#epoch = owner.tenant.backend.timeline.epoch
    const jobKeys = getJobKeys(owner.tenant.prefix, jobTypeOf(owner.workflow._tag))
    this.#jobKey = Bytes.singleKeyRange(jobKeys.job(id))
    this.#stateKey = Bytes.singleKeyRange(keyOf(owner.tenant, this.address, "state"))
    this.instance = this.makeInstance()
  }

  /** Returns an instance that counts as abandoned once the run is, whatever Effect assigns to it (invariant 1). */
  makeInstance(): Instance {
    let isAbandoned = false
    return Object.defineProperty(WorkflowInstance.initial(this.#owner.workflow, this.address.id), "abandoned", {
      enumerable: true,
      get: () => isAbandoned || this.isAbandoned,
      set: (value: boolean) => {
        isAbandoned = value
      }
    })
  }

  isRunOf({ id, workflow }: Address): boolean {
    return id === this.address.id && workflow === this.address.workflow && (this.isAbandoned || !this.isEnded)
  }

  /** Whether the workflow's function has ended. Only its finalizers then run, and no interrupt stops those. */
  get isFinalizing(): boolean {
    return this.body?.pollUnsafe() !== undefined
  }

  abandon(): void {
    this.isAbandoned = true
    const fiber = this.body === undefined || this.isFinalizing ? this.root : this.body
    fiber?.interruptUnsafe()
  }

  /** Abandons the run and interrupts the current fiber. */
  get abort(): Effect.Effect<never> {
    return Effect.andThen(Effect.sync(() => this.abandon()), Effect.interrupt)
  }

  /** Runs an effect in the background until the run ends. */
  fork(effect: Effect.Effect<unknown>): Effect.Effect<void> {
    return Effect.asVoid(Effect.forkIn(Effect.interruptible(effect), this.#scope))
  }

  get(path: Path): Entry | undefined {
    this.lookups++
    return this.#history.get(toMapKey(path))
  }

  /** Whether the history holds more than the payload. */
  get hasHistory(): boolean {
    return this.#history.size > 1
  }

  /** The children of the workflow's function whose exit the run has not seen. */
  get openChildren(): ReadonlyArray<Address> {
    return [...this.#history].flatMap(([key, { isFromFinalizer, value }]) => {
      if (value !== undefined || isFromFinalizer) return []
      const [kind, workflow, id] = JSON.parse(key) as [string, string, string]
      return kind === "child" ? [{ workflow, id }] : []
    })
  }

  remember(path: Path, entry: Entry): void {
    this.hasSteps ||= path[0] === "step" || path[0] === "child"
    const key = toMapKey(path)
    if (path[0] === "deferred" && !path[1].startsWith(RACE_PREFIX) && !this.#history.has(key)) {
      // A clock completes at its deadline, however late a run records that.
      const deadline = this.#history.get(toMapKey(["clock", path[1]]))?.value as number | undefined
      this.order.add(key, Math.min(entry.at, deadline ?? Infinity))
    }
    this.#history.set(key, entry)
  }

  /** Runs a transaction under the lease (invariant 1). `read` shares the round trip that checks the lease. */
  commit<B, A, E = never>(
    read: (tx: Attempt) => Effect.Effect<B>,
    write: (tx: Attempt, value: B) => Effect.Effect<A, E, Transaction>,
    runsUserCode = false
  ): Effect.Effect<A, E> {
    const body = (tx: Attempt) => {
      const [known, signalCount] = [this.#rows, this.#signalCount]
      if (known !== undefined) {
        speculate(tx, this.#jobKey, known.jobRow)
        speculate(tx, this.#stateKey, known.stateRow)
      }
      return Effect.flatMap(
        // The lease key is not read, so that a heartbeat causes no conflict.
        allReads([tx.get(this.#jobKey.begin), tx.get(this.#stateKey.begin, true), read(tx)]),
        ([jobRow, stateRow, value]): Effect.Effect<A, E | typeof LEASE_LOST, Transaction> => {
          const isKnown = known !== undefined && jobRow === known.jobRow && stateRow === known.stateRow
          const isLeased = isKnown || isLeasedWith(jobRow && decodeRow(jobRow), this.#token)
          if (this.isAbandoned || tx.epoch !== this.#epoch || !isLeased) return Effect.fail(LEASE_LOST)
          const decoded = isKnown ? Effect.succeed(known.state) : requireState(this.address, stateRow)
          return Effect.flatMapEager(decoded, (state) => {
            tx.onCommit.push(() => {
              this.#observe({ jobRow, stateRow, state }, signalCount)
              if (tx.hasSet(this.#stateKey.begin)) this.#rows = undefined
            })
            return write(tx, value)
          })
        }
      )
    }
    return Effect.catch(
      persist(this.tenant, this.address, body, runsUserCode),
      (error) => error === LEASE_LOST ? this.abort : Effect.fail(error as E)
    )
  }

  /** Records the signals of this process, which need no watch. Returns a function that ends the subscription. */
  listen(): () => void {
    return this.tenant.backend.notifier.listen(Bytes.toLatin1(keyOf(this.tenant, this.address, "signal")), () => {
      this.#signalCount++
      this.#stateReadAtMillis = -Infinity
    })
  }

  /** Reads the history, and completes the clocks that are due. Returns `false` if there is nothing to run. */
  load(fresh: FreshRun | undefined): Effect.Effect<boolean> {
    if (fresh?.epoch === this.#epoch) {
      this.remember(["payload"], fresh.payload)
      this.#observe(fresh.rows, this.#signalCount)
      return Effect.succeed(true)
    }
    return Effect.gen({ self: this }, function*() {
      const prefix = keyOf(this.tenant, this.address, "history")
      const clocks: Array<string> = []
      for (let cursor = prefix;;) {
        const [state, { isEnd, values }] = yield* this.commit((tx) => {
          const limit = Math.max(MIN_PAGE_ROWS, HISTORY_PAGE_ROWS >> Math.min(8, 2 * (tx.attemptNumber - 1)))
          const page = Effect.map(tx.getRange(cursor, Ranges.endOf(prefix), { limit, snapshot: true }), (rows) => {
            const isEnd = rows.length < limit
            return { isEnd, values: Chunks.assemble(rows, isEnd) }
          })
          return allReads([readState(tx, this.address, true), page])
        }, (tx, read) =>
          Effect.sync(() => {
            // A deadline makes the job due without a change to the state row.
            const [state] = read
            if (state?.status === "suspended" || state?.status === "stopped") markRunning(tx, this.address, state)
            return read
          }))
        if (state === undefined || isFinished(state)) return false
        for (const value of values) {
          const path = Tuple.unpack(Chunks.keyOf(value), prefix.length) as unknown as Path
          this.remember(path, yield* requireEntry(this.address, value))
          if (path[0] === "clock") clocks.push(path[1])
        }
        if (!isEnd) {
          cursor = Bytes.keyAfter(values.at(-1)!.keys.at(-1)!)
          continue
        }
        const now = this.#clock.currentTimeMillisUnsafe()
        const due = clocks.filter((name) => this.get(["clock", name])!.value as number <= now)
        yield* Effect.forEach(due, (name) => this.complete(name, CLOCK_EXIT), { concurrency: 64, discard: true })
        return true
      }
    })
  }

  /** Whether an interrupt has been requested. It is `false` for the finalizers. */
  get hasInterrupt(): Effect.Effect<boolean> {
    const check = () => this.interrupt !== "none" && !this.isFinalizing
    return Effect.suspend(() =>
      this.interrupt !== "none" || monotonicMillis(this.#clock) - this.#stateReadAtMillis <= MAX_STATE_AGE_MILLIS
        ? Effect.succeed(check())
        : Effect.map(this.#refresh, check)
    )
  }

  /** Completes when an interrupt is requested. It never completes for the finalizers. */
  get awaitInterrupt(): Effect.Effect<void> {
    return Effect.suspend(() => this.isFinalizing ? Effect.never : Effect.andThen(this.#watch, this.#interrupted.await))
  }

  /** Returns a deferred's entry. If there is none, the deferred becomes a wait (invariant 4). */
  findDeferred(name: string, instance: Instance): Effect.Effect<Entry | undefined> {
    return Effect.gen({ self: this }, function*() {
      const path = ["deferred", name] as const
      const receive = Effect.suspend(() => Effect.as(this.order.awaitTurn(toMapKey(path)), this.get(path)))
      if (this.get(path) !== undefined) return yield* receive
      const isAwaited = instance.awaitedDeferreds.has(name)
      // A race looks for its own earlier result, which only a run writes.
      if (!isAwaited && name.startsWith(RACE_PREFIX)) return undefined
      this.#missing.add(name)
      this.#unread.add(name)
      yield* Effect.tapDefect(this.#refresh, () => Effect.sync(() => this.#missing.delete(name)))
      if (this.get(path) !== undefined) return yield* receive
      this.addWait(path, () => isAwaited ? instance.awaitedDeferreds.has(name) : !this.#completed.has(name))
      yield* this.#watch
      return undefined
    })
  }

  addWait(path: Path, isActive: () => boolean): void {
    const key = toMapKey(path)
    this.#waits.set(key, [...(this.#waits.get(key) ?? []).filter((wait) => wait.isActive()), { path, isActive }])
  }

  get waits(): ReadonlyArray<Path> {
    return [...this.#waits.values()].flatMap((waits) => waits.some((wait) => wait.isActive()) ? [waits[0]!.path] : [])
  }

  /** Completes a deferred of this execution. */
  complete(name: string, exit: StoredExit): Effect.Effect<void> {
    const path = ["deferred", name] as const
    if (!this.instance.suspended) this.#completed.add(name)
    return Effect.suspend(() =>
      this.get(path) !== undefined
        ? Effect.void
        : Effect.flatMap(this.#writeOnce(path, exit), (entry) => this.#onCompleted(name, entry))
    )
  }

  /** Stores the deadline of a clock unless it has one, and completes the clock's deferred if the run lasts that long. */
  scheduleClock(name: string, deadline: number): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      const path = ["clock", name] as const
      if (this.get(["deferred", name]) !== undefined || this.#timers.has(name)) return
      const entry = this.get(path) ?? (yield* this.#writeOnce(path, deadline))
      const dueAt = entry.value as number
      const isDue = Effect.sync(() => this.#clock.currentTimeMillisUnsafe() >= dueAt)
      const sleep = Effect.repeat(Effect.andThen(sleepUntil(dueAt), isDue), { until: (hasEnded) => hasEnded })
      this.#timers.add(name)
      yield* this.fork(Effect.andThen(sleep, this.complete(name, CLOCK_EXIT)))
    })
  }

  /** Runs `wait` without occupying one of the worker's slots. Runs `orElse` if too many runs are waiting. */
  withoutSlot<A, E, R>(wait: Effect.Effect<A, E, R>, orElse: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    return Effect.acquireUseRelease(
      Effect.sync(() => (this.#waitingFibers > 0 || this.#owner.addSlot()) && ++this.#waitingFibers > 0),
      (hasSlot) => hasSlot ? wait : orElse,
      (hasSlot) => Effect.sync(() => void (hasSlot && --this.#waitingFibers === 0 && this.#owner.removeSlot()))
    )
  }

  // --- internal ---

  #writeOnce(path: Path, value: unknown): Effect.Effect<Entry> {
    // A leased execution is unfinished, so there is always an entry.
    const key = keyOf(this.tenant, this.address, "history", path)
    return this.commit(
      (tx) => (expectNoEntry(tx, key), writeOnce(tx, this.address, path, value, true)),
      (_, entry) => Effect.succeed(entry!)
    )
  }

  /** Records durable rows, whose read began after `signalCount` signals. */
  #observe(rows: LeasedRows, signalCount: number): void {
    const { state } = this.#rows = rows
    if (signalCount === this.#signalCount) this.#stateReadAtMillis = monotonicMillis(this.#clock)
    if (state === undefined || state.interrupt === "none") return
    this.interrupt = state.interrupt
    this.#interrupted.openUnsafe()
  }

  /** Reads the state row and the unread deferreds (invariant 3). */
  get #refresh(): Effect.Effect<void> {
    return Effect.suspend(() => {
      const request = ++this.#refreshRequests
      return this.#refreshLock.withPermits(1)(Effect.gen({ self: this }, function*() {
        if (request <= this.#servedRequests) return
        const [served, unread] = [this.#refreshRequests, [...this.#unread].filter((name) => this.#missing.has(name))]
        this.#unread.clear()
        yield* Effect.onError(this.#readDeferreds(unread), () => this.#markUnread(unread))
        this.#servedRequests = served
      }))
    })
  }

  #markUnread(names: Iterable<string>): Effect.Effect<void> {
    return Effect.sync(() => {
      for (const name of names) this.#unread.add(name)
    })
  }

  /** Runs one transaction per page, and at least one. */
  #readDeferreds(all: ReadonlyArray<string>): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      for (let start = 0; start === 0 || start < all.length; start += PAGE_ROWS) {
        const names = all.slice(start, start + PAGE_ROWS)
        const entries = yield* this.commit(
          (tx) => allReads(names.map((name) => readEntry(tx, this.address, "history", ["deferred", name]))),
          (_, read) => Effect.succeed(read)
        )
        for (const [index, entry] of entries.entries()) if (entry) yield* this.#onCompleted(names[index]!, entry)
      }
    })
  }

  #onCompleted(name: string, entry: Entry): Effect.Effect<void> {
    const path = ["deferred", name] as const
    this.remember(path, entry)
    this.#missing.delete(name)
    // Another fiber preempts the run, because the current one may be part of it.
    return !this.#waits.has(toMapKey(path)) ? Effect.void : this.fork(Effect.sync(() => {
      if (!this.instance.awaitedDeferreds.has(name) || this.isFinalizing) return
      this.instance.suspended = true
      this.body?.interruptUnsafe()
    }))
  }

  /** Refreshes the run after each signal (invariant 5). */
  get #watch(): Effect.Effect<void> {
    if (this.#isWatching) return Effect.void
    this.#isWatching = true
    const subscribe = subscribeToKey(this.tenant, keyOf(this.tenant, this.address, "signal"))
    const refresh = Effect.andThen(this.#markUnread(this.#missing), this.#refresh)
    return this.fork(
      Effect.scoped(Effect.flatMap(subscribe, (changed) => Effect.forever(Effect.andThen(refresh, changed))))
    )
  }
}

/** Returns the run of the current fiber, if it is a run of the given execution. */
export const findRun = (address: Address): Effect.Effect<Run | undefined> =>
  Effect.withFiber((fiber) => {
    const run = fiber.getRef(CurrentRun)
    return Effect.succeed(run?.isRunOf(address) === true ? run : undefined)
  })

export const addressOf = ({ executionId, workflow }: Instance): Address => ({
  workflow: workflow._tag,
  id: executionId
})
