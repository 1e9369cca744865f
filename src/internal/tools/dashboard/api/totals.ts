/**
 * Reads each definition's totals for the dashboard's overview, in bounded time however large the tenant is. Servers
 * have counters. A backlog is the sum over the servers that can have one
 * (`tools/admin/servers/addressScan.ts`), so an idle hosted server is never read. A figure whose read reaches a limit
 * is a lower bound.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { transact } from "../../../../Tenant.ts"
import { adaptively, collect } from "../../admin/operation/scan.ts"
import { serverPageReader, type ServerRow } from "../../admin/servers/list.ts"
import { type DefinitionRow, readDefinitions } from "../../admin/tenants/stats.ts"

/** The time limit for all definitions together. Once it has passed, each remaining scan reads only one page. */
const TIME_LIMIT_MILLIS = 3_000

/** Maximum number of servers in one transaction. */
const SERVERS_PER_PAGE = 50

/** Maximum number of servers that are read for the backlog of one definition. */
const MAX_SERVERS = 10_000

/** How often a definition's hosts had been notified of work at a time. Two readings give a rate. */
interface Reading {
  readonly count: number
  readonly millis: number
}

/** The previous reading of each definition. */
type Readings = Map<string, Reading>

const readTotals = Effect.fnUntraced(function*(row: Omit<DefinitionRow, "sizeBytes">, timeLimitMillis: number) {
  const { hosts, manifest, name, ready, servers } = row
  const candidates = adaptively(SERVERS_PER_PAGE, serverPageReader({ definition: name, candidates: true }))
  const { cursor, items } = yield* collect(candidates, { timeLimitMillis, scanLimit: MAX_SERVERS })
  const sum = (count: (row: ServerRow) => number) => items.reduce((total, row) => total + count(row), 0)
  const sentMillis = (row: ServerRow) => row.oldestAt!.epochMilliseconds
  const [oldest] = items.filter((row) => row.oldestAt !== undefined).sort((a, b) => sentMillis(a) - sentMillis(b))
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
    oldestAt: oldest && sentMillis(oldest),
    oldestTuid: oldest?.tuid.text
  }
})

/** Returns the growth of a count per second, or `undefined` if the readings do not show it. */
const ratePerSecond = (previous: Reading | undefined, current: Reading): number | undefined => {
  if (previous === undefined) return undefined
  const rate = 1_000 * (current.count - previous.count) / (current.millis - previous.millis)
  return Number.isFinite(rate) && rate >= 0 ? rate : undefined
}

/** Reads the first page of the definitions, and replaces `readings`. */
export const readDefinitionTotals = Effect.fnUntraced(function*(readings: Readings) {
  const { cursor, items } = yield* transact(readDefinitions())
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
