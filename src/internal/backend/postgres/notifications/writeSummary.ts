/**
 * A write summary tells watches which keys a commit may have written: a hash of each key, and the cleared ranges.
 * It omits versionstamped keys, which no transaction can know in advance and therefore none can watch.
 *
 * The summary is stored in the conflict log and sent in the commit's notification. Every user of the database can
 * receive notifications, so it is encrypted with a key derived from the store id, which only users of the store know.
 * The cipher is AES-256-CTR, and the signature of the notification covers its output (`listener.ts`).
 */
import { type Cipheriv, createCipheriv, createSecretKey, type KeyObject, randomBytes } from "node:crypto"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { hashString } from "../../../base/encoding/hashString.ts"
import type { ReadWriteSet } from "../commits/writeSet.ts"
import { hmac } from "./hmac.ts"

export interface WriteSummary {
  readonly keyHashes: ReadonlyArray<number>
  /** The bounds are latin1 strings. */
  readonly ranges: ReadonlyArray<readonly [begin: string, end: string]>
}

/** Returns the hash of a key as a signed integer, which V8 stores without allocating. */
export const hashKey = (key: string): number => hashString(key) | 0

export const summarize = (rwSets: ReadonlyArray<ReadWriteSet>): WriteSummary => {
  const keyHashes = new Set<number>()
  const ranges: Array<readonly [string, string]> = []
  for (const { clears, points } of rwSets) {
    for (const key of points.keys()) keyHashes.add(hashKey(key))
    for (const { begin, end } of clears) ranges.push([Bytes.toLatin1(begin), Bytes.toLatin1(end)])
  }
  return { keyHashes: [...keyHashes], ranges }
}

/** Size of an AES block, and so of an initialization vector. */
const IV_BYTES = 16

/** Each request for random bytes costs as much as encrypting a summary, so one request serves many. */
const IVS_PER_REQUEST = 256

/**
 * Converts summaries to and from base64 text: a random initialization vector, then the encrypted number of hashes, the
 * hashes and the length-prefixed range bounds.
 */
export class SummaryCodec {
  readonly #key: KeyObject
  #unusedRandom: Buffer = Buffer.alloc(0)

  constructor(storeId: string) {
    this.#key = createSecretKey(hmac(storeId, "summary key"))
  }

  encode({ keyHashes, ranges }: WriteSummary): string {
    const bounds = ranges.flat()
    const length = bounds.reduce((sum, bound) => sum + 2 + bound.length, 4 + 4 * keyHashes.length)
    const plain = Buffer.allocUnsafe(length)
    let offset = plain.writeInt32BE(keyHashes.length)
    for (const hash of keyHashes) offset = plain.writeInt32BE(hash, offset)
    for (const bound of bounds) {
      offset = plain.writeUint16BE(bound.length, offset)
      offset += plain.write(bound, offset, "latin1")
    }
    const iv = this.#takeIv()
    return Buffer.concat([iv, this.#makeCipher(iv).update(plain)]).toString("base64")
  }

  /**
   * Returns `undefined` if the text is not a summary. The summary of an application's own SQL transaction has one part
   * for each call of `transactWith`, separated by commas.
   */
  decode(text: string): WriteSummary | undefined {
    try {
      const keyHashes: Array<number> = []
      const ranges: Array<readonly [string, string]> = []
      for (const part of text.split(",")) {
        const bytes = Buffer.from(part, "base64")
        const plain = this.#makeCipher(bytes.subarray(0, IV_BYTES)).update(bytes.subarray(IV_BYTES))
        const hashCount = plain.readUint32BE(0)
        let offset = 4
        for (let i = 0; i < hashCount; i++) {
          keyHashes.push(plain.readInt32BE(offset))
          offset += 4
        }
        const readBound = () => {
          const start = offset + 2
          offset = start + plain.readUint16BE(offset)
          return plain.toString("latin1", start, offset)
        }
        while (offset < plain.length) ranges.push([readBound(), readBound()])
      }
      return { keyHashes, ranges }
    } catch {
      return undefined
    }
  }

  #takeIv(): Buffer {
    const random = this.#unusedRandom.length > 0 ? this.#unusedRandom : randomBytes(IVS_PER_REQUEST * IV_BYTES)
    this.#unusedRandom = random.subarray(IV_BYTES)
    return random.subarray(0, IV_BYTES)
  }

  /** In counter mode, encryption and decryption are the same operation. */
  #makeCipher(iv: Buffer): Cipheriv {
    return createCipheriv("aes-256-ctr", this.#key, iv)
  }
}
