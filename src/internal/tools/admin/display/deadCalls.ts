/** What the tools say about a dead letter that is a call. The dashboard's page bundles this file, so it imports nothing. */
export const DEAD_CALL_ADVICE = "Requeuing a dead letter that is a call can do its work twice: the caller may have " +
  "given up or sent it again, and a locked handler may have acted. Check whether the work was done before you " +
  "requeue or remove a call."
