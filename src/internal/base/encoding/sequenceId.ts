/**
 * The ids that a process numbers in sequence, such as those of transactions. An id is the random 16-byte process id,
 * followed by the low 32 bits of the number. A busy process exceeds 32 bits within days, so the higher bits are XORed into
 * the last 4 bytes of the process id. Every safe integer thus has its own id, and the first 12 bytes tell processes apart.
 */
import { readUint32, writeUint32 } from "./fixedWidth.ts"

const HIGH_OFFSET = 12
const LOW_OFFSET = 16

/** Writes an id to the first 20 bytes of `target`. */
export const writeSequenceId = (target: Uint8Array, processId: Uint8Array, number: number): void => {
  target.set(processId)
  writeUint32(target, HIGH_OFFSET, readUint32(processId, HIGH_OFFSET) ^ Math.floor(number / 2 ** 32))
  writeUint32(target, LOW_OFFSET, number)
}

/** Returns the number of an id, or `undefined` if the id is from another process. */
export const readSequenceNumber = (id: Uint8Array, processId: Uint8Array): number | undefined => {
  if (processId.subarray(0, HIGH_OFFSET).some((byte, index) => byte !== id[index])) return undefined
  const high = (readUint32(id, HIGH_OFFSET) ^ readUint32(processId, HIGH_OFFSET)) >>> 0
  return high * 2 ** 32 + readUint32(id, LOW_OFFSET)
}
