/**
 * The fingerprint that tells a retry from another message with the same idempotency key: a hash of the message's tag and of
 * its decoded payload. It is made from what the handler would receive, so defaults are filled in, unknown properties are
 * left out, and two encodings of one value agree.
 */
import * as Schema from "effect/Schema"
import { hash, randomUUID } from "node:crypto"
import { canonicalText, decodedText } from "../../encoding/canonical.ts"
import type { Message } from "../definition/model.ts"

/**
 * Stands in for a payload without a canonical text. Equal data decodes to equal values, so different payloads still never
 * share a fingerprint. Data that cannot be compared either (a priority call may carry any object) matches nothing.
 */
const undecodedText = (encodedPayload: unknown): string => `undecoded ${decodedText(Schema.Never, encodedPayload) ?? randomUUID()}`

/** The fingerprint of a message; `sent` is its payload before decoding. */
export const computeFingerprint = (message: Message, payload: unknown, encodedPayload: unknown): Uint8Array => {
  const text = message.payload === undefined ? "" : decodedText(message.payload, payload) ?? undecodedText(encodedPayload)
  return new Uint8Array(hash("sha256", `${canonicalText(message.tag)} ${text}`, "buffer"))
}
