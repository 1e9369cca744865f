/**
 * The statistics of a tenant's definitions, servers and hosts, for `Admin.tenants.stats` and the dashboard's overview.
 * A definition can have millions of servers, so all reads are bounded. Servers have a counter, and other large counts
 * are reported as lower bounds.
 *
 * A *definition* is a kind of server, its *manifest* is its stored description, and a *host* is a process that runs its
 * servers on demand. A *ready marker* tells hosts that a server has work now, and an *alarm* when to wake it later.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { WatchKeys } from "../../../queue/notificationLog.ts"
import { getIndexKeys, ReadyMarkers, ServerCount } from "../../../queue/readyIndex.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import { Members } from "../../../server/hosting/membership.ts"
import { Alarms, readNextAlarms } from "../../../server/storage/rows/alarmIndex.ts"
import * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { abortBody } from "../../../store/transaction/failures/failures.ts"
import { leaveBody } from "../../../store/transaction/guards/bodyGuard.ts"
import { type Count, countKeys, MAX_COUNT } from "../operation/counts.ts"
import type { InvalidOption } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import * as Pagination from "../operation/listOptions.ts"
import { readManifest } from "../operation/nameLookup.ts"
import { ROWS_AT_A_TIME } from "../operation/scan.ts"
import { type DefinitionInfo, toDefinitionInfo } from "../servers/detail.ts"
import { readRegistry, type Registry } from "../shared/liveness.ts"

/** Maximum numbers of definitions and hosts in one result. */
const MAX_DEFINITIONS = 200
const MAX_HOSTS = 1_000

/**
 * The statistics of one server definition.
 *
 * @stability unstable
 */
export interface DefinitionRow {
  readonly name: string
  /** `undefined` if the definition has no manifest. */
  readonly manifest: DefinitionInfo | undefined
  /** The number of servers that have a state. */
  readonly servers: number
  /** The number of hosted servers that have pending work. */
  readonly ready: Count
  /** The total number of times that hosts were notified of a ready server. Sample it twice to compute a rate. */
  readonly notifications: number
  /** The number of hosted servers that have an alarm for a timer. */
  readonly alarms: Count
  /** When the earliest alarm is due. */
  readonly nextAlarmAt: DateTime.Utc | undefined
  /** The number of live processes that host the definition. */
  readonly hosts: number
  /** The size of its servers, indexes, events and waiting durable actions, measured like `Stats.sizeBytes`. */
  readonly sizeBytes: number | undefined
}

/**
 * The statistics of a tenant, as returned by `Admin.tenants.stats`.
 *
 * @stability unstable
 */
export interface Stats {
  /** When the statistics were read. */
  readonly at: DateTime.Utc
  /**
   * The bytes of the tenant's keys and values, without the store's overhead. Above 2,000 keys it is an estimate from a
   * sample. `undefined` on stores other than PostgreSQL.
   */
  readonly sizeBytes: number | undefined
  readonly definitions: ReadonlyArray<DefinitionRow>
  /** The cursor for the remaining definitions, or `undefined` if there are none. */
  readonly cursor: string | undefined
}

/** Returns the names of the definitions that each live process hosts. */
const readHosts = (tx: Attempt, { processes }: Registry): Effect.Effect<ReadonlyArray<ReadonlyArray<string>>> => {
  const failed = new Set(processes.flatMap(({ ref }) => ref.isAlive ? [] : [ref.id]))
  return Effect.map(
    Members.in(tx.prefix, []).range(tx, { limit: MAX_HOSTS, snapshot: true }),
    (rows) =>
      rows.filter(Table.isIntact).filter(({ key }) => !failed.has(Bytes.toHex(key[0]))).map(({ value }) => value.names)
  )
}

const readDefinitionRow = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  hosts: ReadonlyArray<ReadonlyArray<string>>
): Effect.fn.Return<Omit<DefinitionRow, "sizeBytes">> {
  const indexes = getIndexKeys(tx.prefix, name)
  const [manifest, servers = 0, ready, alarms, watchKeys, [firstAlarm]] = yield* allReads([
    readManifest(tx, name),
    ServerCount.of(indexes).get(tx, [], "snapshot"),
    countKeys(tx, ReadyMarkers.prefixOf(indexes)),
    countKeys(tx, Alarms.prefixOf(indexes)),
    WatchKeys.of(indexes).range(tx, { limit: MAX_COUNT, snapshot: true }),
    readNextAlarms(tx, indexes)
  ])
  return {
    name,
    manifest: manifest && toDefinitionInfo(name, manifest),
    servers,
    ready,
    alarms,
    // Hosts watch these counters, one of which is incremented to notify them of work.
    notifications: watchKeys.reduce((sum, { value = 0 }) => sum + value, 0),
    // An alarm's key is `[shard, due time, tuid]`.
    nextAlarmAt: firstAlarm?.key && toDateTime(firstAlarm.key[1]),
    hosts: hosts.filter((definitions) => definitions.includes(name)).length
  }
})

/** Reads a page of the definitions, without their sizes. */
export const readDefinitions = Effect.fnUntraced(function*(start?: string) {
  const tx = yield* CurrentAttempt
  const [hosts, { cursor, items }] = yield* allReads([
    Effect.flatMap(readRegistry(tx), (registry) => readHosts(tx, registry)),
    DefinitionSpace.children(tx, [], { cursor: start, limit: MAX_DEFINITIONS, readsAhead: true })
  ])
  const names = items.flatMap(({ key }) => key ?? [])
  return {
    items: yield* Effect.forEach(names, (name) => readDefinitionRow(tx, name, hosts), { concurrency: ROWS_AT_A_TIME }),
    cursor
  }
})

/** The first element of each key space in which a definition's name follows: outboxes, indexes, events and servers. */
const DEFINITION_SPACES = ["a", "d", "e", "s"]

export const stats = Effect.fnUntraced(function*(
  input?: { readonly cursor?: string | undefined }
): Effect.fn.Return<Stats, InvalidOption, Transaction> {
  const options = yield* Input.decodeCall({ options: { cursor: Input.cursor } }, [input])
  const tx = yield* CurrentAttempt
  yield* Pagination.validateCursor(options.cursor)
  const { cursor, items } = yield* readDefinitions(options.cursor)
  const paths = items.flatMap(({ name }) => DEFINITION_SPACES.map((space) => [...Table.Library.name, space, name]))
  // The last range is the whole tenant.
  const ranges = [...paths, []].map((path) => Tuple.range(path, tx.prefix))
  const readSizes = tx.keyspace.backend.inspection?.sizes(ranges) ?? Effect.undefined
  // The backend's query is a promise, which a transaction would refuse. It only reads, so it may be repeated.
  const sizes = yield* Effect.catch(Effect.updateContext(readSizes, leaveBody<never>), ({ reason }) => {
    tx.fail(reason)
    return abortBody(tx)
  })
  const sizeOfDefinition = (index: number) => {
    const first = index * DEFINITION_SPACES.length
    return sizes?.slice(first, first + DEFINITION_SPACES.length).reduce((sum, bytes) => sum + bytes)
  }
  return {
    at: toDateTime(tx.timeMillis),
    sizeBytes: sizes?.at(-1),
    definitions: items.map((row, index) => ({ ...row, sizeBytes: sizeOfDefinition(index) })),
    cursor
  }
})
