/**
 * A supervisor that counts what the fibers of a workflow's function, or of one activity, wait for.
 *
 * The engine needs this to deliver an event only when no fiber is busy, since a promise could otherwise end before the
 * event in one run and after it in a replay. It also shows when an activity only waits, so that its run can suspend.
 */
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Pool from "effect/Pool"
import * as Semaphore from "effect/Semaphore"
import type { Supervisor } from "effect/Supervisor"

/** The object on which a fiber blocks while it waits for an event. */
export const EVENT = {}

/**
 * - `fiber`: it waits for other fibers of this supervisor, or forever.
 * - `semaphore`, `shared`: it waits for a primitive such as a latch, which these fibers or any others may release.
 * - `async`: it waits for work outside these fibers, such as a promise.
 */
type State = "running" | "event" | "fiber" | "semaphore" | "shared" | "async"

export class FiberStates implements Supervisor {
  readonly counts: Record<State, number> = { running: 0, event: 0, fiber: 0, semaphore: 0, shared: 0, async: 0 }
  readonly #states = new Map<unknown, State>()
  readonly #onChange: () => void

  /** `onChange` is called inside Effect's runtime, so it must not resume a fiber. */
  constructor(onChange: () => void) {
    this.#onChange = onChange
  }

  /** Whether only an event can make one of the fibers continue. */
  get isWaiting(): boolean {
    return this.counts.event > 0 && this.counts.event + this.counts.fiber === this.#states.size
  }

  /** Whether a fiber does work that ends without an event, such as a promise. */
  get isBusy(): boolean {
    return this.counts.async + this.counts.running > 0
  }

  /** Number of fibers that wait for a semaphore or another primitive. */
  get blockedCount(): number {
    return this.counts.semaphore + this.counts.shared
  }

  has(fiber: unknown): boolean {
    return this.#states.has(fiber)
  }

  onStart(fiber: unknown): void {
    this.#set(fiber, "running")
  }

  onUnblock(fiber: unknown): void {
    this.#set(fiber, "running")
  }

  onBlock(fiber: unknown, on: object | undefined): void {
    this.#set(fiber, this.#classify(on))
  }

  onEnd(fiber: unknown): void {
    this.#set(fiber, undefined)
  }

  #classify(on: object | undefined): State {
    if (on === EVENT) return "event"
    if (on === undefined || Pool.isPool(on)) return "async"
    if (on === Effect.never || on instanceof Set || this.#states.has(on)) return "fiber"
    if (Array.isArray(on) && Fiber.isFiber(on[0])) return "fiber"
    return Semaphore.isSemaphore(on) ? "semaphore" : "shared"
  }

  #set(fiber: unknown, state: State | undefined): void {
    const before = this.#states.get(fiber)
    if (before !== undefined) this.counts[before]--
    if (state === undefined) this.#states.delete(fiber)
    else this.#states.set(fiber, state)
    if (state !== undefined) this.counts[state]++
    this.#onChange()
  }
}
