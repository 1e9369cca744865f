/**
 * Samples the statistics for the overview. One background fiber samples in rounds, regardless of the number of viewers.
 *
 * Owner: only that fiber writes the samples. Queries read them.
 *
 * 1. A round reads a bounded amount: the tenant's statistics, the job types, and one page of
 *    servers. The pause between rounds limits sampling to a fiftieth of the elapsed time, on any store and machine.
 * 2. Sampling stops some time after the last query. The next query restarts it and waits for a fresh round.
 * 3. Server statistics come from the last complete scan of all servers. Until the first scan completes, they cover the
 *    servers scanned so far.
 * 4. If a round fails, queries receive its error, and the next round retries.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import * as Admin from "../../../Admin.ts"
import { type Tenant, transact } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import type { Page } from "../../encoding/page.ts"
import { backgroundLoop } from "../../runtime/backgroundLoop.ts"
import type { MayRead } from "../admin/operation.ts"
import { adaptively, collect, filterPages } from "../admin/pages.ts"
import { serverPageReader } from "../admin/serverList.ts"
import type { DashboardFailure } from "./api/errors.ts"
import { MAX_JOB_TYPES } from "./api/rows.ts"
import type { DefinitionRow, Overview } from "./api/types.ts"
import * as Stats from "./stats.ts"

export const MIN_PAUSE_MILLIS = 2_000

/** Minimum ratio of the pause after a round to the duration of that round (invariant 1). */
export const PAUSE_FACTOR = 50

/** Maximum number of servers that one transaction scans. It is reached when there are no concurrent writers. */
const MAX_SERVERS_PER_TRANSACTION = 50

/** Limits of the server scan in one round (invariant 1). */
const SCAN_BOUNDS = { limit: 1_000, scanLimit: 1_000, timeLimitMillis: 30 }

/**
 * Time for which sampling continues after the last query, in milliseconds. The page polls every 2 seconds, and backs
 * off to 30 seconds after errors.
 */
const IDLE_TIMEOUT_MILLIS = 60_000

/** Read access to the latest samples. */
export interface Sampler {
  /** The totals of the definitions and job types whose lists the viewer may open. */
  readonly overview: (mayRead: MayRead) => Effect.Effect<Overview, DashboardFailure, Tenant>
  /** The definition names from the latest round. Empty before the first round. */
  readonly names: Effect.Effect<ReadonlyArray<string>>
}

/** The mutable state of the sampler. */
class SamplerState {
  stats: Admin.Stats | undefined
  types: Page<Admin.JobTypeRow> = { items: [], cursor: undefined }
  failure: DashboardFailure | undefined
  lastQueryAt = -Infinity
  /** The scan in progress. `cursor` is its position, and `completedScan` is the last complete scan (invariant 3). */
  currentScan = new Stats.ServerScan()
  cursor: string | undefined
  readonly servers = adaptively(
    MAX_SERVERS_PER_TRANSACTION,
    serverPageReader()
  )
  completedScan: Stats.ServerScan | undefined
  readonly notificationRates = new Map<string, Stats.RateMeter>()
  readonly notificationsPerSecond = new Map<string, number | undefined>()

  /** Discards the data that would be stale when sampling restarts (invariant 2). */
  reset(): void {
    this.currentScan = new Stats.ServerScan()
    this.cursor = undefined
    this.completedScan = undefined
    this.notificationRates.clear()
  }

  /** The scan whose statistics are displayed. */
  get displayedScan(): Stats.ServerScan {
    return this.completedScan ?? this.currentScan
  }
}

const readJobTypes = (cursor?: string) => Admin.jobs.types({ limit: MAX_JOB_TYPES, cursor })

/** Runs one sampling round and returns its duration in milliseconds. */
const runRound = Effect.fnUntraced(function*(state: SamplerState) {
  const startedAt = yield* Clock.currentTimeMillis
  state.stats = yield* transact(Admin.tenants.stats())
  state.types = yield* transact(readJobTypes())
  const page = yield* collect(state.servers, { ...SCAN_BOUNDS, cursor: state.cursor })
  const now = yield* Clock.currentTimeMillis
  state.currentScan.add(page.items)
  state.cursor = page.cursor
  if (page.cursor === undefined) {
    state.completedScan = state.currentScan
    state.currentScan = new Stats.ServerScan()
  }
  recordSample(state, now)
  return now - startedAt
})

const recordSample = (state: SamplerState, now: number): void => {
  for (const { name, notifications } of state.stats?.definitions ?? []) {
    let meter = state.notificationRates.get(name)
    if (meter === undefined) state.notificationRates.set(name, meter = new Stats.RateMeter())
    state.notificationsPerSecond.set(name, meter.perSecond(notifications, now))
  }
  state.failure = undefined
}

const toDefinitionRow = (state: SamplerState, row: Admin.DefinitionRow): DefinitionRow => {
  const { hosts, manifest, name, servers, ready } = row
  const hosted = manifest?.hosted
  return {
    name,
    hosted,
    servers,
    ready,
    hosts,
    notificationsPerSecond: hosted === true ? state.notificationsPerSecond.get(name) : undefined,
    ...(state.displayedScan.byDefinition.get(name) ?? Stats.EMPTY_TOTALS)
  }
}

/** Returns the rows of a sampled page that the viewer may see. Rows of later pages take the places of the denied ones. */
const visibleRows = <Row, E>(
  sampled: Page<Row>,
  read: (cursor: string) => Effect.Effect<Page<Row>, E, Transaction>,
  isVisible: (row: Row) => Effect.Effect<boolean>
) => {
  const source = (_: number, cursor: string | undefined) =>
    cursor === undefined ? Effect.succeed(sampled) : transact(read(cursor))
  const bounds = {
    limit: sampled.items.length,
    scanLimit: Infinity,
    timeLimitMillis: MIN_PAUSE_MILLIS,
    cursor: undefined
  }
  return Effect.map(
    collect<Row, E>(filterPages<Row, E>(source, Effect.filter(isVisible)), bounds),
    ({ items }) => items
  )
}

const toOverview = Effect.fnUntraced(function*(state: SamplerState, mayRead: MayRead) {
  const toPage = (stats: Admin.Stats | undefined) => ({ items: stats?.definitions ?? [], cursor: stats?.cursor })
  const definitions = yield* visibleRows(
    toPage(state.stats),
    (cursor) => Effect.map(Admin.tenants.stats({ cursor }), toPage),
    ({ name }) => mayRead({ _tag: "Definition", definition: name })
  )
  const types = yield* visibleRows(state.types, readJobTypes, ({ type }) => mayRead({ _tag: "JobType", type }))
  const scans = yield* Effect.filter(
    state.displayedScan.byDefinition,
    ([definition]) => mayRead({ _tag: "Definition", definition })
  )
  return {
    now: yield* Clock.currentTimeMillis,
    definitions: definitions.map((row) => toDefinitionRow(state, row)),
    scanned: scans.reduce((sum, [, { scanned }]) => sum + scanned, 0),
    isComplete: state.completedScan !== undefined,
    jobs: types
  } satisfies Overview
})

/** Starts a sampler that runs on demand until the scope closes. */
export const make: Effect.Effect<Sampler, never, Tenant | Scope.Scope> = Effect.gen(function*() {
  const state = new SamplerState()
  const hasViewers = yield* Latch.make(false)
  const hasSample = yield* Latch.make(false)

  const step = Effect.gen(function*() {
    yield* hasViewers.await
    const elapsed = yield* Effect.catch(runRound(state), (failure) =>
      Effect.sync(() => {
        state.failure = failure
        return 0
      }))
    yield* hasSample.open
    yield* Effect.sleep(Math.max(MIN_PAUSE_MILLIS, elapsed * PAUSE_FACTOR))
    const now = yield* Clock.currentTimeMillis
    // No query can run between this check and the reset, because the code is synchronous.
    if (now - state.lastQueryAt <= IDLE_TIMEOUT_MILLIS) return
    hasViewers.closeUnsafe()
    hasSample.closeUnsafe()
    state.reset()
  })
  yield* Effect.forkScoped(backgroundLoop({ component: "dashboard", name: "the dashboard's sampler" }, step))

  const recordQuery = Effect.gen(function*() {
    state.lastQueryAt = yield* Clock.currentTimeMillis
    yield* hasViewers.open
  })
  return {
    overview: Effect.fnUntraced(function*(mayRead) {
      yield* recordQuery
      yield* hasSample.await
      if (state.failure !== undefined) return yield* state.failure
      return yield* toOverview(state, mayRead)
    }),
    names: Effect.map(recordQuery, () => state.stats?.definitions.map(({ name }) => name) ?? [])
  }
})
