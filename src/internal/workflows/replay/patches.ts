/**
 * Implements `DgenWorkflow.patched` (`ask`) and `deprecatePatch` (`retire`), with which a workflow's code can change
 * while executions are unfinished. An execution that reaches a patch for the first time takes the new code, and stores
 * a _marker_ in its history. One that replays past that place without a marker keeps the old code.
 *
 * Owner: the run.
 *
 * 1. The first answer for a name is that of every later run. `true` has a marker. `false` was given after an event of an
 *    earlier run, or before one, and every later run reaches the patch at the same place.
 * 2. A marker is staged after the marks of the events that have led to it, and counts as a new event. It therefore commits
 *    before the next call has an effect, and every replay that finds it gets as far as the patch.
 */
import type { History } from "../run/history.ts"
import { formatEvent, fromEventKey, toEventKey } from "../storage/layout.ts"
import type { EventLoop } from "./eventLoop.ts"

/** The value of a marker: the part of the workflow that must ask for it in a replay, if any. */
type Asker = "function" | "finalizer" | "retired"

/** The part of a run that its patches use. */
interface Run {
  readonly history: History
  readonly loop: EventLoop
  readonly now: number
  readonly isEager: boolean
  readonly isFinalizing: boolean
  readonly isUnsafe: boolean
  stageMarks(): void
}

export class Patches {
  readonly #run: Run
  readonly #refused = new Set<string>()
  /** The markers that this run has yet to ask for, by key. */
  readonly #unasked = new Map<string, Asker>()
  /** A retired patch that the execution has passed without a marker, so that it may have taken the old code. */
  #passed: string | undefined

  constructor(run: Run) {
    this.#run = run
    for (const [key, { value }] of run.history.entries) {
      if (key.startsWith(`["patch"`) && value !== "retired") this.#unasked.set(key, value as Asker)
    }
  }

  ask(name: string): boolean {
    const { history, isEager, isFinalizing, loop } = this.#run
    const key = toEventKey(["patch", name])
    this.#unasked.delete(key)
    if (history.entries.has(key)) return true
    const isFirstVisit = isEager || loop.isPastHistory
    if (this.#refused.has(key) || !isFirstVisit) {
      this.#refused.add(key)
      return false
    }
    this.#store(key, isFinalizing ? "finalizer" : "function")
    return true
  }

  /** An execution without a marker gets one, because a version that still has the old code must not run it. */
  retire(name: string): void {
    const { history, loop } = this.#run
    const key = toEventKey(["patch", name])
    this.#unasked.delete(key)
    if (!history.entries.has(key) && loop.marks.next !== undefined) this.#passed ??= key
    else this.#store(key, "retired")
  }

  /** Retires the markers, which an execution that runs again after a defect reaches only after new steps, or never. */
  retireAll(): void {
    for (const key of this.#run.history.entries.keys()) if (key.startsWith(`["patch"`)) this.#store(key, "retired")
  }

  /** Names a retired patch that may be the cause of a divergence. */
  describePassed(): string | undefined {
    return this.#passed &&
      `${formatEvent(this.#passed)} is deprecated, but the execution may have taken its old code. Call patched again`
  }

  /** Describes why the run may not go beyond its history. With `asker`, only the markers of that part count. */
  findMismatch(asker?: Asker): string | undefined {
    const { isFinalizing, isUnsafe } = this.#run
    // An unsafe interrupt compensates what this code knows.
    if (isUnsafe && isFinalizing) return undefined
    for (const [key, expected] of this.#unasked) {
      if (asker !== undefined && asker !== expected) continue
      return `the execution has taken ${formatEvent(key)}, but the replay has not reached it. Deploy code that calls ` +
        "patched or deprecatePatch with this name before any step that the execution has not recorded"
    }
    return undefined
  }

  /** Stages a marker as a new event, so that it commits before the next call has an effect. */
  #store(key: string, value: Asker): void {
    const { history, loop, now } = this.#run
    const marker = history.entries.get(key)
    if (marker === undefined) {
      // The note names the event that has led to the patch, so that an operator's retry keeps or discards both. Its own
      // position would not do, because other events of the same commit can lie between them.
      loop.note(key, this.#run.isFinalizing ? undefined : loop.position)
      this.#run.stageMarks()
      loop.hasNewEvents = true
    }
    if (marker?.value !== value) history.put(fromEventKey(key), { at: marker?.at ?? now, value })
  }
}
