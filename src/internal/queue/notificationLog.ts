/**
 * Tells hosts which servers have new work. A commit marks a server as _ready_ in an index, as when it sends it a
 * message, or records in another index an _alarm_, a time at which to wake it. Without this module, a host would have
 * to scan those indexes after every commit. Instead, the commit also appends the server to a log, and the host reads
 * only the new entries. The logs are only a hint: the indexes are the durable record of pending work.
 *
 * So that a host need not read about all servers, those of a definition are divided into _shards_ by the hash of their
 * tuids. Each shard has a log, which only its own hosts read. The log `"all"` has the requests for every host.
 *
 * 1. If the server's host is in the sender's process, it is notified in memory when the commit becomes visible, or when
 *    its result is unknown: a needless notification only makes a server look at its empty queue. Otherwise the commit
 *    appends to the shard's log, and increments a counter that the host watches (`WatchKeys`).
 * 2. An empty entry tells its reader that notifications may have been missed, so that it must scan the indexes.
 * 3. Trimming replaces the oldest entries with one empty entry, under the key of the last of them. Exactly the readers
 *    that have not reached that key see the empty entry.
 * 4. Hosts trim the entries that they have read. Senders also trim each log, to `MAX_RETAINED_ENTRIES`, because no host
 *    may be running (`store/tenant/logTrimmer.ts`).
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { equalsBytes } from "../../Tuple.ts"
import * as Bytes from "../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../base/encoding/codec.ts"
import * as Counters from "../base/encoding/counters.ts"
import * as Ranges from "../base/encoding/tuple/ranges.ts"
import { isBytes } from "../base/platform/realms.ts"
import { CurrentLocalHosts } from "../store/messaging/localHosts.ts"
import * as Key from "../store/table/key.ts"
import * as Table from "../store/table/table.ts"
import * as Value from "../store/table/value.ts"
import { CurrentLogTrimmer } from "../store/tenant/logTrimmer.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import { commitBuffer } from "../store/transaction/attempt/commitBuffer.ts"
import { nextEntryKey } from "../store/transaction/operations/logCursor.ts"
import { signalKey } from "../store/watches/watch.ts"
import { DefinitionSpace } from "./spaces.ts"

/** Size of the tuids at which an entry is complete and the transaction starts another one. */
const MAX_ENTRY_BYTES = 10_000

/** Maximum number of shards that a transaction notifies separately. Beyond that, one write makes all hosts read their logs. */
const MAX_NOTIFIED_SHARDS = 4

/** Number of entries that a sender's trim reads and leaves in a log. A host that is further behind must scan. */
const MAX_RETAINED_ENTRIES = 100

const MISSED_NOTIFICATIONS = new Uint8Array(0)

/** A value is `[attempt id, earliest new alarm or null, packed tuids, their callers' deadlines, delegations?]`, or empty to ask for a scan. */
export const NotificationLog = Table.make(DefinitionSpace, "log", {
  key: [Key.element("shard"), Key.versionstamp],
  value: Value.bytes,
  about: "The notification log of each shard: the servers that recent commits marked ready or delegated."
})

/**
 * Every host watches `"all"`, which counts the notifications of transactions that span many shards. No host watches
 * `"local"`, which counts those that were delivered within a process.
 */
export const WatchKeys = Table.make(DefinitionSpace, "watch", {
  key: [Key.element("shard")],
  value: Value.counter,
  about: "The watch key of each shard, which counts its notifications.",
  isHot: true
})

/** A shard, or `"all"` for the log that every host reads. */
export type LogName = number | "all"

/** The keys that all servers of one definition share: those of the two indexes, the logs and their counters. */
export class IndexKeys extends Table.Instance<typeof DefinitionSpace> {
  readonly name: string
  readonly #logs: Record<string, Uint8Array> = {}
  readonly #watchKeys: Record<string, Uint8Array> = {}

  constructor(tenantPrefix: Uint8Array, name: string) {
    super(DefinitionSpace.prefix(tenantPrefix, [name]))
    this.name = name
  }

  /** Returns the prefix of a log's entries. */
  log(name: LogName): Uint8Array {
    this.#logs[name] ??= NotificationLog.of(this).pack([name])
    return this.#logs[name]
  }

  watchKey(name: LogName | "local"): Uint8Array {
    this.#watchKeys[name] ??= WatchKeys.of(this).pack([name])
    return this.#watchKeys[name]
  }
}

interface NotifiedServer {
  readonly indexes: IndexKeys
  /** The server's tuid as bytes. `hash` and `shard` follow from it. */
  readonly packed: Uint8Array
  readonly hash: number
  readonly shard: number
}

interface Notification {
  readonly server: NotifiedServer
  /** The server's new alarm, or `undefined` if the server was marked ready. */
  readonly alarmMillis: number | undefined
  /** The wall-clock time until which a caller waits for the server, or 0. */
  readonly awaitedUntilMillis: number
}

/**
 * A _delegation_: one host asks another to run a server in its place. `route` lists host ids, and the first is the one
 * that is asked (`hosting/delegator.ts`).
 */
export interface DelegationRequest {
  readonly packedTuid: Uint8Array
  readonly route: ReadonlyArray<string>
}

/** The notifications of one transaction for one shard. */
export interface LogEntry {
  /**
   * The id of the transaction attempt, which is also the value that it wrote to these servers' rows in the ready index.
   */
  readonly readyMarker: Uint8Array
  /** The earliest alarm that the transaction set, or `Infinity`. */
  readonly alarmMillis: number
  readonly packedTuids: ReadonlyArray<Uint8Array>
  /** For each of these servers, the wall-clock time until which a caller waits for it, or 0. */
  readonly deadlines: ReadonlyArray<number>
  readonly delegations: ReadonlyArray<DelegationRequest>
}

const append = (tx: Attempt, log: Uint8Array, value: Uint8Array): void => {
  const { bytes, position } = nextEntryKey(tx, log)
  tx.setVersionstampedKey(bytes, position, value)
  Context.get(tx.keyspace.services, CurrentLogTrimmer)?.recordAppend(log, limitLog)
}

/** Trims a log to its `count` latest entries. */
export const limitLog = (tx: Attempt, log: Uint8Array, count = MAX_RETAINED_ENTRIES): Effect.Effect<void> =>
  Effect.map(
    tx.getRange(log, Ranges.endOf(log), { limit: count + 1, reverse: true, snapshot: true }),
    (rows) => {
      if (rows.length > count) trimLog(tx, log, rows.at(-1)!.key)
    }
  )

const readWatchKeys = (tx: Attempt, keys: IndexKeys, ignoredKey?: Uint8Array): Effect.Effect<string> => {
  const { prefix } = WatchKeys.of(keys)
  return Effect.map(tx.getRange(prefix, Ranges.endOf(prefix), { snapshot: true }), (rows) => {
    const counters = rows.filter(({ key }) => ignoredKey === undefined || !equalsBytes(key, ignoredKey))
    return counters.map(({ value }) => Bytes.toLatin1(value)).join("")
  })
}

/** Returns a text that changes with each append to any of a definition's logs. It costs one read. */
export const readAppendCounts = (tx: Attempt, keys: IndexKeys): Effect.Effect<string> =>
  readWatchKeys(tx, keys, keys.watchKey("local"))

/** Like `readAppendCounts`, but the text also changes with each notification that is delivered within a process. */
export const readNotificationCounts = (tx: Attempt, keys: IndexKeys): Effect.Effect<string> => readWatchKeys(tx, keys)

const incrementWatchKey = (tx: Attempt, key: Uint8Array, count: number): void => {
  tx.add(key, Counters.encode(count))
  signalKey(tx.keyspace, tx, key)
}

const appendToShard = (tx: Attempt, log: Uint8Array, notifications: ReadonlyArray<Notification>): void => {
  let earliestAlarm = Infinity
  let tuids: Array<Uint8Array> = []
  let deadlines: Array<number> = []
  let bytes = 0
  for (const [index, { alarmMillis, awaitedUntilMillis, server }] of notifications.entries()) {
    if (alarmMillis !== undefined) earliestAlarm = Math.min(earliestAlarm, alarmMillis)
    else {
      tuids.push(server.packed)
      deadlines.push(awaitedUntilMillis)
      bytes += server.packed.length
    }
    if (bytes < MAX_ENTRY_BYTES && index < notifications.length - 1) continue
    append(tx, log, packValue([tx.attemptId, earliestAlarm === Infinity ? null : earliestAlarm, tuids, deadlines]))
    deadlines = []
    tuids = []
    bytes = 0
  }
}

const appendNotifications = (tx: Attempt, keys: IndexKeys, notifications: ReadonlyArray<Notification>): void => {
  const byShard = Map.groupBy(notifications, ({ server }) => server.shard)
  for (const [shard, group] of byShard) appendToShard(tx, keys.log(shard), group)
  if (byShard.size > MAX_NOTIFIED_SHARDS) return incrementWatchKey(tx, keys.watchKey("all"), notifications.length)
  for (const [shard, group] of byShard) incrementWatchKey(tx, keys.watchKey(shard), group.length)
}

/** Delivers the notifications for this process's host of one definition in memory, and logs the others. */
const send = (tx: Attempt, keys: IndexKeys, notifications: ReadonlyArray<Notification>): void => {
  const host = Context.get(tx.keyspace.services, CurrentLocalHosts)?.get(keys.name)
  const local: Array<Notification> = []
  const remote: Array<Notification> = []
  for (const notification of notifications) {
    const list = host?.isPreferred(notification.server.hash) === true ? local : remote
    list.push(notification)
  }
  if (remote.length > 0) appendNotifications(tx, keys, remote)
  if (host === undefined || local.length === 0) return
  tx.add(keys.watchKey("local"), Counters.encode(local.length))
  const deliver = () => {
    for (const { alarmMillis, awaitedUntilMillis, server } of local) {
      if (alarmMillis === undefined) host.wake(server.packed, tx.attemptId, awaitedUntilMillis)
      else host.wakeAt(alarmMillis, server.shard)
    }
  }
  tx.onPreCommitted.push(deliver)
  tx.onUnknownResult.push(deliver)
}

/** Keeps one notification for each ready server, with the latest deadline. Many calls to one server can share a commit. */
const merge = (notifications: ReadonlyArray<Notification>): ReadonlyArray<Notification> => {
  if (notifications.length === 1) return notifications
  const merged = new Map<unknown, Notification>()
  for (const notification of notifications) {
    const id = notification.alarmMillis === undefined ? Bytes.toLatin1(notification.server.packed) : notification
    if (notification.awaitedUntilMillis >= (merged.get(id)?.awaitedUntilMillis ?? 0)) merged.set(id, notification)
  }
  return [...merged.values()]
}

const pendingNotifications = commitBuffer<Notification>("notifications", (tx, notifications) => {
  for (const [keys, group] of Map.groupBy(notifications, ({ server }) => server.indexes)) send(tx, keys, merge(group))
})

/** Notifies a server's host that the server is ready. */
export const notifyReady = (tx: Attempt, server: NotifiedServer, awaitedUntilMillis: number): void => {
  pendingNotifications(tx).push({ server, alarmMillis: undefined, awaitedUntilMillis })
}

/** Notifies a server's host that the server has a new alarm. */
export const notifyAlarm = (tx: Attempt, server: NotifiedServer, alarmMillis: number): void => {
  pendingNotifications(tx).push({ server, alarmMillis, awaitedUntilMillis: 0 })
}

/** Makes all hosts scan the indexes. */
export const requestScan = (tx: Attempt, keys: IndexKeys): void => {
  append(tx, keys.log("all"), MISSED_NOTIFICATIONS)
  incrementWatchKey(tx, keys.watchKey("all"), 1)
}

/** Appends requests to run servers. All hosts read them, because a server's shard does not tell which host is asked. */
export const requestDelegations = (tx: Attempt, keys: IndexKeys, requests: ReadonlyArray<DelegationRequest>): void => {
  if (requests.length === 0) return
  const delegations = requests.map(({ packedTuid, route }) => [packedTuid, ...route.map(Bytes.fromLatin1)])
  append(tx, keys.log("all"), packValue([tx.attemptId, null, [], [], delegations]))
  incrementWatchKey(tx, keys.watchKey("all"), 1)
}

/**
 * Replaces the entries from `begin` to the one with the key `last` with an empty entry. `begin` is the log's prefix, or the
 * `last` of an earlier trim, so that PostgreSQL does not visit the dead rows of that trim again.
 */
export const trimLog = (tx: Attempt, begin: Uint8Array, last: Uint8Array): void => {
  tx.clearRange(begin, last)
  tx.set(last, MISSED_NOTIFICATIONS)
}

const isByteArrays = (value: unknown): value is ReadonlyArray<Uint8Array> =>
  Array.isArray(value) && value.every(isBytes)

/** Decodes an entry. Returns `undefined` if the entry is empty or damaged, so that the reader must scan. */
export const decodeLogEntry = (value: Uint8Array): LogEntry | undefined => {
  const data = Result.getOrUndefined(unpackValue(value))
  if (!Array.isArray(data)) return undefined
  const [readyMarker, alarmMillis, packedTuids, deadlines = [], requests = []] = data as ReadonlyArray<unknown>
  if (!isBytes(readyMarker) || !isByteArrays(packedTuids)) return undefined
  if (alarmMillis !== null && typeof alarmMillis !== "number") return undefined
  if (!Array.isArray(deadlines) || !deadlines.every(Number.isFinite)) return undefined
  if (!Array.isArray(requests) || !requests.every(isByteArrays)) return undefined
  const delegations = requests.map(([packedTuid, ...ids]) => ({
    packedTuid: packedTuid!,
    route: ids.map((id) => Bytes.toLatin1(id))
  }))
  return { readyMarker, alarmMillis: alarmMillis ?? Infinity, packedTuids, deadlines, delegations }
}
