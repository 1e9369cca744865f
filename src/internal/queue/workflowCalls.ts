/** How a message says that a workflow execution has sent it with `DgenWorkflow.call`, and not a process. */
import { IDENTITY_LENGTH } from "../base/encoding/identity.ts"

/**
 * Such a message is stored without a caller, and with this suffix on its tag. Release 0.2 would handle an ordinary call and
 * drop its reply. It knows no such tag, so it leaves the message to another version.
 */
export const FROM_WORKFLOW = " (called by a workflow)"

/** The messages of one call differ only in the rest of their ids. */
const SHARED_DIGITS = 24

/** Combines the identities of a call and of one of its messages into the id of that message. */
export const toWorkflowCallId = (ofCall: string, ofMessage: string): string =>
  ofCall.slice(0, SHARED_DIGITS) + ofMessage.slice(SHARED_DIGITS)

/** Returns the id that all messages of a call share, whichever attempt or operator's retry has sent them. */
export const toSharedId = (messageId: string): string => messageId.slice(0, SHARED_DIGITS).padEnd(IDENTITY_LENGTH, "0")
