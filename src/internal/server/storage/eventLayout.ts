/**
 * The keys of a definition's event logs. They are outside the servers' prefixes, because events outlive `terminate`.
 *
 * ```
 * <library> "e" <name> "log" (<tuid>) "event" <position>         an event, see eventEntry.ts
 *                                     "body" <position> <i> <n>  the contents of a large event
 *                                     "head"                     watch key; exists as long as the log has any row
 *                                     "trimmed"                  position and nonce of the last trimmed event
 *                                     "terminated"               set if the server has terminated since it emitted
 *                      "order" <position>                        the order index: one row for each event of any log
 *                      "killed" (<tuid>)                         the floor: events before this position are deleted
 *                      "watch" "append" / "kill" / "progress"    watch keys of the definition
 *                      "projection" ...                          projections
 * ```
 *
 * A position is a versionstamp, so the positions of all logs of a tenant are in commit order.
 */
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { libraryPrefix } from "../../tenant/layout.ts"

/** The 12 bytes of a versionstamp. Compare positions with `Buffer.compare`. */
export type Position = Uint8Array

export const POSITION_BYTES = 12

/** The tuple type code of a versionstamp. */
const VERSIONSTAMP_CODE = Uint8Array.of(0x33)

/** Returns the key `<prefix> <position>`. */
export const positionKey = (prefix: Uint8Array, position: Position): Uint8Array =>
  Bytes.concatAll([prefix, VERSIONSTAMP_CODE, position])

/** Returns the position with which a key or a packed tuple ends. */
export const positionOf = (key: Uint8Array): Position => key.subarray(-POSITION_BYTES)

/** Returns whether a kill has deleted the event at `position`. `floor` is the value of the log's `floor` key. */
export const isBelowFloor = (position: Position, floor: Uint8Array | undefined): boolean =>
  floor !== undefined && Buffer.compare(position, positionOf(floor)) <= 0

/** Returns the key prefix of the event logs of all definitions. */
export const eventsPrefix = (tenantPrefix: Uint8Array): Uint8Array => Tuple.pack(["e"], libraryPrefix(tenantPrefix))

/** The keys that all event logs of a definition share. */
export class DefinitionEventKeys {
  readonly name: string
  readonly prefix: Uint8Array
  readonly logs: Uint8Array
  readonly order: Uint8Array
  readonly killed: Uint8Array
  /** Changes when an event is appended to any log. */
  readonly appendWatch: Uint8Array
  /** Changes when a server that has events is killed. */
  readonly killWatch: Uint8Array
  /** Changes when a projection advances or is removed, so that retention may delete more. */
  readonly progressWatch: Uint8Array

  constructor(tenantPrefix: Uint8Array, name: string) {
    const prefix = this.prefix = Tuple.pack([name], eventsPrefix(tenantPrefix))
    const watchKey = (subject: string) => Bytes.intern(Tuple.pack(["watch", subject], prefix))
    this.name = name
    this.logs = Tuple.pack(["log"], prefix)
    this.order = Tuple.pack(["order"], prefix)
    this.killed = Tuple.pack(["killed"], prefix)
    this.appendWatch = watchKey("append")
    this.killWatch = watchKey("kill")
    this.progressWatch = watchKey("progress")
  }
}

const cache = new WeakMap<Uint8Array, Map<string, DefinitionEventKeys>>()

/** Returns the event keys of a definition. They are cached, so that all its logs in a tenant layer share them. */
export const getEventKeys = (tenantPrefix: Uint8Array, name: string): DefinitionEventKeys => {
  let byName = cache.get(tenantPrefix)
  if (byName === undefined) cache.set(tenantPrefix, byName = new Map())
  let keys = byName.get(name)
  if (keys === undefined) byName.set(name, keys = new DefinitionEventKeys(tenantPrefix, name))
  return keys
}

/** The keys of one server's event log. */
export class EventLogKeys {
  readonly shared: DefinitionEventKeys
  readonly tuid: Tuple.Tuple
  readonly prefix: Uint8Array

  constructor(shared: DefinitionEventKeys, tuid: Tuple.Tuple) {
    this.shared = shared
    this.tuid = tuid
    this.prefix = Tuple.pack([tuid], shared.logs)
  }

  /** The tuid as a packed nested tuple. */
  get packedTuid(): Uint8Array {
    return this.prefix.subarray(this.shared.logs.length)
  }

  get events(): Uint8Array {
    return Tuple.pack(["event"], this.prefix)
  }

  get bodies(): Uint8Array {
    return Tuple.pack(["body"], this.prefix)
  }

  get head(): Uint8Array {
    return Tuple.pack(["head"], this.prefix)
  }

  get trimmed(): Uint8Array {
    return Tuple.pack(["trimmed"], this.prefix)
  }

  get terminated(): Uint8Array {
    return Tuple.pack(["terminated"], this.prefix)
  }

  get floor(): Uint8Array {
    return Bytes.concat(this.shared.killed, this.packedTuid)
  }
}

export const getEventLogKeys = (tenantPrefix: Uint8Array, name: string, tuid: Tuple.Tuple): EventLogKeys =>
  new EventLogKeys(getEventKeys(tenantPrefix, name), tuid)
