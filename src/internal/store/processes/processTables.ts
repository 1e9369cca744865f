/** The tables of the tenant layers (processes) that use a tenant. */
import * as Schema from "effect/Schema"
import type * as Tuple from "../../../Tuple.ts"
import { isBytes } from "../../base/platform/realms.ts"
import * as Key from "../table/key.ts"
import { INSTANCE_ID_BYTES } from "../table/limits.ts"
import * as Table from "../table/table.ts"
import * as Value from "../table/value.ts"

/** `node:os` is loaded on demand, so that a tenant layer also runs on platforms without it. */
export const identifyProcess = () => ({
  hostname: globalThis.process?.getBuiltinModule?.("node:os").hostname() ?? "",
  pid: globalThis.process?.pid ?? 0
})

const RecordSchema = Schema.Struct({
  hostname: Schema.String,
  pid: Schema.Int,
  startedMillis: Value.Time,
  renewedMillis: Value.Time,
  /** The id of the heartbeat whose renewals also renew this record. Only a layer with roles has one. */
  heartbeat: Schema.optionalKey(Schema.Uint8Array)
})

export type ProcessRecord = typeof RecordSchema.Type

/** The length is limited, so that the sweep can write a record for every id that it finds. */
const id = Key.kind<Uint8Array>((element: Tuple.Element) => isBytes(element) && element.length <= INSTANCE_ID_BYTES)(
  "process"
)

export const Process = Table.space(Table.Library, "p", [id], "A process")

export const Records = Table.make(Process, "record", {
  key: [],
  value: Value.schema(RecordSchema),
  about:
    "The process record: the host name, the pid, the start time, the time of the last renewal and the heartbeat id."
})

export const Heartbeats = Table.make(Table.Library, "heartbeat", {
  key: [id],
  value: Value.schema(Schema.Struct({
    sequence: Schema.Int,
    renewedMillis: Value.Time,
    /** Names its process, because one without roles is not in the registry. */
    unready: Schema.optionalKey(Schema.Struct({
      hostname: Schema.String,
      pid: Schema.Int,
      sinceMillis: Value.Time,
      cause: Schema.Literals(["clock", "queries"])
    }))
  })),
  about:
    "The heartbeat of a backend layer, and whether it is unready. These rows are in the reserved directory, and not in a tenant."
})

export const CommitMarkers = Table.make(Process, "commit", {
  key: [Key.integer("number")],
  value: Value.bytes,
  about: "Commit markers."
})

export const Replies = Table.make(Process, "reply", {
  key: [Key.raw("versionstamp and chunk")],
  value: Value.bytes,
  about: "The reply log."
})

export const ReplyWatch = Table.make(Process, "watch", {
  key: [],
  value: Value.bytes,
  about: "The watch key of the reply log."
})

export const Probe = Table.make(Process, "probe", {
  key: [],
  value: Value.bytes,
  about: "Written or cleared only to test a connection to the store. The reserved directory has one, with an empty id."
})

/** The roles are outside the space of their process, so that tools need not scan processes that have none. */
export const Roles = Table.make(Table.Library, ["p", "registry"], {
  key: [id, Key.raw("role")],
  value: Value.empty,
  about: "The process registry: what each process runs or rejects, and whether other hosts have taken over its servers."
})
