/**
 * Collects requests and runs them in batches, one batch at a time. Requests that arrive during a batch share the next.
 * Background work uses it to serve many small requests, such as deletions of keys, with one transaction.
 *
 * Owner: `scope`, if one is given. A fiber runs only while there are requests, so an idle coalescer costs nothing.
 *
 * 1. Batches take the requests in the order of their arrival. A request replaces a waiting one with the same key.
 * 2. A batch that fails is reported and delays the next one (`backgroundLoop.ts`). Its requests are dropped, unless
 *    `run` adds them again.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import { runForkClean } from "../platform/asyncContext.ts"
import { BatchSize } from "../runtime/batchSize.ts"
import { type RetryOptions, retryUntilSuccess } from "./backgroundLoop.ts"

export interface CoalescerOptions<A> extends RetryOptions {
  readonly context: Context.Context<never>
  readonly scope?: Scope.Scope
  /** The total size at which a batch is complete. */
  readonly batchSize: number
  /** Default: 1. */
  readonly sizeOf?: (request: A) => number
  /** Default: the request itself. */
  readonly keyOf?: (request: A) => unknown
  /** Whether each batch starts in a later task, so that simultaneous requests share it. Otherwise `add` starts it. */
  readonly isDelayed?: boolean
  readonly run: (batch: ReadonlyArray<A>) => Effect.Effect<unknown, Error>
  readonly onIdle?: () => void
}

export class Coalescer<A> {
  readonly #options: CoalescerOptions<A>
  readonly #size: BatchSize
  readonly #idle = Latch.makeUnsafe(true)
  #waiting = new Map<unknown, A>()
  readonly #lowPriority = new Map<unknown, A>()

  constructor(options: CoalescerOptions<A>) {
    this.#options = options
    this.#size = new BatchSize(options.batchSize)
  }

  /** Adds a request. One with low priority is taken only when no other waits. */
  add(request: A, priority?: "low"): void {
    const queue = priority === "low" ? this.#lowPriority : this.#waiting
    queue.set(this.#keyOf(request), request)
    const wasIdle = this.#idle.closeUnsafe()
    if (!wasIdle) return
    const { context, scope } = this.#options
    runForkClean(context)(scope ? Effect.forkIn(this.#drain(), scope, { startImmediately: true }) : this.#drain())
  }

  /** Withdraws a request, unless a batch has taken it. */
  delete(request: A): void {
    this.#waiting.delete(this.#keyOf(request))
    this.#lowPriority.delete(this.#keyOf(request))
  }

  /** Returns requests of the running batch to the front of the queue. */
  putBack(requests: ReadonlyArray<A>): void {
    if (requests.length === 0) return
    this.#waiting = new Map([...requests.map((request) => [this.#keyOf(request), request] as const), ...this.#waiting])
  }

  /** Runs the requests of the running batch again, in smaller batches. Each request must have the size 1. */
  split(batch: ReadonlyArray<A>): void {
    this.#size.shrink(batch.length)
    this.putBack(batch)
  }

  /** The requests that no batch has taken. */
  get waiting(): ReadonlyArray<A> {
    return [...this.#waiting.values(), ...this.#lowPriority.values()]
  }

  get waitingCount(): number {
    return this.#waiting.size + this.#lowPriority.size
  }

  get isIdle(): boolean {
    return this.#idle.isOpen()
  }

  /** Completes when no request waits and no batch runs. */
  get idle(): Effect.Effect<void> {
    return this.#idle.await
  }

  // --- internal ---

  #keyOf(request: A): unknown {
    return this.#options.keyOf?.(request) ?? request
  }

  #take(): ReadonlyArray<A> {
    const batch: Array<A> = []
    let size = 0
    for (const queue of [this.#waiting, this.#lowPriority]) {
      for (const request of queue.values()) {
        if (size >= this.#size.limit) return batch
        size += this.#options.sizeOf?.(request) ?? 1
        batch.push(request)
        this.delete(request)
      }
    }
    return batch
  }

  #drain(): Effect.Effect<void> {
    const { isDelayed, onIdle, run } = this.#options
    const runNext = Effect.suspend(() => {
      const batch = this.#take()
      if (batch.length === 0) return Effect.void
      const limitBefore = this.#size.limit
      return Effect.map(run(batch), () => {
        const wasSplit = this.#size.limit < limitBefore
        if (!wasSplit) this.#size.grow()
      })
    })
    const step = retryUntilSuccess(this.#options, isDelayed ? Effect.andThen(Effect.yieldNow, runNext) : runNext)
    return Effect.flatMap(step, () => {
      if (this.waitingCount > 0) return this.#drain()
      this.#size.reset()
      onIdle?.()
      this.#idle.openUnsafe()
      return Effect.void
    })
  }
}

/**
 * Background tasks of which at most one runs for each key. Each key has a coalescer while it has work, so a task that is
 * requested while it runs is run once more, however many requests there were. A task retries its own failures.
 */
export class KeyedTasks {
  readonly #scope: Scope.Scope
  readonly #coalescers = new Map<string | object, Coalescer<Effect.Effect<unknown>>>()

  constructor(scope: Scope.Scope) {
    this.#scope = scope
  }

  /** Starts `task` immediately, or after the task with this key that is running, and then in that task's context. */
  requestUnsafe(key: string | object, task: Effect.Effect<unknown>, context: Context.Context<never>): void {
    const coalescer = this.#coalescers.get(key) ?? new Coalescer<Effect.Effect<unknown>>({
      component: "tasks",
      name: "a background task",
      context,
      scope: this.#scope,
      batchSize: 1,
      keyOf: () => key,
      run: ([latest]) => latest!,
      onIdle: () => this.#coalescers.delete(key)
    })
    this.#coalescers.set(key, coalescer)
    coalescer.add(task)
  }

  isRunning(key: string | object): boolean {
    return this.#coalescers.has(key)
  }

  /** Like `requestUnsafe`, in the current context. */
  request(key: string | object, task: Effect.Effect<unknown>): Effect.Effect<void> {
    return Effect.map(Effect.context<never>(), (context) => this.requestUnsafe(key, task, context))
  }
}
