/**
 * A message of `DgenWorkflow.call` is stored without a caller, and with this suffix on its tag. Release 0.2 would handle an
 * ordinary call and drop its reply. It knows no such tag, so it leaves the message to another version.
 *
 * This file imports nothing, because a definition in a browser checks its tags against the suffix.
 */
export const FROM_WORKFLOW = " (called by a workflow)"
