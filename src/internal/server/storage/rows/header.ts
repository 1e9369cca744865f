/**
 * The header of a server: the version of its state, its lock, and the state itself if that is small (`packedState`).
 * They are in one small row, so a batch needs only one read for them.
 *
 * Format: `<version: 22 bytes>`, followed by `[stateVersion, lock, stateSize, incarnation, indexes?,
 * historyLength?, packedState?]` as MessagePack. An absent field is `null` if another follows it. A later release may
 * append fields, which this one ignores and does not write again.
 *
 * Versions and lock tokens are derived from transaction ids, not from counters. A server that is deleted and created
 * again therefore never repeats one, so a cached state or a lock owner from an earlier incarnation cannot be mistaken
 * for current.
 */
import * as Result from "effect/Result"
import { equalsBytes } from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { unpackZeroCopy } from "../../../base/encoding/codec.ts"
import { MsgpackWriter } from "../../../base/encoding/msgpack.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { isCount, isTime } from "../../../store/table/limits.ts"
import type { MessageKind } from "../../definition/model/model.ts"
import type { PackedState } from "../../state/packedState.ts"

const VERSION_BYTES = 22

/** The later fields are omitted from the end while they are absent. */
const REQUIRED_FIELDS = 4
const KNOWN_FIELDS = 7

/**
 * Length of a lock token, which is the id of the transaction that acquired the lock. Tokens are used in keys, so
 * decoding checks the length.
 */
const TOKEN_BYTES = 20

/** The lock of a server, as stored in its header. */
export interface ServerLock {
  /** The id of the transaction that acquired the lock. It is unique to this acquisition. */
  readonly token: Uint8Array
  /** The time at which the lock was acquired, in epoch milliseconds. */
  readonly millis: number
  readonly tag: string
  readonly kind: MessageKind
  /**
   * Number of earlier failed delivery attempts of the lock's message, or `undefined` for an out-of-band message, which
   * bypassed the queue.
   */
  readonly attempts: number | undefined
  /** The `lockTimeout` of the lock's owner, if it is finite. It is for tools, and each consumer applies its own. */
  readonly timeoutMillis?: number | undefined
}

export interface ServerHeader {
  /**
   * The id of the transaction attempt that wrote the state, as a latin1 string. It is empty if the server is not
   * stored.
   */
  readonly version: string
  readonly lock: ServerLock | undefined
  /** The schema version of the stored state. */
  readonly stateVersion: number
  /** The size of the stored state in bytes (`state/stateSize.ts`). It is absent until the state is written. */
  readonly stateSize?: number | undefined
  /** A hash of the id of the transaction attempt that created the server. It is absent until the header is written. */
  readonly incarnation?: number | undefined
  /**
   * The ids of the secondary indexes whose entries are current for this state. It is absent if no index has ever stored
   * a row about the server (`features/indexes/storage.ts`).
   */
  readonly indexes?: ReadonlyArray<string> | undefined
  /** The number of entries that the history keeps. It is absent if the server has no history (`features/history/storage.ts`). */
  readonly historyLength?: number | undefined
  /** The state, unless it is split into rows of its own (`state/stateWrite.ts`). */
  readonly packedState?: PackedState | undefined
  /** Set by `decode` if a later release has appended fields, so that `encode` does not reproduce the stored bytes. */
  readonly hasUnknownFields?: true
}

interface VersionedDefinition {
  readonly previousVersions: ReadonlyArray<unknown>
}

/** Returns the number of the definition's latest state schema version. */
export const latestStateVersion = ({ previousVersions }: VersionedDefinition): number => previousVersions.length + 1

/**
 * Returns the number of messages stored under the lock: 1 if a queued message holds the lock, otherwise 0. A lock
 * without `attempts` belongs to an out-of-band message, which never was in the queue.
 */
export const countLockedMessages = (header: ServerHeader | undefined): number =>
  header?.lock?.attempts === undefined ? 0 : 1

/** Returns the header of a server that has not been stored yet. */
export const initialHeader = (definition: VersionedDefinition): ServerHeader => ({
  version: "",
  lock: undefined,
  stateVersion: latestStateVersion(definition),
  stateSize: undefined,
  incarnation: undefined,
  indexes: undefined,
  historyLength: undefined,
  packedState: undefined
})

export const encode = (header: ServerHeader): Uint8Array => {
  const { lock, packedState } = header
  const fields = [
    header.stateVersion,
    lock === undefined
      ? null
      : [lock.token, lock.millis, lock.tag, lock.kind, lock.attempts ?? null, lock.timeoutMillis ?? null],
    header.stateSize ?? null,
    header.incarnation ?? null,
    header.indexes ?? null,
    header.historyLength ?? null,
    packedState === undefined ? null : Bytes.fromCompact(packedState)
  ]
  while (fields.length > REQUIRED_FIELDS && fields.at(-1) === null) fields.pop()
  const writer = MsgpackWriter.acquire()
  writer.raw(header.version)
  writer.array(fields)
  return writer.finish()
}

/** Decodes a header, or fails with a description of the problem. */
export const decode = (bytes: Uint8Array): Result.Result<ServerHeader, string> => {
  if (bytes.length <= VERSION_BYTES) return Result.fail("the server's header is truncated")
  const unpacked = unpackZeroCopy(Bytes.readonlySlice(bytes, VERSION_BYTES))
  if (Result.isFailure(unpacked)) return Result.fail(unpacked.failure)
  if (!Array.isArray(unpacked.success)) return Result.fail("the server's header cannot be decoded")
  const data: ReadonlyArray<unknown> = unpacked.success
  const [stateVersion, storedLock, stateSize, incarnation, indexes = null, historyLength, pack] = data
  if (!isCount(stateVersion) || stateVersion < 1) {
    return Result.fail("the state version in the server's header is invalid")
  }
  const lock = decodeLock(storedLock)
  if (lock === undefined && storedLock !== null) return Result.fail("the lock in the server's header cannot be decoded")
  if (indexes !== null && !isIndexIds(indexes)) {
    return Result.fail("the indexes in the server's header cannot be decoded")
  }
  const packedState = pack ?? undefined
  if (packedState !== undefined && !isBytes(packedState)) {
    return Result.fail("the state in the server's header cannot be decoded")
  }
  return Result.succeed({
    version: Bytes.prefixToLatin1(bytes, VERSION_BYTES),
    lock,
    stateVersion,
    stateSize: isCount(stateSize) ? stateSize : undefined,
    incarnation: isCount(incarnation) ? incarnation : undefined,
    indexes: indexes ?? undefined,
    historyLength: isCount(historyLength) ? historyLength : undefined,
    packedState,
    ...data.length > KNOWN_FIELDS && { hasUnknownFields: true }
  })
}

/** Decodes a header. Returns `undefined` if it is missing or damaged. */
export const tryDecode = (bytes: Uint8Array | undefined): ServerHeader | undefined =>
  bytes && Result.getOrUndefined(decode(bytes))

/** Returns whether the header still contains a lock. */
export const holdsLock = (header: ServerHeader | undefined, { token }: ServerLock): header is ServerHeader =>
  header?.lock !== undefined && equalsBytes(header.lock.token, token)

const isIndexIds = (value: unknown): value is ReadonlyArray<string> =>
  Array.isArray(value) && value.every((id) => typeof id === "string" && id.isWellFormed())

const isToken = (value: unknown): value is Uint8Array => isBytes(value) && value.length === TOKEN_BYTES

const decodeLock = (data: unknown): ServerLock | undefined => {
  if (!Array.isArray(data)) return undefined
  const [token, millis, tag, kind, attempts, timeoutMillis] = data as Array<unknown>
  if (!isToken(token) || !isTime(millis) || typeof tag !== "string") return undefined
  if (kind !== "call" && kind !== "cast" && kind !== "info") return undefined
  if (attempts !== null && !isCount(attempts)) return undefined
  return {
    token: Bytes.detach(token),
    millis,
    tag,
    kind,
    attempts: attempts ?? undefined,
    ...typeof timeoutMillis === "number" && { timeoutMillis }
  }
}
