/**
 * Finds the activities that were _cut off_: cancelled while they ran, as by an unsafe interrupt, a timeout or the failure of
 * a sibling. Such an activity stores no result, although it may have had an effect that an operator must undo.
 *
 * The engine stores no start of an activity either. So both facts follow from the _marks_ of the history, which are its
 * record of the order of events. The function asks for an activity when it receives an event, which gives the start time.
 */
import { BACKOFF_PREFIX, SLEEP_PREFIX } from "../../../base/platform/effectInternals.ts"
import { toCallPart } from "../../../executions/callNames.ts"
import { keyOfId, type Mark } from "../../../workflows/replay/marks.ts"
import { fromEventKey, INTERRUPT, isFinished, isStep, type State } from "../../../workflows/storage/layout.ts"

/** A mark, and the time of the commit that has stored it. */
export interface TimedMark {
  readonly mark: Mark
  readonly at: number
}

/** `id` is that of the function's wait for the activity, and `key` the activity's event key. */
export interface CutOff {
  readonly id: string
  readonly key: string
  readonly startedAt: number
  readonly endedAt: number
}

/** Sleeps, the pauses between attempts and the parts of a call are stored as steps too. */
const isActivity = (key: string): boolean => {
  if (!isStep(key)) return false
  const name = String(fromEventKey(key)[1])
  return !name.startsWith(SLEEP_PREFIX) && !name.startsWith(BACKOFF_PREFIX) && toCallPart(name) === undefined
}

/** The function starts no activity once an interrupt is requested. Only an unsafe interrupt cuts off one of that instant. */
const precedesInterrupt = ({ interrupt, interruptedAt }: State, millis: number): boolean => {
  const requestedAt = interruptedAt?.at ?? Infinity
  return millis < requestedAt || (millis === requestedAt && interrupt === "unsafe")
}

/**
 * Returns the activities that may have started, and that the marks show no end of. `isComplete` says whether the marks are
 * all of the history, or only its latest.
 */
export const findCutOffs = (
  state: State,
  marks: ReadonlyArray<TimedMark>,
  isComplete: boolean
): ReadonlyArray<CutOff> => {
  /** The start times of the open waits, by id. A wait is marked as open before the next event, unless it is the only one. */
  const open = new Map<string, number>()
  /** By key, because a later wait for the same activity can still end it. */
  const cutOffs = new Map<string, CutOff>()
  const hasStopped = isFinished(state) || state.status === "stopped"
  let latest = { at: isComplete ? state.startedAt : marks[0]?.at ?? 0, isInterrupt: false }
  let previous = latest
  for (const { at, mark: [id, fact] } of marks) {
    const key = keyOfId(id)
    if (typeof fact === "number") {
      previous = latest
      latest = { at: fact, isInterrupt: key === INTERRUPT }
      open.delete(id)
      cutOffs.delete(key)
    } else if (!isActivity(key)) continue
    else if (fact === "awaited") open.set(id, open.get(id) ?? latest.at)
    else if (fact === "cancelled") {
      // Any other unmarked wait was opened and cancelled by the same event, so its activity has not started.
      const mayBeUnmarked = latest.isInterrupt || !isComplete
      const startedAt = open.get(id) ?? (mayBeUnmarked ? previous.at : undefined)
      open.delete(id)
      if (startedAt === undefined || (latest.isInterrupt && !precedesInterrupt(state, startedAt))) continue
      cutOffs.set(key, { id, key, startedAt, endedAt: Math.max(startedAt, Math.min(at, latest.at)) })
    } else if (fact === "discarded") {
      open.delete(id)
      // The activity runs again once the execution goes on.
      if (!hasStopped) cutOffs.delete(key)
    }
  }
  // The end of an execution cuts off what is still open, as in a detached fork or after a termination.
  for (const [id, startedAt] of isFinished(state) ? open : []) {
    cutOffs.set(keyOfId(id), { id, key: keyOfId(id), startedAt, endedAt: state.updatedAt })
  }
  return [...cutOffs.values()]
}
