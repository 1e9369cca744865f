/**
 * Pushes of one tenant layer that come at the same time share a transaction (rule R10).
 *
 * Owner: the tenant's layer. A push that finds none under way runs in its caller's fiber; those that come while it runs
 * wait, and go together after it.
 *
 * 1. A push ends when its commit is durable, or with the reason why there is none.
 * 2. Pushes go in the order in which they came.
 * 3. A push that the store refuses for itself fails alone: the others of its transaction run again, one by one.
 * 4. An interrupted push that was not taken yet is never made; one that was is waited for, as any commit.
 * 5. A push that looks before it is made is refused alone; one after another they see what those before them push.
 * 6. When the layer's scope closes, pushes that wait fail, and later ones too.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Scope from "effect/Scope"
import { BackendError, Closed } from "../../BackendError.ts"
import { withFinalizer } from "../runtime/withFinalizer.ts"
import { reportInternalError } from "../telemetry/defects.ts"
import type { Attempt } from "../transaction/attempt.ts"
import { type TransactionTarget, transact } from "../transaction/retryLoop.ts"
import { withAttempt } from "../transaction/service.ts"

/** Pushes that share a transaction: below what a transaction's two bytes for order, and a batch's patience, allow. */
const MAX_BATCH_SIZE = 1_000

const MAX_BATCH_BYTES = 1_000_000

/** Why a push was refused: an error of who looked. */
interface Rejection {
  readonly _tag: string
}

/** A push: what it writes, and what it looks at before, if it looks (5). */
interface EnqueueRequest {
  readonly write: (tx: Attempt) => void
  readonly precheck: ((tx: Attempt) => Effect.Effect<void, Rejection>) | undefined
}

interface Waiter extends EnqueueRequest {
  readonly bytes: number
  readonly done: (exit: Exit.Exit<void, BackendError | Rejection>) => void
}

/** Why each push of a transaction was refused, at the place of those that were. */
type Rejections = ReadonlyMap<EnqueueRequest, Rejection>

const NO_REJECTIONS: Rejections = new Map()

export class EnqueueBatcher {
  #waiters: Array<Waiter> = []
  #busy = false
  #closed = false
  readonly #target: TransactionTarget
  readonly #run: (effect: Effect.Effect<void>) => void

  private constructor(target: TransactionTarget, run: (effect: Effect.Effect<void>) => void) {
    this.#target = target
    this.#run = run
  }

  static make(target: TransactionTarget): Effect.Effect<EnqueueBatcher, never, Scope.Scope> {
    return Effect.contextWith((context) => {
      const run = Effect.runForkWith(context)
      const batcher = new EnqueueBatcher(target, (effect) => void run(effect))
      return Effect.as(Effect.addFinalizer(() => Effect.sync(() => batcher.#close())), batcher)
    })
  }

  /** Makes a push of about so many bytes, unless it is refused when it looks. */
  enqueue<E extends Rejection = never>(
    bytes: number,
    write: EnqueueRequest["write"],
    precheck?: (tx: Attempt) => Effect.Effect<void, E>
  ): Effect.Effect<void, BackendError | E> {
    return withFinalizer((setFinalizer): Effect.Effect<void, BackendError | E> => {
      if (this.#closed) return Effect.fail(closedError())
      if (!this.#busy) {
        this.#busy = true
        setFinalizer(() => void this.#startNextBatch())
        const request: EnqueueRequest = { write, precheck }
        const result = Effect.flatMap(this.#commit([request]), (rejections) => resultFor(rejections, request))
        return result as Effect.Effect<void, BackendError | E>
      }
      return this.#wait({ write, precheck }, bytes) as Effect.Effect<void, BackendError | E>
    })
  }

  #wait(request: EnqueueRequest, bytes: number): Effect.Effect<void, BackendError | Rejection> {
    return Effect.callback((resume) => {
      let result: Exit.Exit<void, BackendError | Rejection> | undefined
      let onDone: (() => void) | undefined
      const waiter: Waiter = {
        write: request.write,
        precheck: request.precheck,
        bytes,
        done: (exit) => {
          result = exit
          resume(exit)
          onDone?.()
        }
      }
      this.#waiters.push(waiter)
      return Effect.suspend(() => {
        const index = this.#waiters.indexOf(waiter)
        if (index >= 0) this.#waiters.splice(index, 1)
        if (index >= 0 || result !== undefined) return Effect.void
        return Effect.callback<void>((resumeInterrupt) => {
          onDone = () => resumeInterrupt(Effect.void)
        })
      })
    })
  }

  #commit(requests: ReadonlyArray<EnqueueRequest>): Effect.Effect<Rejections, BackendError> {
    return transact(
      this.#target,
      withAttempt((tx) =>
        Effect.flatMapEager(
          writeAll(tx, requests),
          (rejections) => tx.failure === undefined ? Effect.succeed(rejections) : Effect.die(tx.failure)
        )
      )
    )
  }

  /** The pushes that waited go together. */
  #startNextBatch(): void {
    if (this.#waiters.length === 0) {
      this.#busy = false
      return
    }
    const batch = this.#takeBatch()
    this.#run(Effect.flatMap(Effect.exit(this.#runBatch(batch)), (exit) => {
      // whoever still waits then must hear of it; those who were told are told nothing more
      if (Exit.isFailure(exit)) { for (const waiter of batch) waiter.done(exit) }
      this.#startNextBatch()
      return Exit.isSuccess(exit) ? Effect.void : reportInternalError("enqueue", "messages could not be pushed", exit.cause)
    }))
  }

  #takeBatch(): ReadonlyArray<Waiter> {
    let bytes = 0
    let count = 0
    while (count < this.#waiters.length && count < MAX_BATCH_SIZE) {
      bytes += this.#waiters[count]!.bytes
      if (bytes > MAX_BATCH_BYTES && count > 0) break
      count++
    }
    return this.#waiters.splice(0, count)
  }

  #runBatch(batch: ReadonlyArray<Waiter>): Effect.Effect<void> {
    return Effect.flatMap(Effect.exit(this.#commit(batch)), (exit) => {
      if (Exit.isSuccess(exit)) {
        for (const waiter of batch) waiter.done(resultFor(exit.value, waiter))
        return Effect.void
      }
      if (batch.length === 1 || isStoreFailure(exit)) {
        for (const waiter of batch) waiter.done(exit)
        return Effect.void
      }
      return Effect.forEach(batch, (waiter) => this.#runBatch([waiter]), { discard: true })
    })
  }

  #close(): void {
    this.#closed = true
    for (const waiter of this.#waiters.splice(0)) waiter.done(Exit.fail(closedError()))
  }
}

/** Writes pushes in their order; those that look are written when they were not refused (5). */
const writeAll = (tx: Attempt, requests: ReadonlyArray<EnqueueRequest>): Effect.Effect<Rejections> => {
  if (requests.every(({ precheck }) => precheck === undefined)) {
    for (const { write } of requests) write(tx)
    return Effect.succeed(NO_REJECTIONS)
  }
  const rejections = new Map<EnqueueRequest, Rejection>()
  return Effect.as(
    Effect.forEach(requests, (request) =>
      request.precheck === undefined
        ? Effect.sync(() => request.write(tx))
        : Effect.match(request.precheck(tx), {
          onFailure: (rejection) => void rejections.set(request, rejection),
          onSuccess: () => request.write(tx)
        }), { discard: true }),
    rejections
  )
}

/** What a push ended with in a transaction that committed. */
const resultFor = (rejections: Rejections, request: EnqueueRequest): Exit.Exit<void, Rejection> => {
  const rejection = rejections.get(request)
  return rejection === undefined ? Exit.void : Exit.fail(rejection)
}

const closedError = (): BackendError =>
  new BackendError({ reason: new Closed({ message: "the scope of the tenant's layer is closed" }) })

/** Whether a failure is the store's, and no push's own (3). */
const isStoreFailure = (exit: Exit.Failure<unknown, BackendError>): boolean =>
  exit.cause.reasons.some((reason) =>
    reason._tag === "Fail" && (reason.error.isRetryable || reason.error.isMaybeCommitted)
  )
