/**
 * Lanes: the parts of the store that commit beside each other, each with a lock and a log of its own. A directory is one,
 * found by the prefix of its keys (`backend/shared/directory.ts`), and so is all that lies outside of directories.
 *
 * 1. Every key has one lane. A range that a transaction relies on, or clears, lies within one.
 */
import { createHash } from "node:crypto"
import type { KeyRange } from "../../../Backend.ts"
import { BackendError, InvalidArgument } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"

/** A lane, as the text of the prefix of its keys. */
export type Partition = string

/** Longer keys do not fit an index, and lie in a table of their own. */
export const MAX_INDEXED_KEY_BYTES = 2_000

/** The first bytes of packed numbers that are positive, of one byte to eight. */
const MIN_INTEGER_TYPE_CODE = 0x15
const MAX_INTEGER_TYPE_CODE = 0x1c

const isIntegerTypeCode = (byte: number | undefined): byte is number =>
  byte !== undefined && byte >= MIN_INTEGER_TYPE_CODE && byte <= MAX_INTEGER_TYPE_CODE

/** Most keys have the lane of the one before, and maps know that text at a glance. */
let lastPartition: Partition = ""

/** The lane of a key. */
export const partitionOf = (key: Uint8Array): Partition => {
  const prefixLength = isIntegerTypeCode(key[0]) ? Math.min(key.length, 2 + key[0] - MIN_INTEGER_TYPE_CODE) : 0
  let matchesLast = lastPartition.length === prefixLength
  for (let i = 0; matchesLast && i < prefixLength; i++) matchesLast = lastPartition.charCodeAt(i) === key[i]
  return matchesLast ? lastPartition : lastPartition = Bytes.textUpTo(key, prefixLength)
}

/** Whether a range that begins in a lane ends in it. */
export const isWithinPartition = (partition: Partition, { begin, end }: KeyRange): boolean => {
  if (partitionOf(end) === partition) return partition !== "" || !((begin[0] ?? 0) < MIN_INTEGER_TYPE_CODE && (end[0] ?? 0) > MAX_INTEGER_TYPE_CODE)
  return partition !== "" && Tuple.equalsBytes(end, Ranges.endOfRawPrefix(Bytes.fromText(partition)))
}

/** The lane of a range (1). */
export const partitionOfRange = (range: KeyRange): Partition => {
  const partition = partitionOf(range.begin)
  if (range instanceof Bytes.Single || isWithinPartition(partition, range)) return partition
  throw new BackendError({
    reason: new InvalidArgument({
      message: "a range of keys spans several directories: read or clear one after the other"
    })
  })
}

/** Sixty-four bits that stand for a lane of a store: the number of its lock, and its name in notifications. */
export const partitionLockId = (storeId: string, partition: Partition): bigint =>
  createHash("sha256").update(`effect-dgen\0${storeId}\0`).update(partition, "latin1").digest().readBigInt64BE(0)
