/**
 * Decides which idempotency keys change when an operator retries a workflow execution, and lists the facts from which
 * the operator decides what was undone. A refunded charge needs a new key, or the provider would not charge again. Any
 * other charge must keep its key. `cut` is the number of events that the retry keeps, or `undefined` for all.
 *
 * Idempotency keys are known here by their `name`. The `key` of an event or a history entry is something else: its
 * path, such as `["step","charge",1]`. _Work_ is an activity, a child execution or an element of a queue.
 *
 * A key changes if the operator names it. If any is named, the _spent_ keys change too: those that a discarded compensation has
 * used successfully. A provider would otherwise answer the next refund with the receipt of the last one. A refund that has
 * failed may have arrived too, so the keys of a `compensable` activity's compensation also change with that activity's key.
 */
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import * as Layout from "../storage/layout.ts"
import { hasSucceeded, isDiscardedBy, isWork, nameOf, type Recorded, withinOf } from "./fromStep.ts"

/**
 * A name that an execution has passed to `DgenWorkflow.idempotencyKey`, and what a retry does with its key.
 *
 * @stability unstable
 */
export interface RetryKey {
  readonly name: string
  /** The number of earlier retries that have changed the key. */
  readonly generation: number
  /** Whether this retry changes it, so that a provider acts on its request again. */
  readonly isChanged: boolean
  /** Whether a discarded compensation has used it successfully. It then changes as soon as `undone` names any key. */
  readonly isSpent: boolean
}

/**
 * An activity, a child or a queue's element that a compensation has run.
 *
 * @stability unstable
 */
export interface CompensationStep {
  readonly name: string
  /** One that has failed may still have taken effect, for example if its answer was lost. */
  readonly hasSucceeded: boolean
}

type Event = Recorded["events"][number]

/**
 * A place where code has derived an idempotency key. `after` is the latest event that it had received. Its `role` is
 * `forward` for ordinary code, `finalizer` for a compensation's own code, and `compensation` for that code's
 * activities.
 */
interface Use extends Layout.KeyUse {
  /** The key of the activity's attempt, or `undefined` for the function. */
  readonly step: string | undefined
}

/** If an event says that compensations begin, returns whose they are, as in `Use.step`. Otherwise returns nothing. */
const toCompensatingScope = (key: string): ReadonlyArray<Use["step"]> => {
  const [kind, ...attempt] = Layout.fromEventKey(key) as ReadonlyArray<string | number>
  if (kind !== "compensation") return []
  return [attempt.length === 0 ? undefined : Layout.toEventKey(["step", ...attempt])]
}

/** Returns the events of the work that compensations have begun. The steps inside that work are left out. */
const findCompensations = ({ events }: Recorded): ReadonlyArray<Event> => {
  const compensating = new Set<string | undefined>()
  return events.filter((event) => {
    for (const scope of toCompensatingScope(event.key)) compensating.add(scope)
    return isWork(event.key) && compensating.has(withinOf(event))
  })
}

/** Lists the work that compensations have run. Each name appears once, and has succeeded if any attempt has. */
export const listCompensations = (history: Recorded): ReadonlyArray<CompensationStep> => {
  const results = new Map<string, boolean>()
  for (const { key } of findCompensations(history)) {
    results.set(nameOf(key)!, results.get(nameOf(key)!) === true || hasSucceeded(history.entries.get(key)))
  }
  return Array.from(results, ([name, hasSucceeded]) => ({ name, hasSucceeded }))
}

/** Returns the names of the successful work that does not run again. */
export const listKept = (history: Recorded, cut: number | undefined): ReadonlyArray<string> => {
  const { entries, events } = history
  const isDiscarded = isDiscardedBy(history, cut)
  const isKept = (key: string) => isWork(key) && hasSucceeded(entries.get(key)) && !isDiscarded(key)
  return [...new Set([...events.map(({ key }) => key), ...entries.keys()].filter(isKept).map((key) => nameOf(key)!))]
}

/** Returns the uses by the name of their key. They include those of the runs before earlier retries. */
const readUses = ({ entries }: Recorded): ReadonlyMap<string, ReadonlyArray<Use>> => {
  const uses = new Map<string, Array<Use>>()
  for (const [key, { value }] of entries) {
    const path = Layout.fromEventKey(key)
    if (path[0] !== "use") continue
    const [, name, activity, attempt] = path
    const step = attempt === 0 ? undefined : Layout.toEventKey(["step", activity, attempt])
    getOrCreate(uses, name, () => []).push({ ...value as Layout.KeyUse, step })
  }
  return uses
}

/**
 * Code can derive a key and pass it to a later activity, which the history does not show. The returned function finds
 * that possible receiver: the first of the `candidates` after the use, in the same function or enclosing activity.
 */
const indexReceivers = ({ events }: Recorded, candidates: ReadonlyArray<Event>) => {
  const isCandidate = new Set(candidates)
  const firstInScope = new Map<string | undefined, Event>()
  const firstAfter = new Map<string, Event | undefined>()
  for (const event of events.toReversed()) {
    firstAfter.set(`${withinOf(event)} ${event.key}`, firstInScope.get(withinOf(event)))
    if (isCandidate.has(event)) firstInScope.set(withinOf(event), event)
  }
  return ({ after, step }: Use): Event | undefined => {
    const place = `${step} ${after}`
    if (firstAfter.has(place)) return firstAfter.get(place)
    // The start is not among the events if the function began in the starting transaction. Any other event that the
    // function lacks was discarded by an earlier retry.
    return step !== undefined || after === Layout.START ? firstInScope.get(step) : undefined
  }
}

/** Returns a function that names a step which has used a key, or can have received it, and which a cut keeps. */
const indexKeptUsers = (history: Recorded, cut: number | undefined) => {
  const kept = history.events.slice(0, cut).filter(({ key }) => isWork(key))
  const keptKeys = new Set([...kept.map(({ key }) => key), ...cut === undefined ? history.entries.keys() : []])
  const findReceiver = indexReceivers(history, kept)
  return (use: Use): string | undefined => {
    const user = use.step !== undefined && keptKeys.has(use.step) ? use.step : findReceiver(use)?.key
    return user && nameOf(user)
  }
}

/**
 * Returns a function that says whether the request with an idempotency key has succeeded. If a compensation derived the
 * key outside an activity, its next step is taken to be that request.
 */
const indexSuccesses = (history: Recorded) => {
  const findReceiver = indexReceivers(history, findCompensations(history))
  const succeeded = new Set(listCompensations(history).flatMap(({ hasSucceeded, name }) => hasSucceeded ? [name] : []))
  const recorded = new Set(history.events.map(({ key }) => key))
  const compensating = new Set(history.events.flatMap(({ key }) => toCompensatingScope(key)))
  return (use: Use): boolean => {
    if (use.role !== "finalizer") return hasSucceeded(history.entries.get(use.step!))
    // An earlier retry has discarded the use, and has stored whether it was successful.
    const isDiscarded = use.after !== null && use.after !== Layout.START && !recorded.has(use.after)
    if (isDiscarded || !compensating.has(use.step)) return false
    const receiver = findReceiver(use)
    return receiver === undefined || succeeded.has(nameOf(receiver.key)!)
  }
}

export interface KeyPlan {
  readonly keys: ReadonlyArray<RetryKey>
  /** An undone key, and a kept step that has used it. The retry would go on with the result of the undone request. */
  readonly keptUse: { readonly key: string; readonly step: string } | undefined
  /** The keys of `compensable` activities that are not named, although their compensation has spent a key. */
  readonly unnamed: ReadonlyArray<string>
}

/** Returns a function that lists the keys of the `compensable` activities whose compensations have made these uses. */
const indexRequestKeys = (usesByName: ReadonlyMap<string, ReadonlyArray<Use>>) => {
  const keysByActivity = new Map<string | undefined, Set<string>>()
  for (const [name, uses] of usesByName) {
    for (const { role, step } of uses) {
      if (role === "forward" && step !== undefined) getOrCreate(keysByActivity, nameOf(step), () => new Set()).add(name)
    }
  }
  return (uses: ReadonlyArray<Use>): ReadonlyArray<string> =>
    uses.flatMap(({ undoes }) => [...keysByActivity.get(undoes) ?? []])
}

/** Decides which keys change. `undone` has the names that the operator gave, shortened by `fitToKey`. */
export const planKeys = (history: Recorded, cut: number | undefined, undone: ReadonlySet<string>): KeyPlan => {
  const stored = new Map(history.entries.get(Layout.START)?.keys?.map((state) => [state[0], state]))
  const findKeptUser = indexKeptUsers(history, cut)
  const isSuccessful = indexSuccesses(history)
  const usesByName = readUses(history)
  const listRequestKeys = indexRequestKeys(usesByName)
  let keptUse: KeyPlan["keptUse"]
  const unnamed = new Set<string>()
  const keys = Array.from(usesByName, ([name, uses]): RetryKey => {
    const [, generation = 0, wasSpent = false] = stored.get(name) ?? []
    const step = uses.map(findKeptUser).find((user) => user !== undefined)
    if (step !== undefined && undone.has(name)) keptUse ??= { key: name, step }
    // A refund can derive the key of its charge in order to refer to it. Only the operator may change that key.
    const isOfDiscardedCompensations = step === undefined && uses.every(({ role }) => role !== "forward")
    const isSpent = isOfDiscardedCompensations && (wasSpent || uses.some(isSuccessful))
    const requestKeys = isOfDiscardedCompensations ? listRequestKeys(uses) : []
    const isRequestUndone = requestKeys.some((key) => undone.has(key))
    if (isSpent && !isRequestUndone) { for (const key of requestKeys) unnamed.add(key) }
    return { name, generation, isChanged: undone.has(name) || isRequestUndone || (isSpent && undone.size > 0), isSpent }
  })
  return { keys, keptUse, unnamed: [...unnamed] }
}

/** Returns what the payload's entry stores after the retry. A spent key stays spent until a retry changes it. */
export const toKeyStates = (keys: ReadonlyArray<RetryKey>): ReadonlyArray<Layout.KeyState> =>
  keys.flatMap(({ generation, isChanged, isSpent, name }): ReadonlyArray<Layout.KeyState> => {
    if (isChanged) return [[name, generation + 1, false]]
    return generation > 0 || isSpent ? [[name, generation, isSpent]] : []
  })
