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
const undecodedText = (sent: unknown): string => `undecoded ${decodedText(Schema.Never, sent) ?? randomUUID()}`

/** The fingerprint of a message; `sent` is its payload before decoding. */
export const digestOf = (message: Message, payload: unknown, sent: unknown): Uint8Array => {
  const text = message.payload === undefined ? "" : decodedText(message.payload, payload) ?? undecodedText(sent)
  return new Uint8Array(hash("sha256", `${canonicalText(message.tag)} ${text}`, "buffer"))
}
