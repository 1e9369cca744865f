// What the tools say about a dead letter whose work may be done. The dashboard's page bundles this file, so it imports nothing.

export const DEAD_CALL_ADVICE = "Requeuing a dead letter that is a call can do its work twice: the caller may have " +
  "given up or sent it again, and a locked handler may have acted. Check whether the work was done before you " +
  "requeue or remove a call."

export const DEAD_CAST_ADVICE = "The handler of this message works outside a transaction, so its side effect may " +
  "already have happened. A requeue would then repeat it. Check first whether the work was done."
