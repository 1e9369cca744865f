/**
 * Encrypts the cursors of lists. A cursor is a stored key, so it can contain a redacted value: the concurrency key that a
 * workflow has stored before its payload was redacted. It is padded, because its length would reveal that of the value.
 *
 * The nonce is the HMAC of the plaintext (a synthetic IV), so that a list which has not changed keeps its links while the
 * page polls it. The keys of the cipher and of the HMAC are derived with HKDF.
 */
import { createCipheriv, createDecipheriv, createHmac, hkdfSync, randomBytes } from "node:crypto"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"

const CIPHER = "aes-256-gcm"
const KEY_BYTES = 32
const NONCE_BYTES = 12
const TAG_BYTES = 16
const PADDED_CHARS = 256

export interface CursorCipher {
  readonly encrypt: (cursor: string) => string
  /** Returns `undefined` unless the text was encrypted with the same secret. */
  readonly decrypt: (text: string) => string | undefined
}

export const makeCursorCipher = (secret: string | Uint8Array = randomBytes(32)): CursorCipher => {
  const deriveKey = (purpose: string) => Buffer.from(hkdfSync("sha256", secret, "", purpose, KEY_BYTES))
  const key = deriveKey("effect-dgen/cursor/key")
  const nonceKey = deriveKey("effect-dgen/cursor/nonce")
  return {
    encrypt: (cursor) => {
      const json = JSON.stringify(cursor)
      const padded = json.padEnd(Math.ceil(json.length / PADDED_CHARS) * PADDED_CHARS)
      const nonce = createHmac("sha256", nonceKey).update(padded).digest().subarray(0, NONCE_BYTES)
      const cipher = createCipheriv(CIPHER, key, nonce)
      return Buffer.concat([nonce, cipher.update(padded), cipher.final(), cipher.getAuthTag()]).toString("base64url")
    },
    decrypt: (text) =>
      tryOr((): string | undefined => {
        const bytes = Buffer.from(text, "base64url")
        const decipher = createDecipheriv(CIPHER, key, bytes.subarray(0, NONCE_BYTES), { authTagLength: TAG_BYTES })
        decipher.setAuthTag(bytes.subarray(-TAG_BYTES))
        return JSON.parse(
          Buffer.concat([decipher.update(bytes.subarray(NONCE_BYTES, -TAG_BYTES)), decipher.final()]).toString()
        )
      }, undefined)
  }
}
