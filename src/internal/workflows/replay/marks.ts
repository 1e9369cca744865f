/**
 * Tracks what a replay of a workflow must still do to match the earlier runs. A history stores results by name, and its
 * _marks_ add the order: which event the function received when, and which waits were open or cancelled.
 *
 * A _run_ is one pass through the workflow's function. An _event_, such as an activity's end or a timer, is first
 * recorded and then _delivered_ to its _wait_: the fibers that await it. A wait is _cancelled_ when they all leave.
 *
 * For example, if an approval beats a timeout, the marks say "approval received, timer cancelled". A replay after the
 * deadline then cannot let the timer win.
 *
 * Owner: the event loop of one run.
 *
 * 1. A replay receives the recorded events in their order, and skips none.
 * 2. It opens each wait that is marked as awaited, and cancels the same waits as the earlier runs.
 * 3. A cancellation follows from an event, so its mark can wait for the next commit, and a crash can lose it. Only the
 *    latest events may therefore cancel a wait without a mark.
 * 4. If the function has ended, it ends after the same event and in the same way.
 */

/** How the function has ended, before its finalizers. An interrupted one has failed. */
export type Ending = "succeeded" | "failed"

/**
 * The id of a wait is the key of its event, followed by the number of earlier, cancelled waits for that key. A mark
 * about the whole run has an empty id.
 */
export type Mark =
  /** An event. It is queued if others may have been delivered between its recording and its delivery. */
  | readonly [id: string, time: number, isQueued?: true]
  /** After `discarded`, the earlier marks of the wait no longer count. */
  | readonly [id: string, fact: "awaited" | "cancelled" | "discarded"]
  /**
   * A _note_, which replays ignore. It tells an operator's retry where something happened, such as the start of the
   * compensations. `place` is the key of the enclosing activity, or the index of the preceding event.
   */
  | readonly [key: string, fact: "noted", place?: string | number]
  /** The function has run up to its waits. `blocked` of its fibers were waiting for a primitive such as a latch. */
  | readonly [id: "", fact: "sealed", blocked: number]
  | readonly [id: "", fact: Ending, afterId: string]
  | typeof CUT

/** An operator has discarded the end of the history, so the waits that were open need not open again. */
export const CUT = ["", "cut"] as const

export const keyOfId = (id: string): string => id.replace(/\d+$/, "")

export interface RecordedEvent {
  readonly id: string
  readonly index: number
  readonly at: number
  readonly isQueued: boolean
}

export class Marks {
  /** Number of marks of earlier runs, and of all marks. */
  readonly loadedCount: number
  count = 0
  isSealed = false
  /** The recorded events that are neither delivered nor cancelled, by id. */
  readonly pending = new Map<string, RecordedEvent>()
  /** The ids of the waits that are marked as awaited or as cancelled, and the keys of the notes. */
  readonly awaited = new Set<string>()
  readonly cancelled = new Set<string>()
  /** The ids of the waits that earlier runs have marked as awaited. Unlike `awaited`, it outlasts a cut, as do the kept events. */
  readonly awaitedEarlier = new Set<string>()
  /** The keys of the notes, each with its `place`, if it has one. */
  readonly noted = new Map<string, string | number | undefined>()
  /** The ids of the waits that the replay has yet to open, or has cancelled although an earlier run did not. */
  readonly missing = new Set<string>()
  /** The end of the function in an earlier run, until the replay has reached it. */
  end: { readonly ending: Ending; readonly afterId: string; readonly index: number } | undefined
  /** Number of fibers that were waiting for a primitive when the execution was suspended. */
  readonly blockedAtSeal: number
  /** The marks of this run that have not been handed over for a commit yet. */
  readonly added: Array<Mark> = []
  /** The events of earlier runs, latest first. */
  readonly #ahead: Array<RecordedEvent>
  /** The index of the first loaded mark of each wait, by id. */
  readonly #firstIndexes = new Map<string, number>()
  /** The events before this index were delivered or cancelled, and all that they have cancelled is marked. */
  #settledUntil = -1

  constructor(loaded: ReadonlyArray<Mark>) {
    let isAfterEvent = false
    for (const [index, mark] of loaded.entries()) {
      const [id, fact] = mark
      this.apply(mark)
      if (!this.#firstIndexes.has(id)) this.#firstIndexes.set(id, index)
      const isEvent = typeof fact === "number"
      const isQueued = mark[2] === true
      if (fact === "sealed" || (isEvent && !isQueued)) this.#settledUntil = index
      if (fact === "sealed" || isEvent) isAfterEvent = isEvent
      if (fact === "awaited") {
        this.missing.add(id)
        this.awaitedEarlier.add(id)
      }
      // Something outside the execution, such as a shared latch, has won a race, and may win it at once in a replay.
      if (fact === "cancelled" && !isAfterEvent) this.missing.delete(id)
      if (mark[1] === "succeeded" || mark[1] === "failed") this.end = { ending: mark[1], afterId: mark[2], index }
    }
    const last = loaded.at(-1)
    this.blockedAtSeal = last?.[1] === "sealed" ? last[2] : 0
    this.loadedCount = loaded.length
    this.#ahead = [...this.pending.values()].sort((a, b) => b.index - a.index)
  }

  /** The event of an earlier run that must be delivered next. */
  get next(): RecordedEvent | undefined {
    for (;;) {
      const event = this.#ahead.at(-1)
      if (event === undefined || this.pending.get(event.id) === event) return event
      this.#ahead.pop()
    }
  }

  /** Whether no earlier run has had this wait open at the point that the replay has reached. */
  isUnexpected(id: string): boolean {
    const firstMarkedAt = this.#firstIndexes.get(id) ?? Infinity
    const reached = this.next?.index ?? this.loadedCount
    return firstMarkedAt > reached
  }

  /**
   * Marks that the event `cause` has cancelled a wait in a replay. If an earlier run kept the wait open beyond `cause`,
   * the code has changed. The wait then stays in `pending` or returns to `missing`, so that the replay is found to
   * diverge. `openedAfter` is the index of the event that had led to the wait.
   */
  cancelInReplay(id: string, openedAfter: number, cause: RecordedEvent): void {
    const isMarkedLater = openedAfter < cause.index && !cause.isQueued && this.#firstIndexes.get(id)! > cause.index
    if ((this.pending.get(id)?.index ?? Infinity) <= this.#settledUntil) return
    if (this.awaited.has(id) && (cause.index < this.#settledUntil || isMarkedLater)) this.missing.add(id)
    else this.add([id, "cancelled"])
  }

  add(mark: Mark): void {
    this.apply(mark)
    this.added.push(mark)
  }

  /** Takes account of a mark that is already stored. */
  apply([id, fact, detail]: Mark): void {
    const index = this.count
    this.count++
    this.isSealed = fact === "sealed"
    if (typeof fact === "number") this.pending.set(id, { id, index, at: fact, isQueued: detail === true })
    else if (fact === "noted") this.noted.set(id, detail)
    else if (fact === "awaited") this.awaited.add(id)
    else if (fact === "cancelled") {
      this.pending.delete(id)
      this.cancelled.add(id)
    } else if (fact === "discarded") {
      for (const ids of [this.pending, this.awaited, this.awaitedEarlier, this.cancelled, this.missing]) ids.delete(id)
      this.noted.delete(id)
    } else if (fact === "cut") {
      this.awaited.clear()
      this.missing.clear()
      // The end stays if the cut is among the steps of the finalizers.
      const endIndex = this.end?.index ?? Infinity
      if (![...this.pending.values()].some((event) => event.index > endIndex)) this.end = undefined
    }
  }
}
