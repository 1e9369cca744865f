/**
 * Implements `DgenWorkflow.patched` (`ask`) and `deprecatePatch` (`retire`), with which a workflow's code can change
 * while executions are unfinished. An execution that reaches a patch for the first time takes the new code, and stores
 * a _marker_ in its history. One that replays past that place without a marker keeps the old code.
 *
 * A _run_ is one pass through the workflow's function, and an _event_, such as an activity's end, lets it continue. A
 * run that `isEager` began with its execution, and so has nothing to replay.
 *
 * Owner: the run.
 *
 * 1. Every run gets the same answer for a name. `true` is stored as a marker. `false` needs none: it is given only
 *    while the events of an earlier run are replayed, and every later run reaches the patch at that same place.
 * 2. A marker is written after the order of the events that have led to it (`stageMarks`), and counts as a new event.
 *    It therefore commits before the next activity has an effect, and every replay that finds it gets as far as the
 *    patch.
 */
import type { EventLoop } from "../replay/eventLoop.ts"
import { formatEvent, fromEventKey, toEventKey } from "../storage/layout.ts"
import type { History } from "./history.ts"

/** The value of a marker: the part of the workflow that must ask for it in a replay, if any. */
type Asker = "function" | "finalizer" | "retired"

/** The part of a run that its patches use. */
interface Run {
  readonly history: History
  readonly loop: EventLoop
  readonly now: number
  readonly isEager: boolean
  readonly isFinalizing: boolean
  stageMarks(): void
}

export class Patches {
  readonly #run: Run
  /** The patches for which this run has answered `false`. */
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

  /**
   * Stores a `"retired"` marker, so that a version that still has both branches takes the new one. A replay that passes
   * here without a marker stores none, because the execution may have taken the old branch.
   */
  retire(name: string): void {
    const { history, loop } = this.#run
    const key = toEventKey(["patch", name])
    this.#unasked.delete(key)
    if (!history.entries.has(key) && loop.marks.next !== undefined) this.#passed ??= key
    else this.#store(key, "retired")
  }

  /**
   * Frees later replays from reaching the markers, before an execution runs again after a defect. It may then reach
   * them only after new activities, or never.
   */
  retireAll(): void {
    for (const key of this.#run.history.entries.keys()) if (key.startsWith(`["patch"`)) this.#store(key, "retired")
  }

  /** Names a retired patch that may be the cause of a divergence. */
  describePassed(): string | undefined {
    return this.#passed &&
      `${formatEvent(this.#passed)} is deprecated, but the execution may have taken its old code. Restore the old ` +
        "code, and call DgenWorkflow.patched again instead of deprecatePatch"
  }

  /** Describes why the run may not go beyond its history. With `asker`, only the markers of that part count. */
  findMismatch(asker?: Asker): string | undefined {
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
