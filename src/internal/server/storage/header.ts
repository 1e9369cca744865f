/**
 * The head of a server: the version of its state, and its lock. One small key, so that a batch learns all of it with one
 * read (rule R17).
 *
 * `<version: 22 bytes>`, followed by `[stateVersion, isKeyed, lock]` as MessagePack.
 *
 * Versions and lock tokens are transaction attempt ids, not counters. A server that is deleted and created again therefore
 * never repeats one, and no cached state or lock holder of an earlier incarnation is taken for current.
 */
import * as Result from "effect/Result"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { isCount, isTime } from "../../tenant/limits.ts"
import type { MessageKind } from "../definition/model.ts"

const VERSION_BYTES = 22

/** The operation that acquired a lock. What a token names must fit a key. */
const TOKEN_BYTES = 20

/** A lock that is held. */
export interface ServerLock {
  /** Unique to the acquisition: the operation that wrote it. */
  readonly token: Uint8Array
  /** When it was acquired, or last renewed. */
  readonly millis: number
  readonly tag: string
  readonly kind: MessageKind
  /** How often handling its message failed before; `undefined` for one that came past the queue. */
  readonly attempts: number | undefined
}

/** A server's head. */
export interface ServerHeader {
  /** Unique to the try that wrote the state, as text. */
  readonly version: string
  readonly lock: ServerLock | undefined
  /** Whether it has met messages with keys: of a server that is started, it says that there is something to sweep. */
  readonly hasIdempotencyRecords: boolean
  /** Which version of its schema the state has. */
  readonly stateVersion: number
}

/** What a definition says of heads. */
interface VersionedDefinition {
  readonly previousVersions: ReadonlyArray<unknown>
}

/** The number of the newest version that a definition knows. */
export const latestStateVersion = ({ previousVersions }: VersionedDefinition): number => previousVersions.length + 1

/** How many messages are stored outside the queue: that of the lock, unless it bypassed the queue. */
export const countLockedMessages = ({ lock }: ServerHeader): number => lock?.attempts === undefined ? 0 : 1

/** The head of a server that nobody has written yet. */
export const initialHeader = (definition: VersionedDefinition): ServerHeader => ({
  version: "",
  lock: undefined,
  stateVersion: latestStateVersion(definition),
  hasIdempotencyRecords: false
})

/** The bytes of a head. */
export const encode = ({ hasIdempotencyRecords, lock, stateVersion, version }: ServerHeader): Uint8Array =>
  Bytes.concat(
    Bytes.fromText(version),
    packValue([
      stateVersion,
      hasIdempotencyRecords,
      lock === undefined ? null : [lock.token, lock.millis, lock.tag, lock.kind, lock.attempts ?? null]
    ])
  )

/** The head of bytes, or what is wrong with them. */
export const decode = (bytes: Uint8Array): Result.Result<ServerHeader, string> => {
  if (bytes.length <= VERSION_BYTES) return Result.fail("the server's head is cut off")
  return Result.flatMap(unpackValue(Bytes.part(bytes, VERSION_BYTES)), (data): Result.Result<ServerHeader, string> => {
    if (!Array.isArray(data) || typeof data[1] !== "boolean") return Result.fail("the server's head cannot be read")
    const [stateVersion, hasIdempotencyRecords, storedLock] = data as [unknown, boolean, unknown]
    if (!isCount(stateVersion) || stateVersion < 1) return Result.fail("the version of the state cannot be read")
    const lock = decodeLock(storedLock)
    if (lock === undefined && storedLock !== null) return Result.fail("the lock in the server's head cannot be read")
    return Result.succeed({ version: Bytes.textUpTo(bytes, VERSION_BYTES), lock, stateVersion, hasIdempotencyRecords })
  })
}

const isToken = (value: unknown): value is Uint8Array => value instanceof Uint8Array && value.length === TOKEN_BYTES

const decodeLock = (data: unknown): ServerLock | undefined => {
  if (!Array.isArray(data)) return undefined
  const [token, millis, tag, kind, attempts] = data as Array<unknown>
  if (!isToken(token) || !isTime(millis) || typeof tag !== "string") return undefined
  if (kind !== "call" && kind !== "cast" && kind !== "info") return undefined
  if (attempts !== null && !isCount(attempts)) return undefined
  return { token, millis, tag, kind, attempts: attempts ?? undefined }
}
