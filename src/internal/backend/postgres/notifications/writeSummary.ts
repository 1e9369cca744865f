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
import { hmac } from "../common/hmac.ts"
import type { ReadWriteSet } from "../common/writeSet.ts"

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

/** Size of an AES block, and so of an initialization vector (IV). */
const IV_BYTES = 16

/** An IV has this many random bytes. The rest counts the blocks that its cipher has encrypted. */
const NONCE_BYTES = 12

/** Creating a cipher costs more than encrypting a summary, so one cipher serves this many. */
const SUMMARIES_PER_CIPHER = 256

/** A cipher, and the IV with which a reader can decrypt its next block. */
interface KeyStream {
  readonly cipher: Cipheriv
  readonly iv: Buffer
  remainingSummaries: number
}

/**
 * Converts summaries to and from base64 text: an initialization vector, then the encrypted number of hashes, the
 * hashes and the length-prefixed range bounds.
 */
export class SummaryCodec {
  readonly #key: KeyObject
  #stream: KeyStream | undefined

  constructor(storeId: string) {
    this.#key = createSecretKey(hmac(storeId, "summary key"))
  }

  encode({ keyHashes, ranges }: WriteSummary): string {
    const bounds = ranges.flat()
    const length = bounds.reduce((sum, bound) => sum + 2 + bound.length, 4 + 4 * keyHashes.length)
    // The next summary must begin at a block, so the padding is encrypted too.
    const plain = Buffer.allocUnsafe(Math.ceil(length / IV_BYTES) * IV_BYTES)
    let offset = plain.writeInt32BE(keyHashes.length)
    for (const hash of keyHashes) offset = plain.writeInt32BE(hash, offset)
    for (const bound of bounds) {
      offset = plain.writeUint16BE(bound.length, offset)
      offset += plain.write(bound, offset, "latin1")
    }
    const { cipher, iv } = this.#takeStream()
    const text = Buffer.concat([iv, cipher.update(plain)], IV_BYTES + length).toString("base64")
    iv.writeUint32BE(iv.readUint32BE(NONCE_BYTES) + plain.length / IV_BYTES, NONCE_BYTES)
    return text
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

  #takeStream(): KeyStream {
    if (this.#stream === undefined || this.#stream.remainingSummaries === 0) {
      const iv = randomBytes(IV_BYTES).fill(0, NONCE_BYTES)
      this.#stream = { cipher: this.#makeCipher(iv), iv, remainingSummaries: SUMMARIES_PER_CIPHER }
    }
    this.#stream.remainingSummaries--
    return this.#stream
  }

  /** In counter mode, encryption and decryption are the same operation. */
  #makeCipher(iv: Buffer): Cipheriv {
    return createCipheriv("aes-256-ctr", this.#key, iv)
  }
}
