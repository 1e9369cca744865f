/** The ids of the messages that a workflow execution sends with `DgenWorkflow.call`. */
import { IDENTITY_LENGTH } from "../base/encoding/identity.ts"

/** The messages of one call differ only in the rest of their ids. */
const SHARED_DIGITS = 24

/** Combines the identities of a call and of one of its messages into the id of that message. */
export const toWorkflowCallId = (ofCall: string, ofMessage: string): string =>
  ofCall.slice(0, SHARED_DIGITS) + ofMessage.slice(SHARED_DIGITS)

/** Returns the id that all messages of a call share, whichever attempt or operator's retry has sent them. */
export const toSharedId = (messageId: string): string => messageId.slice(0, SHARED_DIGITS).padEnd(IDENTITY_LENGTH, "0")
