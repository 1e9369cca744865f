/**
 * Batches the concurrent enqueues of one tenant layer into shared transactions, so that many senders pay for one
 * commit. An _enqueue_ is the write of one call, cast or event for a server.
 *
 * Owner: the tenant layer. If no transaction is in flight, an enqueue runs in its caller's fiber. Enqueues that arrive
 * in the meantime wait, and form the next batch.
 *
 * 1. An enqueue completes when its commit is durable, or fails with the error that prevented the commit.
 * 2. `enqueueQueue.ts` chooses each batch. A batch shrinks while its commit is slow, because all later enqueues wait
 *    for it.
 * 3. If one enqueue makes the transaction fail, only that enqueue fails: the members of the batch are retried
 *    individually.
 * 4. An interrupted enqueue that has not joined a batch is dropped. If it has joined one, it is still written, and the
 *    interruption waits for the commit for a limited time.
 * 5. An enqueue can have a precheck, which runs in the transaction before the enqueue's writes. A failed precheck
 *    rejects only its own enqueue. Prechecks run in order, and each sees the writes of earlier enqueues.
 * 6. When the layer's scope closes, waiting and later enqueues fail with `Closed`. Transactions in flight continue
 *    (`awaitTransactions`).
 * 7. While enqueues are concurrent, the first one yields once before its batch starts. Callers that were resumed
 *    together then share a transaction, instead of waiting for the commit of the first. A lone enqueue never yields.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { AdaptiveLimit, type LimitPolicy, SLOW_MILLIS } from "../../base/scheduling/adaptiveLimit.ts"
import { isNewRequest } from "../../base/scheduling/workClass.ts"
import { reportInternalError } from "../../base/telemetry/defects.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { withAttempt } from "../transaction/attempt/service.ts"
import { abortBody } from "../transaction/failures/failures.ts"
import type { EndWait } from "../transaction/overload/waitingRequests.ts"
import { transact } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { awaitInterruptedWrite } from "../transaction/time/storeWaits.ts"
import { type Enqueue, EnqueueQueue } from "./enqueueQueue.ts"

/**
 * The number of enqueues per transaction. The maximum keeps latency low. Each enqueue also needs its own user version
 * (the counter that orders the appends of one commit), and a transaction has only 65,535 of them.
 */
const BATCH_POLICY: LimitPolicy = { min: 16, initial: 256, max: 1_000, fastFraction: 0.2 }

/** A waiting cast counts twice towards the memory limit, because its caller usually keeps the unencoded payload. */
const DATA_COPIES = 2

/** The error of a failed precheck. */
interface Rejection {
  readonly _tag: string
}

/** A check that can reject an enqueue. The `keys` that it reads are read for the whole batch at once. */
export interface Precheck<E> {
  readonly keys: ReadonlyArray<Uint8Array>
  readonly run: (tx: Attempt) => Effect.Effect<void, E>
}

/** One enqueue: its writes, and an optional precheck that can reject it. */
interface CheckedWrite {
  readonly write: (tx: Attempt) => void
  readonly precheck: Precheck<Rejection> | undefined
}

interface Waiter extends CheckedWrite, Enqueue {
  /**
   * Stops counting this enqueue against the memory limit for waiting work (`waitingRequests.ts`). Only the `kind`
   * `"request"` is counted: a new cast or event of the application, which an overload can reject. The other kinds are
   * `"call"`, and `"accepted"` for a cast or an event from running work, such as a job.
   */
  readonly endWait: EndWait | undefined
  readonly done: (exit: Exit.Exit<void, BackendError | Rejection>) => void
}

/** The rejected enqueues of one transaction, with their errors. */
type Rejections = ReadonlyMap<CheckedWrite, Rejection>

const NO_REJECTIONS: Rejections = new Map()

export class EnqueueBatcher {
  readonly #waiters = new EnqueueQueue<Waiter>()
  readonly #batchSize = new AdaptiveLimit(BATCH_POLICY)
  #busy = false
  /** Whether the latest batch waited for another commit or had several members. */
  #isConcurrent = false
  #closed = false
  /** The transactions and attempts that have not ended. */
  readonly #inFlight = new WaitGroup()
  readonly #clock: Clock.Clock
  readonly #target: TransactionTarget
  readonly #run: (effect: Effect.Effect<void>) => void

  private constructor(target: TransactionTarget, context: Context.Context<never>) {
    this.#target = target
    this.#clock = Context.get(context, Clock.Clock)
    this.#run = runForkClean(context)
  }

  static make(target: TransactionTarget): Effect.Effect<EnqueueBatcher, never, Scope.Scope> {
    return Effect.contextWith((context) => {
      const batcher = new EnqueueBatcher(target, context)
      return Effect.as(Effect.addFinalizer(() => Effect.sync(() => batcher.#close())), batcher)
    })
  }

  /**
   * Runs `write` in a shared transaction unless `precheck` fails. `bytes` is the approximate size of the writes. The
   * enqueues with the same `server` keep their order. A call passes no `server`, because it need not wait behind that
   * server's casts.
   */
  enqueue<E extends Rejection = never>(
    bytes: number,
    write: CheckedWrite["write"],
    precheck?: Precheck<E>,
    server?: string
  ): Effect.Effect<void, BackendError | E> {
    return withFinalizer((setFinalizer, fiber): Effect.Effect<void, BackendError | E> => {
      if (this.#closed) return Effect.fail(closedError(this.#target))
      const enqueue: CheckedWrite = { write, precheck }
      if (this.#busy || this.#isConcurrent) {
        return this.#wait(fiber, enqueue, bytes, server) as Effect.Effect<void, BackendError | E>
      }
      this.#busy = true
      setFinalizer(() => {
        this.#startNextBatch()
      })
      const result = Effect.flatMap(this.#commit([enqueue]), (rejections) => resultFor(rejections, enqueue))
      return result as Effect.Effect<void, BackendError | E>
    })
  }

  /** The time for which the oldest enqueue has waited for a batch, or 0. */
  get delayMillis(): number {
    const oldest = this.#waiters.oldest
    return oldest === undefined ? 0 : monotonicMillis(this.#clock) - oldest.startMillis
  }

  /** Completes when no transaction is in flight, including those that have outlasted their callers. */
  get awaitTransactions(): Effect.Effect<void> {
    return this.#inFlight.idle
  }

  /**
   * Queues an enqueue for a later batch, and waits for its result. The caller's fiber can yield before this effect
   * starts, so the effect checks the batcher's state again.
   */
  #wait(
    fiber: Fiber.Fiber<unknown, unknown>,
    enqueue: CheckedWrite,
    bytes: number,
    server: string | undefined
  ): Effect.Effect<void, BackendError | Rejection> {
    return Effect.callback((resume) => {
      if (this.#closed) return resume(Effect.fail(closedError(this.#target)))
      const kind = server === undefined ? "call" : isNewRequest(fiber) ? "request" : "accepted"
      const waitingRequests = kind === "request" ? this.#target.waitingRequests : undefined
      const endWait = waitingRequests?.begin(fiber.context, DATA_COPIES * bytes)
      if (waitingRequests !== undefined && endWait === undefined) return resume(Effect.fail(waitingRequests.rejection))
      let result: Exit.Exit<void, BackendError | Rejection> | undefined
      const startMillis = monotonicMillis(this.#clock)
      let onDone: (() => void) | undefined
      const waiter: Waiter = {
        write: enqueue.write,
        precheck: enqueue.precheck,
        bytes,
        kind,
        server,
        endWait,
        startMillis,
        done: (exit) => {
          result = exit
          resume(exit)
          onDone?.()
        }
      }
      const entry = this.#waiters.append(waiter)
      if (!this.#busy) {
        this.#busy = true
        this.#run(Effect.map(Effect.yieldNow, () => this.#startNextBatch(this.#waiters.size > 1)))
      }
      return Effect.suspend(() => {
        const isWaiting = this.#waiters.remove(entry)
        endWait?.("abandoned")
        if (kind === "request") this.#waiters.order.recordLeaving()
        if (isWaiting || result !== undefined) return Effect.void
        // The interrupted enqueue has joined a batch, which still writes it.
        const done = Effect.callback<void>((resumeInterrupt) => {
          onDone = () => resumeInterrupt(Effect.void)
          if (result !== undefined) onDone()
        })
        return awaitInterruptedWrite(this.#target.backend, done, startMillis)
      })
    })
  }

  #commit(enqueues: ReadonlyArray<CheckedWrite>): Effect.Effect<Rejections, BackendError> {
    const body = withAttempt((tx) => {
      // The commit of an attempt continues if the caller is interrupted.
      this.#inFlight.enter()
      tx.onEnd.push(() => this.#inFlight.leave())
      return Effect.flatMapEager(
        writeAll(tx, enqueues),
        (rejections) => tx.failure === undefined ? Effect.succeed(rejections) : abortBody(tx)
      )
    })
    return this.#inFlight.track(transact(this.#target, body, { workClass: "delivery" }))
  }

  /** Commits the next batch of waiters in a background fiber, or goes idle if there are none. */
  #startNextBatch(isConcurrent = true): void {
    if (this.#waiters.size === 0) {
      this.#busy = false
      return
    }
    this.#isConcurrent = isConcurrent
    const startMillis = monotonicMillis(this.#clock)
    const batch = this.#waiters.takeBatch(Math.floor(this.#batchSize.value), startMillis)
    const demand = this.#waiters.size > 0 ? "waiting" : "met"
    this.#batchSize.add(batch.length, startMillis)
    for (const { endWait } of batch) endWait?.("started")
    this.#run(Effect.flatMap(Effect.exit(this.#runBatch(batch)), (exit) => {
      const slowness = (monotonicMillis(this.#clock) - startMillis) / SLOW_MILLIS
      // The limit adapts in small steps, so it takes one for each enqueue of the batch.
      for (let count = batch.length; count > 0; count--) this.#batchSize.adapt(slowness, batch.length, demand)
      this.#batchSize.used = 0
      // Fail the remaining waiters. `done` has no effect on a waiter that has already completed.
      if (Exit.isFailure(exit)) {
        for (const waiter of batch) waiter.done(exit)
      }
      this.#startNextBatch()
      return Exit.isSuccess(exit)
        ? Effect.void
        : reportInternalError("enqueue", "failed to enqueue a batch of messages", exit.cause)
    }))
  }

  #runBatch(batch: ReadonlyArray<Waiter>): Effect.Effect<void> {
    return Effect.flatMap(Effect.exit(this.#commit(batch)), (exit) => {
      if (Exit.isFailure(exit) && batch.length > 1 && !failsWholeBatch(exit)) {
        return Effect.forEach(batch, (waiter) => this.#runBatch([waiter]), { discard: true })
      }
      for (const waiter of batch) waiter.done(Exit.isSuccess(exit) ? resultFor(exit.value, waiter) : exit)
      return Effect.void
    })
  }

  #close(): void {
    this.#closed = true
    for (const { done, endWait } of this.#waiters.takeAll()) {
      endWait?.("started")
      done(Exit.fail(closedError(this.#target)))
    }
  }
}

/** Writes the enqueues in order, skipping those whose precheck fails. */
const writeAll = (tx: Attempt, enqueues: ReadonlyArray<CheckedWrite>): Effect.Effect<Rejections> => {
  if (enqueues.some(({ precheck }) => precheck !== undefined)) return writeChecked(tx, enqueues)
  for (const { write } of enqueues) write(tx)
  return Effect.succeed(NO_REJECTIONS)
}

const writeChecked = Effect.fnUntraced(function*(tx: Attempt, enqueues: ReadonlyArray<CheckedWrite>) {
  const rejections = new Map<CheckedWrite, Rejection>()
  yield* tx.prefetch(() => enqueues.length === 1 ? [] : enqueues.flatMap(({ precheck }) => precheck?.keys ?? []))
  for (const enqueue of enqueues) {
    const checked = enqueue.precheck && (yield* Effect.result(enqueue.precheck.run(tx)))
    if (checked?._tag === "Failure") rejections.set(enqueue, checked.failure)
    else enqueue.write(tx)
  }
  return rejections
})

/** Returns the result of one enqueue in a committed transaction. */
const resultFor = (rejections: Rejections, enqueue: CheckedWrite): Exit.Exit<void, Rejection> => {
  const rejection = rejections.get(enqueue)
  return rejection === undefined ? Exit.void : Exit.fail(rejection)
}

const closedError = ({ recovery }: TransactionTarget): BackendError =>
  recovery?.finalError ?? backendError("Closed", "the tenant layer's scope is closed")

/** Returns whether a failure comes from the store and not from an individual enqueue. */
const failsWholeBatch = (exit: Exit.Failure<unknown, BackendError>): boolean =>
  exit.cause.reasons.some((reason) =>
    reason._tag === "Fail" && (reason.error.isRetryable || reason.error.isMaybeCommitted)
  )
