/** What can be seen of a saga from outside the engine, in order: the calls of the provider, their results and the operator's actions. */
import type { Answer } from "./provider.ts"

export const MINUTE = 60_000
export const HOUR = 60 * MINUTE

/** A call of the provider. `name` is that of a node of the saga, or of its finalizer. */
export interface Call {
  readonly kind: "send" | "find" | "undo"
  readonly execution: string
  readonly name: string
  readonly key: string
  readonly answer: Answer
  /** The number of the process that has made the call. */
  readonly process: number
  readonly at: number
  millis?: number
  end?: "answered" | "failed" | "abandoned"
  hasFound?: boolean
}

/**
 * What a workflow's function has received from `compensable` or from a server, that it has `received` a child's success, has
 * `taken` a bill, or has added its finalizer. Replays repeat these. Or that a mailbox has `stored` a bill.
 * Or what the operator has learned about a node: that a command has `returned` its request with these `keys`, or that the
 * tools have `listed` it. The operator has then undone it, or the provider's search has not shown it.
 */
export interface Report {
  readonly kind:
    | "value"
    | "refusal"
    | "noAnswer"
    | "received"
    | "finalizer"
    | "stored"
    | "taken"
    | "returned"
    | "listed"
    | "undoneByHand"
    | "missedByHand"
  readonly execution: string
  readonly name: string
  readonly message?: string
  readonly keys?: { readonly key: string; readonly compensationKey: string }
}

/**
 * `force` is a forced retry, and `resume` a forced resume. An operator chooses those only after asking the provider. `interrupt`
 * is a safe interrupt, and `unsafe` an unsafe one. `changed` says that the execution has run a step that only a faulty version has.
 */
export interface Action {
  readonly kind: "retry" | "force" | "resume" | "interrupt" | "unsafe" | "changed"
  readonly execution: string
  readonly name?: undefined
}

/** The operator has given up the compensation `name`, or has terminated the whole execution. */
export interface Decision {
  readonly kind: "givenUp" | "terminate"
  readonly execution: string
  readonly name?: string
  readonly at: number
}

/** An activity that calls no provider has done its work: it has shipped, or has compensated a `take`. */
export interface LocalStep {
  readonly kind: "ship" | "giveBack"
  readonly execution: string
  readonly name: string
  readonly at: number
}

/** How an execution has ended. */
export interface End {
  readonly execution: string
  readonly id: string
  readonly status: string
  /** The result of a success: the nodes on which it relies. */
  readonly names: ReadonlyArray<string>
  /** The time of the end. */
  readonly at: number
}

export type Entry = Call | Report | Action | Decision | LocalStep
export type Journal = Array<Entry>
type Entries = ReadonlyArray<Entry>

export const isCall = (entry: Entry): entry is Call => "key" in entry

export const isDecision = (entry: Entry): entry is Decision => entry.kind === "givenUp" || entry.kind === "terminate"

export const isLocalStep = (entry: Entry): entry is LocalStep => entry.kind === "ship" || entry.kind === "giveBack"

export const isWork = (entry: Entry): entry is Call | LocalStep => entry.kind === "send" || entry.kind === "ship"

/** Whether an entry is part of a compensation or a finalizer. */
export const isCleanUp = (entry: Entry): entry is Call | LocalStep => ["find", "undo", "giveBack"].includes(entry.kind)

export const callsOf = (entries: Entries, kind: Call["kind"]) =>
  entries.filter(isCall).filter((call) => call.kind === kind)

export const has = (entries: Entries, ...kinds: Array<Entry["kind"]>) =>
  entries.some(({ kind }) => kinds.includes(kind))

export const since = (entries: Entries, ...kinds: Array<Entry["kind"]>): Entries =>
  entries.slice(entries.findLastIndex(({ kind }) => kinds.includes(kind)) + 1)

/** Returns the entries of one node, with all actions on its execution. */
export const historyOf = (journal: Entries, execution: string, name: string): Entries =>
  journal.filter((entry) => entry.execution === execution && (entry.name ?? name) === name)

export const isRefused = ({ answer, end }: Call): boolean => answer === "declined" && end === "failed"

export const isRefusedAtOnce = (sends: ReadonlyArray<Call>): boolean => sends.length === 1 && isRefused(sends[0]!)

/**
 * Returns the sends of a node that still count. A forced retry starts afresh, and so does any retry after a final refusal.
 * A refusal is final only if no other send may have arrived, not even one that a forced retry has discarded.
 */
const followSends = (history: Entries) => {
  let sends: Array<Call> = []
  let hasDiscardedUnanswered = false
  const isFinal = () => !hasDiscardedUnanswered && isRefusedAtOnce(sends)
  for (const entry of history) {
    if (entry.kind === "force") hasDiscardedUnanswered ||= sends.length > 0 && !isFinal()
    if (entry.kind === "force" || (entry.kind === "retry" && isFinal())) sends = []
    else if (entry.kind === "send") sends.push(entry)
  }
  return { sends, isFinal: isFinal() }
}

export const openSends = (history: Entries): ReadonlyArray<Call> => followSends(history).sends

export const hasFinalRefusal = (history: Entries): boolean => followSends(history).isFinal

/** Whether a request was sent, and the engine can know neither its result nor that it was refused. */
export const isUnanswered = (history: Entries): boolean => {
  const { isFinal, sends } = followSends(history)
  return sends.length > 0 && !isFinal && sends.every(({ end }) => end !== "answered")
}
