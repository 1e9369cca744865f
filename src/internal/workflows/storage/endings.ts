/**
 * What is stored about an _ending_: the wait of an interrupted fiber until its cancelled activity or its child has ended
 * (`run/endings.ts`). The ending itself is only an event among the marks. For the tools, the history also has an entry
 * with the work for which the execution has waited longest, and an index lists the executions that have that entry.
 *
 * The index is only a hint. Release 0.1 can finish or remove an execution without clearing it, and an operator's retry
 * discards only the entry.
 */
import * as Effect from "effect/Effect"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { fitToKey } from "../../executions/fitToKey.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import * as Layout from "./layout.ts"

/** Returns the event key of the ending that waits for `work`. */
export const endingOf = (work: string): string => Layout.toEventKey(["value", `${Layout.ENDING_PREFIX}${work}`])

/** Several fibers can leave one child, so `ordinal` numbers their endings from 1. `child` is the child's event key. */
export const endingOfChild = (child: string, ordinal: number): string => endingOf(`${child}#${ordinal}`)

/** The time after which an ending is logged, and counts as a problem by default. */
export const LONG_ENDING_MILLIS = 60_000

/** Where the history has the `AwaitedEnd`. No replay depends on it. */
export const AWAITED_END: Layout.Path = ["value", "awaitedEnd"]

/** The work whose end an execution has awaited longest. */
export interface AwaitedEnd {
  /** An `activity` was cancelled, and a `child` interrupted. Uninterruptible code awaits a `protectedChild`. */
  readonly kind: "activity" | "child" | "protectedChild"
  /** The name of the activity, or of the child's workflow. */
  readonly name: string
  /** The id of the child. */
  readonly id?: string
  readonly since: number
  /** The number of activities and children for which the execution waits, including this one. */
  readonly count: number
  readonly isLogged: boolean
}

export const markEnding = (tx: Attempt, { id, workflow }: Layout.Address, isEnding: boolean): void => {
  const [index, key] = [Layout.EndingIndex.in(tx.prefix, [workflow]), [fitToKey(id) as string] as const]
  if (isEnding) index.set(tx, key, null)
  else index.clear(tx, key)
}

/** Reads the `AwaitedEnd` of an execution that is running or suspended, for a tool. A damaged entry counts as missing. */
export const readAwaitedEnd = (
  tx: Attempt,
  address: Layout.Address
): Effect.Effect<{ readonly end: AwaitedEnd; readonly state: Layout.State } | undefined> =>
  Effect.map(
    allReads([
      Layout.peekState(tx, address),
      Chunks.read(tx, Layout.keyOf(tx, address, "history", AWAITED_END), "snapshot")
    ]),
    ([state, stored]) => {
      const end = stored && Layout.decodeEntry(stored)?.value as AwaitedEnd | undefined
      return end && (state?.status === "running" || state?.status === "suspended") ? { end, state } : undefined
    }
  )

/** A command of the group `workflows` that a remedy names. A log line spells it out, and the dashboard names its button. */
export interface Command {
  readonly verb: "get" | "interrupt"
  readonly flags: string
}

const GET: Command = { verb: "get", flags: "" }
const INTERRUPT: Command = { verb: "interrupt", flags: "" }
const INTERRUPT_UNSAFELY: Command = { verb: "interrupt", flags: "--unsafe" }

/** Completes the sentence "The execution waits for". */
export const describeAwaitedEnd = ({ count, id = "", kind, name }: AwaitedEnd): string => {
  const child = Layout.formatAddress({ workflow: name, id })
  const work = {
    activity: `its cancelled activity ${formatElement(name)} to end`,
    child: `its interrupted child to end (${child})`,
    protectedChild: `a child that uninterruptible code protects from an interrupt (${child})`
  }
  return work[kind] + (count > 1 ? `, and for ${count - 1} more` : "")
}

/** Returns the sentences that tell an operator how to end the wait. */
export const remedyOfAwaitedEnd = ({ kind }: AwaitedEnd, state: Layout.State): ReadonlyArray<string | Command> => {
  if (kind === "protectedChild") return ["Let the child finish, or use ", INTERRUPT, " on the child."]
  if (kind === "child") {
    return [
      "For the child, ",
      GET,
      " shows what holds it up. If its activity hangs, use ",
      INTERRUPT_UNSAFELY,
      " on the child, which then does not wait for that activity. If its activities may always be cut short, as a " +
      "heartbeat may, annotate the child's workflow with DgenWorkflow.InterruptGrace."
    ]
  }
  // A second unsafe interrupt has no effect.
  return state.interrupt === "unsafe"
    ? ["If the activity's finalizer hangs, restart its process. The execution then goes on without it."]
    : [
      "If the activity's finalizer hangs, use ",
      INTERRUPT_UNSAFELY,
      " on this execution. Its compensations then begin without waiting for the activity."
    ]
}
