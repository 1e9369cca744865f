/**
 * Message fingerprints, which distinguish a retry from a different message with the same idempotency key. A fingerprint
 * is a hash of the message's tag and its decoded payload. Because it uses the value that the handler would receive,
 * defaults are filled in, unknown properties are dropped, and different encodings of one value have the same
 * fingerprint.
 */
import * as Schema from "effect/Schema"
import { hash, randomUUID } from "node:crypto"
import { decodedToCanonicalString, toCanonicalString } from "../../base/encoding/canonical.ts"
import type { Message } from "../definition/model.ts"

/**
 * Returns the text to hash when a decoded payload has no canonical string. The text is derived from the encoded payload
 * instead. This is safe because equal encoded payloads decode to equal values, so different payloads still get
 * different fingerprints. If the encoded payload has no canonical string either, the text is random and matches
 * nothing.
 */
const fallbackText = (encodedPayload: unknown): string =>
  `undecoded ${decodedToCanonicalString(Schema.Never, encodedPayload) ?? randomUUID()}`

/** Computes the fingerprint of a message. `encodedPayload` is its payload before decoding. */
export const computeFingerprint = (message: Message, payload: unknown, encodedPayload: unknown): Uint8Array => {
  const text = message.payload === undefined
    ? ""
    : decodedToCanonicalString(message.payload, payload) ?? fallbackText(encodedPayload)
  return new Uint8Array(hash("sha256", `${toCanonicalString(message.tag)} ${text}`, "buffer"))
}
