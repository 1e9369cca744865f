/**
 * Maps keys to _partitions_, the parts of a store that commit independently, so that one tenant's commits do not wait
 * for another's. Each has its own advisory lock and conflict log. Every _directory_, which is the key prefix of a
 * tenant (`backend/shared/directory.ts`), is a partition. All keys outside directories form one more, named `""`.
 *
 * 1. Every key belongs to exactly one partition. A read conflict range or a cleared range must not span partitions.
 */
import type { KeyRange } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { SingleKeyRange } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { invalidArgumentError } from "./errors.ts"
import { hmac } from "./hmac.ts"

/** The key prefix of a partition, as a latin1 string. */
export type Partition = string

/**
 * Maximum key length in bytes for the table `data`. Longer keys do not fit in an index entry and are stored in
 * `long_keys`.
 */
export const MAX_INDEXED_KEY_BYTES = 2_000

/** The range of tuple type codes for positive integers of one to eight bytes. */
const MIN_INTEGER_TYPE_CODE = 0x15
const MAX_INTEGER_TYPE_CODE = 0x1c

const isIntegerTypeCode = (byte: number | undefined): byte is number =>
  byte !== undefined && byte >= MIN_INTEGER_TYPE_CODE && byte <= MAX_INTEGER_TYPE_CODE

/**
 * The previous result of `partitionOf`. Consecutive keys usually share a partition, and reusing the string makes map
 * lookups faster.
 */
let lastPartition: Partition = ""

/** Returns the length of the packed integer at the start of a key, with its type code, or 0 if there is none. */
const prefixLengthOf = (key: Uint8Array): number => {
  const typeCode = key[0]
  if (!isIntegerTypeCode(typeCode)) return 0
  const integerBytes = typeCode - MIN_INTEGER_TYPE_CODE + 1
  return Math.min(key.length, 1 + integerBytes)
}

/** Returns the partition that contains a key. */
export const partitionOf = (key: Uint8Array): Partition => {
  const prefixLength = prefixLengthOf(key)
  let matchesLast = lastPartition.length === prefixLength
  for (let i = 0; matchesLast && i < prefixLength; i++) matchesLast = lastPartition.charCodeAt(i) === key[i]
  if (!matchesLast) lastPartition = Bytes.prefixToLatin1(key, prefixLength)
  return lastPartition
}

/** Returns whether a range that begins in the partition also ends in it. */
export const isWithinPartition = (partition: Partition, { begin, end }: KeyRange): boolean => {
  if (partitionOf(end) === partition) {
    if (partition !== "") return true
    // The keys outside directories lie on both sides of the directories.
    const spansDirectories = (begin[0] ?? 0) < MIN_INTEGER_TYPE_CODE && (end[0] ?? 0) > MAX_INTEGER_TYPE_CODE
    return !spansDirectories
  }
  // oxlint-disable-next-line no-restricted-properties -- A tenant's prefix is raw bytes, not a packed name.
  return partition !== "" && Tuple.equalsBytes(end, Ranges.endOfRawPrefix(Bytes.fromLatin1(partition)))
}

/** Returns the partition that contains a range. Throws if the range spans partitions. */
export const partitionOfRange = (range: KeyRange): Partition => {
  const partition = partitionOf(range.begin)
  if (range instanceof SingleKeyRange || isWithinPartition(partition, range)) return partition
  throw invalidArgumentError("the key range spans several directories. Read or clear each directory separately")
}

/**
 * Returns a 64-bit keyed hash of a partition. It is the partition's advisory lock key and identifies the
 * partition in notifications.
 */
export const partitionLockId = (storeId: string, partition: Partition): bigint =>
  hmac(storeId, "partition lock", Bytes.fromLatin1(partition)).readBigInt64BE(0)
