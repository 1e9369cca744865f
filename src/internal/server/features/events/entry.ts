/**
 * The stored forms of an event, and its cursor. An event has two rows: the event row in its server's log, and the order
 * row in the index from which projections read the events of all servers. Its position is its versionstamp.
 *
 * ```
 * header       <nonce: 8> <time: float64> <schema version: 4> <size: 4>
 * event row    <header> <contents, unless they are in a body>
 * order row    <header> <packed tuid>
 * cursor       <position: 12> <nonce: 8> <checksum: 4>, as base64url
 * ```
 *
 * 1. The contents of a large event are in a separate body. Event rows are therefore small, and a reader knows the size
 *    of a page before it reads the bodies.
 * 2. The nonce differs for each transaction attempt. A restored store assigns positions again, but not nonces, so a
 *    cursor from before the restore is not mistaken for that of another event.
 * 3. The checksum covers the server's address. It does not cover the tenant, because cursors must stay valid in a copy
 *    of the tenant.
 */
import * as DateTime from "effect/DateTime"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../../Backend.ts"
import { atField } from "../../../base/diagnostics/location.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { type CodecProblem, getCodec, tryPackValue, unpackValue } from "../../../base/encoding/codec.ts"
import { readUint32, viewAt, writeFloat64, writeUint32 } from "../../../base/encoding/fixedWidth.ts"
import { hashString } from "../../../base/encoding/hashString.ts"
import { hash } from "../../../queue/readyIndex.ts"
import * as Key from "../../../store/table/key.ts"
import { isTime } from "../../../store/table/limits.ts"
import type { EventEntry } from "../../definition/declarations/events.ts"
import { migrate } from "../../definition/declarations/versions.ts"
import { UndecodableEvent } from "../../definition/errors/eventErrors.ts"
import type { EventLogDefinition } from "../../definition/model/model.ts"
import { formatTuid } from "../../storage/layout/layout.ts"
import {
  type DefinitionEventKeys,
  EventLogKeys,
  ID_BYTES,
  type Position,
  POSITION_BYTES,
  positionOf
} from "./layout.ts"

/** Maximum size of the contents that an event row holds itself, in bytes. */
export const MAX_INLINE_BYTES = 4_000

const NONCE_BYTES = 8
const VERSION_OFFSET = NONCE_BYTES + 8
const SIZE_OFFSET = VERSION_OFFSET + 4
const HEADER_BYTES = SIZE_OFFSET + 4

/** An event's position followed by its nonce. It identifies the event across restores. */
export type EventId = Uint8Array

/** The position before the first event of a log. It is valid as a cursor until retention deletes an event. */
export const LOG_START: EventId = new Uint8Array(ID_BYTES)

/** Returns the id of the event whose event row or order row is `value`. */
export const eventId = (position: Position, value: Uint8Array): EventId => {
  const id = new Uint8Array(ID_BYTES)
  id.set(position)
  id.set(value.subarray(0, NONCE_BYTES), POSITION_BYTES)
  return id
}

export const positionOfId = (id: EventId): Position => id.subarray(0, POSITION_BYTES)

/** An event that is ready to be appended. */
export interface EncodedEvent {
  readonly version: number
  readonly contents: Uint8Array
}

/** An event that was read from a log. */
export interface StoredEvent {
  readonly log: EventLogKeys
  readonly id: EventId
  readonly timeMillis: number
  /** The version of the event's schema, from 1. */
  readonly version: number
  /** The size of the contents in bytes, which is known before a body is read. */
  readonly size: number
  /** `undefined` if the event is damaged, or if its body has not been read. */
  readonly contents: Uint8Array | undefined
}

// --- rows ---

/** Returns the event row and the order row of an event that a transaction attempt appends. */
export const encodeRows = (
  { attemptId, timeMillis }: { readonly attemptId: Uint8Array; readonly timeMillis: number },
  log: EventLogKeys,
  { contents, version }: EncodedEvent
): { readonly event: Uint8Array; readonly order: Uint8Array } => {
  const isInline = contents.length <= MAX_INLINE_BYTES
  const event = Bytes.allocUnsafe(HEADER_BYTES + (isInline ? contents.length : 0))
  writeUint32(event, 0, hash(attemptId))
  writeUint32(event, 4, hash(attemptId, 1))
  writeFloat64(event, NONCE_BYTES, timeMillis)
  writeUint32(event, VERSION_OFFSET, version)
  writeUint32(event, SIZE_OFFSET, contents.length)
  if (isInline) event.set(contents, HEADER_BYTES)
  // The order row has the same header, and then the packed tuid, with which the prefix of the log ends.
  const tuidOffset = log.shared.logs.length - HEADER_BYTES
  const order = Bytes.allocUnsafe(log.prefix.length - tuidOffset)
  for (let i = 0; i < order.length; i++) order[i] = i < HEADER_BYTES ? event[i]! : log.prefix[tuidOffset + i]!
  return { event, order }
}

/** Returns the time of an event row or an order row, or `undefined` if the row is damaged. */
export const decodeTime = (value: Uint8Array): number | undefined => {
  const millis = value.length < HEADER_BYTES ? undefined : viewAt(value, NONCE_BYTES).getFloat64(0)
  return isTime(millis) ? millis : undefined
}

export const decodeEventRow = (log: EventLogKeys, position: Position, value: Uint8Array): StoredEvent => {
  const id = eventId(position, value)
  const timeMillis = decodeTime(value)
  if (timeMillis === undefined) {
    return { log, id, timeMillis: 0, version: 1, size: 0, contents: undefined }
  }
  const size = readUint32(value, SIZE_OFFSET)
  const contents = value.length === HEADER_BYTES + size ? value.subarray(HEADER_BYTES) : undefined
  return { log, id, timeMillis, version: readUint32(value, VERSION_OFFSET), size, contents }
}

/** Returns the size of the contents that an event's row states, or 0 if the row is damaged. */
export const decodeEventSize = (value: Uint8Array): number =>
  decodeTime(value) === undefined ? 0 : readUint32(value, SIZE_OFFSET)

/**
 * Returns a decoder of order rows to events without contents. Rows of one server share their `EventLogKeys`. A damaged
 * row gets the empty tuid, which no server has. It thus has a cursor, and can be skipped like any undecodable event.
 */
export const makeOrderRowDecoder = (shared: DefinitionEventKeys) => {
  const logs = new Map<string, EventLogKeys>()
  return ({ key, value }: KeyValue): StoredEvent => {
    const timeMillis = decodeTime(value)
    const name = timeMillis === undefined ? "" : Bytes.toLatin1(value.subarray(HEADER_BYTES))
    if (!logs.has(name)) {
      const tuid = name === "" ? undefined : Key.unpackAll([Key.tuid], value, HEADER_BYTES)?.[0]
      logs.set(name, new EventLogKeys(shared, tuid ?? []))
    }
    const id = eventId(positionOf(key), value)
    const size = name === "" ? 0 : readUint32(value, SIZE_OFFSET)
    return { log: logs.get(name)!, id, timeMillis: timeMillis ?? 0, version: 1, size, contents: undefined }
  }
}

export const isDamagedOrderRow = ({ log }: StoredEvent): boolean => log.tuid.length === 0

// --- cursors ---

const withChecksum = (log: EventLogKeys, id: EventId): string => {
  const bytes = Buffer.alloc(ID_BYTES + 4)
  bytes.set(id.subarray(0, ID_BYTES))
  const address = hashString(log.shared.name, hash(log.packedTuid))
  writeUint32(bytes, ID_BYTES, hash(bytes.subarray(0, ID_BYTES), address))
  return bytes.toString("base64url")
}

export const encodeCursor = ({ id, log }: Pick<StoredEvent, "id" | "log">): string => withChecksum(log, id)

/** Returns the id in a cursor, or `undefined` if the cursor is garbled or belongs to another log. */
export const decodeCursor = (log: EventLogKeys, cursor: string): EventId | undefined => {
  const id = new Uint8Array(Buffer.from(cursor.slice(0, 2 * ID_BYTES), "base64url").subarray(0, ID_BYTES))
  return withChecksum(log, id) === cursor ? id : undefined
}

// --- contents ---

/** Encodes an event with the latest version of its schema. */
export const encodeEvent = (events: EventLogDefinition, event: unknown): Result.Result<EncodedEvent, CodecProblem> =>
  Result.map(
    Result.flatMap(getCodec(events.schema).encode(event), tryPackValue),
    (contents) => ({ version: events.previousVersions.length + 1, contents })
  )

/** Returns the JSON form of an event, or a description of its damage. */
const unpackEvent = ({ contents }: StoredEvent): Result.Result<unknown, string> =>
  contents === undefined ? Result.fail("its stored rows are damaged or missing") : unpackValue(contents)

/**
 * Decodes the events before the first undecodable one, and fails only if there are none. A reader that continues from the
 * error's cursor therefore skips only the undecodable event.
 */
export const decodePage = <A, E>(
  events: ReadonlyArray<StoredEvent>,
  decode: (stored: StoredEvent) => Result.Result<A, E>
): Result.Result<ReadonlyArray<A>, E> => {
  const entries: Array<A> = []
  for (const stored of events) {
    const entry = decode(stored)
    if (Result.isFailure(entry)) return entries.length === 0 ? Result.fail(entry.failure) : Result.succeed(entries)
    entries.push(entry.success)
  }
  return Result.succeed(entries)
}

/** Decodes an event, and migrates it to the latest version of its schema. */
export const decodeEvent = (
  events: EventLogDefinition,
  stored: StoredEvent
): Result.Result<EventEntry<unknown>, UndecodableEvent> => {
  const { log, timeMillis, version } = stored
  const cursor = encodeCursor(stored)
  const undecodable = (reason: UndecodableEvent["reason"], problem: string) =>
    new UndecodableEvent({ server: log.shared.name, tuid: formatTuid(log.tuid), cursor, reason, problem })
  const latest = events.previousVersions.length + 1
  if (version > latest) {
    const problem = `it has the newer version ${version}, and this process knows only versions up to ${latest}`
    return Result.fail(undecodable("NewerVersion", problem))
  }
  const { decode } = getCodec(events.previousVersions[version - 1]?.schema ?? events.schema)
  const unpacked = version === 0 ? Result.fail("its version is damaged") : unpackEvent(stored)
  return unpacked.pipe(
    Result.flatMap((data) =>
      Result.mapError(
        decode(data),
        ({ field, problem }) => field === "" ? problem : `${atField(field).trimStart()}: ${problem}`
      )
    ),
    Result.flatMap((event) => migrate(events, event, version)),
    Result.mapBoth({
      onFailure: (problem) => undecodable("Invalid", problem),
      onSuccess: (event) => ({ cursor, time: DateTime.makeUnsafe(timeMillis), event })
    })
  )
}
