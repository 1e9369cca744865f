/**
 * A scheduler that counts its pending tasks and can limit how many more tasks run. A fiber that yields is always
 * resumed by a task of its scheduler. A suspended fiber without a pending task is therefore waiting for an external
 * event.
 */
import type * as Fiber from "effect/Fiber"
import type * as Scheduler from "effect/Scheduler"

export class CountingScheduler implements Scheduler.Scheduler {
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
