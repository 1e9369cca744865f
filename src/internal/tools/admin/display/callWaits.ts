/** Says where the message of a workflow's call is. The dashboard's page bundles this file, so it imports nothing. */
export const CALL_WAITS = {
  room: "waits for room in the queue",
  handler: "queued",
  lock: "in its locked handler",
  replyTo: "held until replyTo",
  requeue: "dead letter",
  nothing: "lost"
} as const
