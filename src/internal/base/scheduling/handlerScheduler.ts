/**
 * Keeps a worker's job handlers from blocking the event loop. If hundreds of handlers start or wake up together and
 * each computes for a moment, no timer or socket would be served until their leases had expired.
 *
 * The process allows fibers a short time in each iteration of the event loop, a _time slice_ (`WorkScheduler`).
 * Effect's own scheduler knows nothing of that. This one wraps it, and makes the fibers of handlers wait for the next
 * time slice.
 *
 * Owner: one instance per worker, as the Effect `Scheduler` of its handlers. It has no fiber while its queues are empty.
 *
 * 1. Once the time slice is used up, a handler waits before it starts, and its fibers wait before they continue after any
 *    wait. An interruption is never delayed. Code that follows an `await` runs outside Effect, and cannot be delayed.
 * 2. Handlers wait in queues by _work class_, such as `background` or `retry`. A whole queue counts as one waiter in
 *    the process's scheduler. A backlog of handlers therefore delays the other work of that class by one task, and not
 *    by its length.
 * 3. A transaction never waits here between its start and its end, because it has a time limit and can hold locks
 *    (`resumption.ts`).
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as Scheduler from "effect/Scheduler"
import { LinkedList } from "../collections/linkedList.ts"
import { recognizeCopies } from "../platform/acrossCopies.ts"
import { isBeingInterrupted, isResuming } from "../platform/effectInternals.ts"
import type { WorkScheduler } from "./scheduler.ts"
import { byClass, CurrentWorkClass, isForeground, type SharedClass } from "./workClass.ts"

type AnyFiber = Fiber.Fiber<unknown, unknown>

/** Tasks of one class that wait for a time slice, in order. */
class TaskQueue {
  readonly #scheduler: WorkScheduler
  readonly #workClass: SharedClass
  readonly #tasks = new LinkedList<{ readonly run: () => void; readonly sinceMillis: number }>()
  #status: "empty" | "waiting" | "running" = "empty"

  constructor(scheduler: WorkScheduler, workClass: SharedClass) {
    this.#scheduler = scheduler
    this.#workClass = workClass
  }

  get mustWait(): boolean {
    return this.#status === "waiting" || this.#scheduler.mustWaitToContinue(this.#workClass)
  }

  get delayMillis(): number {
    const { first } = this.#tasks
    return first === undefined ? 0 : this.#scheduler.now() - first.sinceMillis
  }

  /** Completes at once, or when the caller gets a part of a time slice. */
  readonly awaitSlice: Effect.Effect<void> = Effect.suspend(() =>
    this.mustWait ? Effect.callback((resume) => this.push(() => resume(Effect.void))) : Effect.void
  )

  push(run: () => void): void {
    this.#tasks.append({ run, sinceMillis: this.#scheduler.now() })
    if (this.#status === "empty") this.#requestSlice()
  }

  #requestSlice(): void {
    this.#status = "waiting"
    Effect.runFork(this.#scheduler.next(this.#workClass)).addObserver(() => this.#runTasks())
  }

  #runTasks(): void {
    this.#status = "running"
    do {
      this.#tasks.shift()!.run()
    } while (this.#tasks.first !== undefined && !this.mustWait)
    if (this.#tasks.first === undefined) this.#status = "empty"
    else this.#requestSlice()
  }
}

export class HandlerScheduler implements Scheduler.Scheduler {
  static {
    recognizeCopies(this, "HandlerScheduler")
  }

  readonly executionMode = "async"
  /** The application's scheduler, which this one wraps. */
  readonly inner: Scheduler.Scheduler
  /**
   * The handlers and workflow activities that wait to start. They have their own queues, so that one that is already
   * running does not wait behind all of them.
   */
  readonly starts: Record<SharedClass, TaskQueue>
  /** The fibers that have started, have waited for something, and are ready to continue. */
  readonly continuations: Record<SharedClass, TaskQueue>
  /**
   * Effect calls `scheduleTask` right after `shouldYield` has returned true, but does not say for which fiber. This
   * field passes on the queue of that fiber.
   */
  #queueForNextTask: TaskQueue | undefined

  constructor(scheduler: WorkScheduler, context: Context.Context<never>) {
    this.inner = unwrapScheduler(Context.get(context, Scheduler.Scheduler))
    this.starts = byClass((workClass) => new TaskQueue(scheduler, workClass))
    this.continuations = byClass((workClass) => new TaskQueue(scheduler, workClass))
  }

  /** The time for which the oldest handler has waited to start or to continue, or 0. */
  get delayMillis(): number {
    const queues = [...Object.values(this.starts), ...Object.values(this.continuations)]
    return Math.max(...queues.map((queue) => queue.delayMillis))
  }

  /**
   * Effect asks this before a fiber's operations. It stops a fiber that is just resuming, if the time slice is used up.
   */
  shouldYield(fiber: AnyFiber): boolean {
    if (!isResuming(fiber) || isBeingInterrupted(fiber)) return this.inner.shouldYield(fiber)
    const workClass = fiber.getRef(CurrentWorkClass)
    if (isForeground(workClass) || !this.continuations[workClass].mustWait) return false
    this.#queueForNextTask = this.continuations[workClass]
    return true
  }

  makeDispatcher(): Scheduler.SchedulerDispatcher {
    const inner = this.inner.makeDispatcher()
    const { background } = this.continuations
    return {
      flush: () => inner.flush(),
      scheduleTask: (task, priority) => {
        const queue = this.#queueForNextTask
        this.#queueForNextTask = undefined
        if (queue !== undefined) queue.push(task)
        // Any other task, such as the start of a forked fiber, has no known class and counts as background work.
        else inner.scheduleTask(() => background.mustWait ? background.push(task) : task(), priority)
      }
    }
  }
}

/** Returns a scheduler that does not make fibers wait for time slices. */
export const unwrapScheduler = (scheduler: Scheduler.Scheduler): Scheduler.Scheduler =>
  scheduler instanceof HandlerScheduler ? scheduler.inner : scheduler

/** In a handler, waits for a later time slice if this one is used up or the queue has waiters. */
export const yieldInHandler = (queue: "starts" | "continuations"): Effect.Effect<void> =>
  Effect.withFiber((fiber) => {
    const scheduler = fiber.getRef(Scheduler.Scheduler)
    return scheduler instanceof HandlerScheduler
      ? scheduler[queue][fiber.getRef(CurrentWorkClass)].awaitSlice
      : Effect.void
  })
