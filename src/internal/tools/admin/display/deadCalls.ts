// What the tools say about a dead letter whose work may be done, and about its caller.
// The dashboard's page bundles this file, so it imports nothing.

export const DEAD_CALL_ADVICE = "Requeuing a dead letter that is a call can do its work twice: the caller may have " +
  "given up or sent it again, and a locked handler may have acted. Check whether the work was done before you " +
  "requeue or remove a call."

export const DEAD_CAST_ADVICE = "The handler of this message works outside a transaction, so its side effect may " +
  "already have happened. A requeue would then repeat it. Check first whether the work was done."

export const WORKFLOW_CALL_FAILS =
  "If its execution is still waiting, the call fails, which can start the execution's compensations."

const WORKFLOW_CALL_WAITS =
  "If its execution is still waiting, it goes on waiting until you requeue or remove the dead letter."

interface Sender {
  readonly isCall: boolean
  readonly isFromWorkflow?: boolean
}

/** Says what happens to the caller of a queued message that an operator takes out of the queue. It is empty for a cast. */
export const describeCallerFate = ({ isCall, isFromWorkflow }: Sender, operation: "deadLetter" | "remove"): string => {
  if (isFromWorkflow) return operation === "remove" ? WORKFLOW_CALL_FAILS : WORKFLOW_CALL_WAITS
  return isCall ? "If its caller is still waiting, the call fails." : ""
}
