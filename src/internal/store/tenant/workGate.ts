/**
 * Decides whether a tenant layer may start work or delete old data. The gate is closed while an operator has paused the
 * tenant, and while the process's clock is _wrong_, that is, too far from the store's
 * (`docs/decisions/0079-work-gate.md`). For example, a process whose clock is a year ahead would otherwise fire every
 * timer, and delete everything that has a retention.
 *
 * Owner: the tenant layer. One fiber reads and watches the row that stores the pause, from the gate's first use until
 * the layer closes, so a layer that only reads and sends has no watch.
 *
 * 1. The gate opens only once it has read that the tenant is not paused. It closes and reads again whenever its
 *    knowledge is out of date: when this process pauses or resumes the tenant, and when `confirm` finds another value
 *    in the store. A pause by this process therefore applies here at once.
 * 2. The gate only keeps work from starting. It interrupts nothing, and no transaction waits for it.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type { ClockCheck } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { backgroundLoop } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { addScoped } from "../../base/runtime/addScoped.ts"
import { CurrentWork } from "../../base/scheduling/workClass.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { Pause } from "../keys/layout.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { type Transaction, withAttempt } from "../transaction/attempt/service.ts"
import { GATE_CLOSED } from "../transaction/failures/failures.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { clockCheckOf } from "../transaction/time/storeTime.ts"
import { signalKey } from "../watches/watch.ts"
import { type WatchLoop, withWatchLoop } from "../watches/watchLoop.ts"

const PAUSED = "the tenant is paused, and starts no work until `tenants resume`"

const [OPEN, CLOSED] = [Effect.succeed(true), Effect.succeed(false)]

export const pauseKey = (tenant: Uint8Array): Uint8Array => Pause.in(tenant, []).prefix

/** A damaged row counts as a pause too. */
export const isPausedIn = (tx: Attempt): Effect.Effect<boolean> =>
  Effect.mapEager(tx.get(pauseKey(tx.prefix), "snapshot"), (value) => value !== undefined)

/** Pauses or resumes the tenant. A repeated pause keeps the time of the first. */
export const setPaused = (tx: Attempt, isPaused: boolean): Effect.Effect<void> =>
  Effect.map(tx.get(pauseKey(tx.prefix)), (stored) => {
    if (isPaused === (stored !== undefined)) return
    if (isPaused) Pause.in(tx.prefix, []).set(tx, [], { sinceMillis: Math.floor(tx.timeMillis) })
    else tx.clear(pauseKey(tx.prefix))
    signalKey(tx.keyspace, tx, pauseKey(tx.prefix))
  })

export class WorkGate {
  readonly #target: TransactionTarget
  readonly #context: Context.Context<never>
  readonly #scope: Scope.Scope
  readonly #clockCheck: ClockCheck | undefined
  readonly #listeners = new Set<() => void>()
  readonly #opened = Latch.makeUnsafe(false)
  /** Closed from a change of the pause until the fiber has read it. */
  readonly #upToDate = Latch.makeUnsafe(true)
  /** Exists once the fiber has started, and opens when its first read has ended. */
  #firstRead: Latch.Latch | undefined
  /** `undefined` while the pause must be read. */
  #isPaused: boolean | undefined
  /** Lets a read notice that the pause has changed while it ran, so that its result is ignored. */
  #forgetCount = 0
  #loop: WatchLoop | undefined

  constructor(target: TransactionTarget, context: Context.Context<never>, scope: Scope.Scope) {
    // A read needs no commit marker.
    this.#target = { ...target, commitMarkers: undefined }
    this.#context = context
    this.#scope = scope
    this.#clockCheck = clockCheckOf(target.backend, Context.get(context, Clock.Clock))
  }

  get isOpen(): boolean {
    return this.#opened.isOpen()
  }

  /** Whether the gate is known to be closed. Until the pause has been read, it is neither open nor closed. */
  get isClosed(): boolean {
    return this.isPaused || this.isClockWrong
  }

  /** Whether the tenant is known to be paused. */
  get isPaused(): boolean {
    return this.#isPaused === true
  }

  /** If the pause has just changed, an effect that waits until the gate has read it. */
  get pendingRead(): Effect.Effect<void> | undefined {
    return this.#upToDate.isOpen() ? undefined : this.#upToDate.await
  }

  get isClockWrong(): boolean {
    return this.#clockCheck?.problem !== undefined
  }

  /** Says why the gate is closed. */
  get refusal(): BackendError {
    return backendError("Unavailable", this.#clockCheck?.problem ?? PAUSED, { code: GATE_CLOSED })
  }

  /** Fails while the clock is wrong. */
  get requireClock(): Effect.Effect<void, BackendError> {
    return Effect.suspend(() => this.isClockWrong ? Effect.fail(this.refusal) : Effect.void)
  }

  /** Starts the fiber that watches the pause, and waits until its first read has succeeded or failed. */
  get follow(): Effect.Effect<void> {
    return Effect.suspend(() => this.#start().await)
  }

  /**
   * Returns whether the gate is closed, and `context` belongs to work of this layer that is still running, such as a
   * job. A call of that work then waits beyond its timeout, because no server may handle it. A timeout would use up an
   * attempt or become the work's result, and a retry would send a call again that is still queued.
   */
  isClosedDuringWork(context: Context.Context<never>): boolean {
    return this.isClosed && Context.get(context, CurrentWork)?.gate === this
  }

  /** Runs `work` as soon as the gate is open. */
  whenOpen<A, E, R>(work: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    return Effect.suspend(() => {
      this.#start()
      return this.isOpen ? work : this.#opened.whenOpen(this.whenOpen(work))
    })
  }

  /** Like `isOpen`, for work that may be the layer's first. The attempt reads the pause only while that is unknown. */
  isOpenIn(tx: Attempt): Effect.Effect<boolean> {
    if (this.isOpen) return OPEN
    this.#start()
    return this.isClosed ? CLOSED : Effect.mapEager(isPausedIn(tx), (isPaused) => !isPaused)
  }

  /**
   * Compares the pause that the gate knows with the stored one, because its watch is late after the process was frozen
   * or the store was replaced. Returns `true` if they agree or the gate was never used. If they differ, the gate reads
   * again.
   */
  get confirm(): Effect.Effect<boolean, never, Transaction> {
    return withAttempt((tx) =>
      this.#firstRead === undefined ? Effect.succeed(true) : Effect.map(isPausedIn(tx), (isPaused) => {
        if (this.#isPaused === !isPaused) this.#forgetPause()
        return this.#isPaused === isPaused
      })
    )
  }

  /** Calls `listener` when the pause or the verdict on the clock has changed, until the scope closes. */
  listen(listener: () => void): Effect.Effect<void, never, Scope.Scope> {
    return addScoped(this.#listeners, listener)
  }

  // --- internal ---

  #start(): Latch.Latch {
    if (this.#firstRead !== undefined) return this.#firstRead
    const firstRead = Latch.makeUnsafe(false)
    this.#firstRead = firstRead
    const { backend, prefix } = this.#target
    const stopClock = this.#clockCheck?.listen(() => this.#applyChange())
    let stopNotifier: (() => void) | undefined
    const run = withWatchLoop(this.#target, (loop) => {
      this.#loop = loop
      stopNotifier = backend.notifier.listen(Bytes.toLatin1(pauseKey(prefix)), () => this.#forgetPause())
      const step = loop.iterate(Effect.ensuring(this.#read(loop), firstRead.open))
      return backgroundLoop({ component: "hosts", name: "following the tenant's pause", workClass: "delivery" }, step)
    })
    // The caller can be in the middle of a transaction.
    Fiber.runIn(runForkClean(this.#context)(Effect.andThen(Effect.yieldNow, run)), this.#scope).addObserver(() => {
      stopClock?.()
      stopNotifier?.()
      firstRead.openUnsafe()
      this.#upToDate.openUnsafe()
    })
    return firstRead
  }

  #forgetPause(): void {
    this.#forgetCount++
    this.#isPaused = undefined
    this.#opened.closeUnsafe()
    this.#upToDate.closeUnsafe()
    this.#loop?.wake()
  }

  #read(loop: WatchLoop) {
    return Effect.gen({ self: this }, function*() {
      const forgetCount = this.#forgetCount
      const isPaused = yield* runTransaction(this.#target, (tx) => {
        loop.watch(tx, pauseKey(tx.prefix))
        return isPausedIn(tx)
      })
      if (forgetCount !== this.#forgetCount || isPaused === this.#isPaused) return
      this.#isPaused = isPaused
      this.#upToDate.openUnsafe()
      this.#applyChange()
      if (isPaused) yield* logWarning(PAUSED)
    })
  }

  #applyChange(): void {
    if (this.#isPaused === false && !this.isClockWrong) this.#opened.openUnsafe()
    else this.#opened.closeUnsafe()
    for (const listener of Array.from(this.#listeners)) listener()
  }
}
