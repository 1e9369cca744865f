/**
 * Tells an operator which interrupted work an execution waits for, and how to end that wait. The log, the CLI and the
 * dashboard all use these sentences.
 */
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import type { AwaitedEnd } from "../storage/awaitedEnd.ts"
import * as Layout from "../storage/layout.ts"

/** A command of the group `workflows` that a remedy names. A log line spells it out, and the dashboard names its button. */
export interface Command {
  readonly verb: "get" | "interrupt"
  readonly flags: string
}

const GET: Command = { verb: "get", flags: "" }
const INTERRUPT: Command = { verb: "interrupt", flags: "" }
const INTERRUPT_UNSAFELY: Command = { verb: "interrupt", flags: "--unsafe" }

/** Completes the sentence "The execution waits for". A child is named by its id, unless the caller may show its key. */
export const describeAwaitedEnd = ({ count, id = "", kind, name }: AwaitedEnd, childKey?: string): string => {
  const child = childKey
    ? `workflow ${formatElement(name)}, key ${formatElement(childKey)}`
    : Layout.formatAddress({ workflow: name, id })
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
