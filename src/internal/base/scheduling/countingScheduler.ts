/**
 * A scheduler that counts its pending tasks, can limit how many more tasks run, and can park all of its fibers. A
 * fiber that yields is always resumed by a task of its scheduler. A suspended fiber without a pending task is therefore
 * waiting for an external event.
 *
 * Transaction bodies and handlers run on it. The count reveals one that waits for something other than the store, and
 * parking lets a `callTx` run while no other fiber of its transaction writes.
 *
 * 1. While the scheduler is parked, each of its fibers yields before its next operation, and its task is held back.
 * 2. An interruption of `root` unparks them, so that parking never delays an interruption from outside.
 */
import type * as Fiber from "effect/Fiber"
import type * as Scheduler from "effect/Scheduler"
import { LinkedList } from "../collections/linkedList.ts"
import { recognizeCopies } from "../platform/acrossCopies.ts"
import { isBeingInterrupted } from "../platform/effectInternals.ts"

type AnyFiber = Fiber.Fiber<unknown, unknown>

export class CountingScheduler implements Scheduler.Scheduler {
  static {
    recognizeCopies(this, "CountingScheduler")
  }

  /** Number of tasks that have not run yet. Being parked counts as one. */
  pending = 0
  /** Number of tasks that may still run. Later ones are dropped, so their fibers do not continue. */
  taskBudget = Infinity
  onTask: (() => void) | undefined
  /** The fiber from which all other fibers of this scheduler descend. */
  root: AnyFiber | undefined
  readonly inner: Scheduler.Scheduler
  #isParked = false
  #held: LinkedList<() => void> | undefined

  constructor(inner: Scheduler.Scheduler) {
    this.inner = inner
  }

  get executionMode(): Scheduler.Scheduler["executionMode"] {
    return this.inner.executionMode
  }

  get isParked(): boolean {
    return this.#isParked
  }

  shouldYield(fiber: AnyFiber): boolean {
    if (this.#isParked && fiber === this.root && isBeingInterrupted(fiber)) this.unpark()
    return this.#isParked || this.inner.shouldYield(fiber)
  }

  makeDispatcher(): Scheduler.SchedulerDispatcher {
    const inner = this.inner.makeDispatcher()
    return {
      flush: () => inner.flush(),
      scheduleTask: (task, priority) => {
        this.pending++
        inner.scheduleTask(() => {
          if (!this.#isParked) return this.#run(task)
          this.#held ??= new LinkedList()
          this.#held.append(task)
        }, priority)
      }
    }
  }

  park(): void {
    this.#isParked = true
    this.pending++
  }

  /** The tasks that were held back run in order, in a later task, which also calls `onTask`. */
  unpark(): void {
    if (!this.#isParked) return
    this.#isParked = false
    this.pending--
    if (this.#held === undefined && this.onTask === undefined) return
    this.makeDispatcher().scheduleTask(() => {
      while (!this.#isParked && this.#held?.first !== undefined) this.#run(this.#held.shift()!)
      if (this.#held?.first === undefined) this.#held = undefined
    }, 0)
  }

  #run(task: () => void): void {
    this.pending--
    this.taskBudget--
    if (this.taskBudget < 0) return
    task()
    this.onTask?.()
  }
}
