/**
 * The scheduler of transaction bodies and handlers, which must not wait for anything but the store. It reveals one that
 * does, for example with a `fetch`, by counting its tasks. A fiber that only yields is always resumed by a task of its
 * scheduler, so a suspended fiber without a pending task is waiting for an external event.
 *
 * It can also _park_, which means pause, all of its fibers. That lets a `callTx` run while no other fiber of its
 * transaction writes.
 *
 * 1. While the scheduler is parked, each of its fibers yields before its next operation, and its task is held back.
 * 2. An interruption of `root` unparks them, so that parking never delays an interruption from outside.
 * 3. A task, such as the start of a forked fiber, waits for a later time slice if this one is used up (`scheduler.ts`).
 *    The exception is a fiber that `inner` has made yield. It computes in short parts anyway, and a wait before each
 *    part could make a long handler exceed its time limit.
 */
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import type * as Scheduler from "effect/Scheduler"
import { LinkedList } from "../collections/linkedList.ts"
import { recognizeCopies } from "../platform/acrossCopies.ts"
import { isBeingInterrupted } from "../platform/effectInternals.ts"
import type { AttemptSlices } from "./scheduler.ts"

type AnyFiber = Fiber.Fiber<unknown, unknown>

export class CountingScheduler implements Scheduler.Scheduler {
  static {
    recognizeCopies(this, "CountingScheduler")
  }

  /**
   * Number of tasks that have not run yet. Being parked counts as one, so that it does not look like an external wait.
   */
  pending = 0
  /**
   * Number of tasks that may still run. Later ones are dropped, so their fibers do not continue. This bounds the
   * finalizers of a handler that is aborted.
   */
  taskBudget = Infinity
  /** Called after each task, so that the owner can check whether its fiber now waits for an external event. */
  onTask: (() => void) | undefined
  /** The fiber from which all other fibers of this scheduler descend. */
  root: AnyFiber | undefined
  readonly inner: Scheduler.Scheduler
  readonly #timeSlices: AttemptSlices | undefined
  /** Whether the next task continues a fiber that `inner` has just made yield. */
  #hasPreempted = false
  #isParked = false
  #parkedTasks: LinkedList<() => void> | undefined

  constructor(inner: Scheduler.Scheduler, timeSlices?: AttemptSlices) {
    this.inner = inner
    this.#timeSlices = timeSlices
  }

  get executionMode(): Scheduler.Scheduler["executionMode"] {
    return this.inner.executionMode
  }

  get isParked(): boolean {
    return this.#isParked
  }

  shouldYield(fiber: AnyFiber): boolean {
    if (this.#isParked && fiber === this.root && isBeingInterrupted(fiber)) this.unpark()
    if (!this.#isParked && !this.inner.shouldYield(fiber)) return false
    this.#hasPreempted = !this.#isParked
    return true
  }

  makeDispatcher(): Scheduler.SchedulerDispatcher {
    const inner = this.inner.makeDispatcher()
    return {
      flush: () => inner.flush(),
      scheduleTask: (task, priority) => {
        this.pending++
        const timeSlices = this.#hasPreempted ? undefined : this.#timeSlices
        this.#hasPreempted = false
        inner.scheduleTask(() => {
          const wait = timeSlices?.waitToResume()
          if (wait === undefined) this.#runUnlessParked(task)
          else Effect.runFork(wait).addObserver(() => this.#runUnlessParked(task))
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
    if (this.#parkedTasks === undefined && this.onTask === undefined) return
    this.makeDispatcher().scheduleTask(() => {
      while (!this.#isParked && this.#parkedTasks?.first !== undefined) this.#run(this.#parkedTasks.shift()!)
      if (this.#parkedTasks?.first === undefined) this.#parkedTasks = undefined
    }, 0)
  }

  #runUnlessParked(task: () => void): void {
    if (!this.#isParked) return this.#run(task)
    this.#parkedTasks ??= new LinkedList()
    this.#parkedTasks.append(task)
  }

  #run(task: () => void): void {
    this.pending--
    this.taskBudget--
    if (this.taskBudget < 0) return
    task()
    this.onTask?.()
  }
}
