/**
 * Declares the rows that belong to a running process: its signs of life, what it runs, and the replies that wait for
 * it. A "process" in these keys is one `Tenant.layer`. Most rows lie under its id, so that another process can delete
 * them together after a crash (`processRecord.ts`).
 */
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
  /** The id of the heartbeat whose renewals also renew this record. Only a layer with rows in `Roles` has one. */
  heartbeat: Schema.optionalKey(Schema.Uint8Array),
  /** The version of the library. Release 0.1 writes none, and ignores this field. */
  version: Schema.optionalKey(Schema.String)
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
    "The process record: the host name, the pid, the start time, the time of the last renewal, the heartbeat id and the library's version."
})

/** One row for all tenants of a backend layer. Other processes know that it is alive while `sequence` changes. */
export const Heartbeats = Table.make(Table.Library, "heartbeat", {
  key: [id],
  value: Value.schema(Schema.Struct({
    sequence: Schema.Int,
    renewedMillis: Value.Time,
    /**
     * Present while the process is alive but unfit for traffic, because its clock is wrong or its queries keep getting
     * lost. It names the process, which may have no row in `Roles`.
     */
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

/**
 * A commit writes the id of its attempt to one of these rows. If the connection is then lost, the retry reads the row
 * to learn whether the commit was applied (`store/transaction/retries/commitMarkers.ts`).
 */
export const CommitMarkers = Table.make(Process, "commit", {
  key: [Key.integer("number")],
  value: Value.bytes,
  about: "Commit markers."
})

/** Other processes append the replies to this process's calls here (`store/messaging/pendingReplies.ts`). */
export const Replies = Table.make(Process, "reply", {
  key: [Key.raw("versionstamp and chunk")],
  value: Value.bytes,
  about: "The reply log."
})

/** Written with each append to `Replies`, because a watch can follow only a single key. */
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

/**
 * A role is something that a process runs, such as a host or a worker. The roles are outside the space of their
 * process, so that tools need not scan processes that have none.
 */
export const Roles = Table.make(Table.Library, ["p", "registry"], {
  key: [id, Key.raw("role")],
  value: Value.empty,
  about: "The process registry: what each process runs or rejects, and whether other hosts have taken over its servers."
})
