/**
 * The keys of a definition's event logs. Each server has a log of the events that it has emitted. One index lists the
 * events of all these logs, for projections. The keys are outside the servers' own prefixes, because `terminate` clears
 * those, and events must outlive it.
 *
 * An event's _position_ is a versionstamp: ten bytes that the store assigns at the commit, and two (the user version)
 * that number the events of one transaction. The positions of all logs of a tenant are therefore in commit order.
 *
 * `kill` deletes a server together with its events, which can be too many for one transaction. It therefore stores a
 * _floor_: the position up to which the server's events count as deleted, until they are removed in the background.
 */
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { writeUint16 } from "../../../base/encoding/fixedWidth.ts"
import { cachePerDefinition } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"

/** The 12 bytes of a versionstamp. Compare positions with `Buffer.compare`. */
export type Position = Uint8Array

export const POSITION_BYTES = 12

/** The tuple type code of a versionstamp. */
const VERSIONSTAMP_CODE = Uint8Array.of(0x33)

/** Returns the key `<prefix> <position>`. */
export const positionKey = (prefix: Uint8Array, position: Position): Uint8Array =>
  Bytes.concatAll([prefix, VERSIONSTAMP_CODE, position])

/** Returns the offset of the position in a key under `prefix`. */
export const stampOffset = (prefix: Uint8Array): number => prefix.length + VERSIONSTAMP_CODE.length

/** Returns the key of an event that is being appended. The commit fills in all of its position but the user version. */
export const pendingPositionKey = (prefix: Uint8Array, userVersion: number): Uint8Array => {
  const key = Bytes.allocUnsafe(stampOffset(prefix) + POSITION_BYTES).fill(0xff)
  key.set(prefix)
  key.set(VERSIONSTAMP_CODE, prefix.length)
  writeUint16(key, key.length - 2, userVersion)
  return key
}

/** Returns the position with which a key or a packed tuple ends. */
export const positionOf = (key: Uint8Array): Position => key.subarray(-POSITION_BYTES)

/** Returns whether a kill has deleted the event at `position`. `floor` is the value of the log's `floor` key. */
export const isBelowFloor = (position: Position, floor: Uint8Array | undefined): boolean =>
  floor !== undefined && Buffer.compare(position, positionOf(floor)) <= 0

export const EventSpace = Table.space(Table.Library, "e", [Key.string("name")], "The events of a definition")

export const LogSpace = Table.space(EventSpace, "log", [Key.tuid], "The event log of a server")

/** Returns the key prefix of the event logs of all definitions. */
export const eventsPrefix = (tenantPrefix: Uint8Array): Uint8Array => EventSpace.prefix(tenantPrefix, [])

/** A codec for bytes that the readers of events decode themselves, and that are damaged unless they have this length. */
const bytesOfLength = (length: number) =>
  Value.custom<Uint8Array>((bytes) => bytes, (bytes) => bytes.length === length ? bytes : undefined)

/**
 * The length of a position and a nonce. The nonce identifies an event even if a restored store assigns its position
 * again.
 */
export const ID_BYTES = POSITION_BYTES + 8

export const Events = Table.make(LogSpace, "event", {
  key: [Key.versionstamp],
  value: Value.bytes,
  about: "An event."
})

export const EventBodies = Table.make(LogSpace, "body", {
  key: [Key.versionstamp],
  value: Value.chunked(Value.bytes),
  about: "The contents of a large event."
})

export const LogHeads = Table.make(LogSpace, "head", {
  key: [],
  value: Value.bytes,
  about: "The watch key of the log. It exists as long as the log has any row.",
  isHot: true
})

/** To trim a log is to delete its oldest events. */
export const LastTrimmed = Table.make(LogSpace, "trimmed", {
  key: [],
  value: bytesOfLength(ID_BYTES),
  about: "The position and the nonce of the last trimmed event."
})

export const Terminated = Table.make(LogSpace, "terminated", {
  key: [],
  value: Value.bytes,
  about: "Exists if the server has terminated since it emitted. It holds the id of that transaction attempt."
})

export const EventOrder = Table.make(EventSpace, "order", {
  key: [Key.versionstamp],
  value: Value.bytes,
  about: "The order index: the events of all servers, in commit order."
})

export const Floors = Table.make(EventSpace, "killed", {
  key: [Key.tuid],
  value: bytesOfLength(1 + POSITION_BYTES),
  about: "The floor of a killed server, until its events have been deleted."
})

export const EventWatchKeys = Table.make(EventSpace, "watch", {
  key: [Key.oneOf("subject", ["append", "kill", "progress", "trim"])],
  value: Value.bytes,
  about:
    "Watch keys for projections, retention and the deletion of killed events. `\"trim\"` holds the last trimmed position.",
  isHot: true
})

/** The keys that all event logs of a definition share. */
export class DefinitionEventKeys extends Table.Instance<typeof EventSpace> {
  readonly name: string
  readonly logs: Uint8Array
  readonly order = EventOrder.prefixOf(this)
  /** Changes when an event is appended to any log, or a deletion is recorded for a projection. */
  readonly appendWatch = EventWatchKeys.of(this).pack(["append"])
  /** Changes when a server that has events is killed. */
  readonly killWatch = EventWatchKeys.of(this).pack(["kill"])
  /** Changes when a projection advances or is removed, so that retention may delete more. */
  readonly progressWatch = EventWatchKeys.of(this).pack(["progress"])
  /** Changes when retention deletes events. Its value is the position of the last one. */
  readonly trimWatch = EventWatchKeys.of(this).pack(["trim"])

  constructor(tenantPrefix: Uint8Array, name: string) {
    super(EventSpace.prefix(tenantPrefix, [name]))
    this.name = name
    this.logs = LogSpace.prefix(tenantPrefix, [name])
  }
}

export const getEventKeys = cachePerDefinition((tenantPrefix, name) => new DefinitionEventKeys(tenantPrefix, name))

/** The keys of one server's event log. */
export class EventLogKeys extends Table.Instance<typeof LogSpace> {
  readonly shared: DefinitionEventKeys
  readonly tuid: Tuple.Tuple

  constructor(shared: DefinitionEventKeys, tuid: Tuple.Tuple) {
    super(Tuple.pack([tuid], shared.logs))
    this.shared = shared
    this.tuid = tuid
  }

  /** The tuid as a packed nested tuple. */
  get packedTuid(): Uint8Array {
    return Bytes.readonlySlice(this.prefix, this.shared.logs.length)
  }

  get events(): Uint8Array {
    return Events.prefixOf(this)
  }

  /** The key that changes with the log, so that its readers need to watch only one key. */
  get head(): Uint8Array {
    return LogHeads.prefixOf(this)
  }

  get floor(): Uint8Array {
    return Bytes.concat(Floors.prefixOf(this.shared), this.packedTuid)
  }
}

export const getEventLogKeys = (tenantPrefix: Uint8Array, name: string, tuid: Tuple.Tuple): EventLogKeys =>
  new EventLogKeys(getEventKeys(tenantPrefix, name), tuid)
