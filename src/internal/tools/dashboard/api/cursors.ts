/**
 * Encrypts the cursors of lists. A cursor is a position among all rows, so it can contain the name of a row that the
 * viewer may not read. It is padded, because its length would reveal the length of that name.
 *
 * The nonce is derived from the cursor, so that a list which has not changed keeps its links while the page polls it.
 */
import { createCipheriv, createDecipheriv, createHmac, randomBytes } from "node:crypto"
import { tryOr } from "../../../base/diagnostics/formatValue.ts"

const CIPHER = "aes-256-gcm"
const NONCE_BYTES = 12
const TAG_BYTES = 16
const PADDED_CHARS = 256

export interface CursorCipher {
  readonly encrypt: (cursor: string) => string
  /** Returns `undefined` unless the text was encrypted with the same secret. */
  readonly decrypt: (text: string) => string | undefined
}

export const makeCursorCipher = (secret: string | Uint8Array = randomBytes(32)): CursorCipher => {
  const derive = (text: string) => createHmac("sha256", secret).update(text).digest()
  const key = derive("effect-dgen/cursor/key")
  return {
    encrypt: (cursor) => {
      const nonce = derive(`effect-dgen/cursor/nonce ${cursor}`).subarray(0, NONCE_BYTES)
      const cipher = createCipheriv(CIPHER, key, nonce)
      const json = JSON.stringify(cursor)
      const padded = json.padEnd(Math.ceil(json.length / PADDED_CHARS) * PADDED_CHARS)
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
