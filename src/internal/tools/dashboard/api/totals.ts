/**
 * Reads the totals of the dashboard's overview, in bounded time however large the tenant is. Jobs are counted by their
 * counters, and servers by the keys of an index. A backlog is the sum over the servers that can have one
 * (`tools/admin/servers/addressScan.ts`), so an idle hosted server is never read. A figure whose read reaches a limit
 * is a lower bound.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Admin from "../../../../Admin.ts"
import { transact } from "../../../../Tenant.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { ReadyMarkers, ServerList } from "../../../queue/readyIndex.ts"
import { withAttempt } from "../../../store/transaction/service.ts"
import { adaptively, collect, type PageReader } from "../../admin/operation/scan.ts"
import { serverPageReader } from "../../admin/servers/list.ts"
import { readDefinitions } from "../../admin/tenants/stats.ts"

/** The time limit for all definitions together. Once it has passed, each remaining scan reads only one page. */
const TIME_LIMIT_MILLIS = 3_000

/** Maximum numbers of index keys, and of servers, in one transaction. */
const KEYS_PER_PAGE = 10_000
const SERVERS_PER_PAGE = 50

/** Maximum number of servers that are read for the backlog of one definition. */
const MAX_SERVERS = 10_000

const MAX_JOB_TYPES = 200

/** How often a definition's hosts had been notified of work at a time. Two readings give a rate. */
interface Reading {
  readonly count: number
  readonly millis: number
}

/** The previous reading of each definition. */
type Readings = Map<string, Reading>

export const readJobTypes = (cursor?: string) => transact(Admin.jobs.types({ limit: MAX_JOB_TYPES, cursor }))

export const readWorkflows = (cursor?: string) => transact(Admin.workflows.types({ cursor }))

const keyCounter = (prefixOf: (tenantPrefix: Uint8Array) => Uint8Array): PageReader<never, never> => (limit, cursor) =>
  withAttempt((tx) => {
    const prefix = prefixOf(tx.prefix)
    const { begin, end } = Cursor.narrow(Tuple.range([], prefix), prefix, cursor)
    return Effect.map(tx.getRange(begin, end, { limit: limit + 1, snapshot: true }), (rows) => ({
      items: [],
      scanned: Math.min(limit, rows.length),
      cursor: rows[limit] && Cursor.encode(rows[limit].key, prefix)
    }))
  })

const readTotals = Effect.fnUntraced(function*(row: Omit<Admin.DefinitionRow, "sizeBytes">, timeLimitMillis: number) {
  const { hosts, manifest, name } = row
  const candidates = adaptively(SERVERS_PER_PAGE, serverPageReader({ definition: name, candidates: true }))
  const count = (first: Admin.Count, index: typeof ServerList | typeof ReadyMarkers) => {
    if (!first.isAtLeast) return Effect.succeed(first)
    const keys = adaptively(KEYS_PER_PAGE, keyCounter((tenant) => index.in(tenant, [name]).prefix))
    return Effect.map(
      collect(keys, { timeLimitMillis }),
      ({ cursor, scanned }) => ({ count: scanned, isAtLeast: cursor !== undefined })
    )
  }
  const backlog = collect(candidates, { timeLimitMillis, scanLimit: MAX_SERVERS })
  // `ServerList` has a key for each server with a state, and `ReadyMarkers` for each that has work for a host.
  const reads = [count(row.servers, ServerList), count(row.ready, ReadyMarkers), backlog] as const
  const [servers, ready, { cursor, items }] = yield* Effect.all(reads, { concurrency: 3 })
  const sum = (count: (row: Admin.ServerRow) => number) => items.reduce((total, row) => total + count(row), 0)
  const oldestAt = Math.min(...items.map((row) => row.oldestAt?.epochMilliseconds ?? Infinity))
  return {
    name,
    hosted: manifest?.hosted,
    servers,
    ready,
    hosts,
    /** Whether the following fields cover all servers. */
    isComplete: cursor === undefined,
    waiting: sum((row) => row.queueLength),
    locked: sum((row) => row.lock === undefined ? 0 : 1),
    dead: sum((row) => row.deadLetters),
    oldestAt: oldestAt === Infinity ? undefined : oldestAt
  }
})

/** Returns the growth of a count per second, or `undefined` if the readings do not show it. */
const ratePerSecond = (previous: Reading | undefined, current: Reading): number | undefined => {
  if (previous === undefined) return undefined
  const rate = 1_000 * (current.count - previous.count) / (current.millis - previous.millis)
  return Number.isFinite(rate) && rate >= 0 ? rate : undefined
}

/** Reads a page of the definitions, and replaces `readings`. */
export const readDefinitionTotals = Effect.fnUntraced(function*(start: string | undefined, readings: Readings) {
  const { cursor, items } = yield* transact(readDefinitions(start))
  const readAt = yield* Clock.currentTimeMillis
  const previous = new Map(readings)
  readings.clear()
  const totals = Effect.fnUntraced(function*(row: typeof items[number]) {
    const reading = { count: row.notifications, millis: readAt }
    readings.set(row.name, reading)
    const others = yield* readTotals(row, readAt + TIME_LIMIT_MILLIS - (yield* Clock.currentTimeMillis))
    const notificationsPerSecond = others.hosted === true ? ratePerSecond(previous.get(row.name), reading) : undefined
    return { ...others, notificationsPerSecond }
  })
  return { items: yield* Effect.forEach(items, totals, { concurrency: 4 }), cursor }
})
