/**
 * Samples the statistics for the overview. One background fiber samples in rounds, regardless of the number of viewers.
 *
 * Owner: only that fiber writes the samples. Queries read them.
 *
 * 1. A round reads a bounded amount: the tenant's statistics, the job types and one page of servers. The pause between
 *    rounds limits sampling to a fiftieth of the elapsed time, on any store and machine.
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
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { AdaptivePageSize } from "../admin/scan.ts"
import type { DefinitionRow, Overview } from "./apiTypes.ts"
import type { Failure } from "./errors.ts"
import { serversIn, TOGETHER, typeOf } from "./queries.ts"
import * as Figures from "./stats.ts"

const ROUND_MILLIS = 2_000

/** Minimum ratio of the pause after a round to the duration of that round (invariant 1). */
const PAUSE_FACTOR = 50

/** Limits of the server scan in one round (invariant 1). */
const PAGE = { limit: 1_000, scanLimit: 1_000, timeLimitMillis: 30 }

/**
 * Time for which sampling continues after the last query, in milliseconds. The page polls every 2 seconds, and backs
 * off to 30 seconds after errors.
 */
const WATCHED_MILLIS = 60_000

const TYPES_LIMIT = 200

/** Read access to the latest samples. */
export interface Measuring {
  readonly overview: Effect.Effect<Overview, Failure>
  /** The definition names from the latest round. Empty before the first round. */
  readonly names: Effect.Effect<ReadonlyArray<string>>
}

/** The mutable state of the sampler. */
class Found {
  stats: Admin.Stats | undefined
  types: ReadonlyArray<Admin.JobTypeRow> = []
  failure: Failure | undefined
  lookAt = -Infinity
  /** The scan in progress. `cursor` is its position, and `completedScan` is the last complete scan (invariant 3). */
  pass = new Figures.Pass()
  after: string | undefined
  readonly pace = new AdaptivePageSize(TOGETHER)
  whole: Figures.Pass | undefined
  takenPerSecond: number | undefined
  readonly points = new Figures.Points()
  readonly taken = new Figures.Speed()
  readonly runs = new Figures.Speed()
  readonly given = new Map<string, Figures.Speed>()
  readonly givenPerSecond = new Map<string, number | undefined>()

  /** Discards the data that would be stale when sampling restarts (invariant 2). */
  rest(now: number): void {
    this.pass = new Figures.Pass()
    this.after = undefined
    this.whole = undefined
    this.takenPerSecond = undefined
    this.taken.forget()
    this.runs.forget()
    this.given.clear()
    this.points.add(Figures.gapAt(now))
  }

  /** The scan whose statistics are displayed. */
  get shown(): Figures.Pass {
    return this.whole ?? this.pass
  }
}

/** Runs one sampling round and returns its duration in milliseconds. */
const round = Effect.fnUntraced(function*(found: Found) {
  const began = yield* Clock.currentTimeMillis
  found.stats = yield* transact(Admin.tenants.stats())
  found.types = (yield* transact(Admin.jobs.types({ limit: TYPES_LIMIT }))).items
  const page = yield* serversIn({ cursor: found.after }, PAGE, found.pace)
  const now = yield* Clock.currentTimeMillis
  found.pass.add(page.items)
  found.after = page.cursor
  if (page.cursor === undefined) {
    found.whole = found.pass
    found.pass = new Figures.Pass()
    found.takenPerSecond = found.taken.perSecond(found.whole.taken, now)
  }
  measure(found, now)
  return now - began
})

const measure = (found: Found, now: number): void => {
  let perSecond = found.takenPerSecond
  for (const { name, notifications } of found.stats?.definitions ?? []) {
    let speed = found.given.get(name)
    if (speed === undefined) found.given.set(name, speed = new Figures.Speed())
    const given = speed.perSecond(notifications, now)
    found.givenPerSecond.set(name, given)
    if (given !== undefined) perSecond = (perSecond ?? 0) + given
  }
  const { oldestAt, waiting } = found.shown
  found.points.add({
    at: now,
    perSecond,
    waiting,
    oldestMillis: oldestAt === undefined ? 0 : Math.max(0, now - oldestAt),
    jobsPerSecond: found.runs.perSecond(found.types.reduce((sum, { runs }) => sum + runs, 0), now)
  })
  found.failure = undefined
}

const rowOf = (found: Found, row: Admin.DefinitionRow): DefinitionRow => {
  const { definition, hosts, name, servers, ready } = row
  const hosted = definition?.hosted
  return {
    name,
    hosted,
    servers,
    working: ready,
    hosts,
    givenPerSecond: hosted === true ? found.givenPerSecond.get(name) : undefined,
    ...(found.shown.tallies.get(name) ?? Figures.NOTHING)
  }
}

const overviewOf = (found: Found, now: number): Overview => ({
  now,
  definitions: found.stats?.definitions.map((row) => rowOf(found, row)) ?? [],
  looked: found.shown.looked,
  isWhole: found.whole !== undefined,
  troubledCount: found.shown.troubledCount,
  troubled: found.shown.troubled,
  jobs: found.types.map(typeOf),
  history: found.points.history
})

/** Starts a sampler that runs on demand until the scope closes. */
export const make: Effect.Effect<Measuring, never, Tenant | Scope.Scope> = Effect.gen(function*() {
  const found = new Found()
  const watched = yield* Latch.make(false)
  const measured = yield* Latch.make(false)

  const loop = Effect.gen(function*() {
    for (;;) {
      yield* watched.await
      const took = yield* Effect.catch(round(found), (failure) =>
        Effect.sync(() => {
          found.failure = failure
          return 0
        }))
      yield* measured.open
      yield* Effect.sleep(Math.max(ROUND_MILLIS, took * PAUSE_FACTOR))
      const now = yield* Clock.currentTimeMillis
      // No query can run between this check and the reset, because the code is synchronous.
      if (now - found.lookAt <= WATCHED_MILLIS) continue
      watched.closeUnsafe()
      measured.closeUnsafe()
      found.rest(now)
    }
  })
  yield* Effect.forkScoped(keepRunning("dashboard", "the dashboard's sampler", loop))

  const look = Effect.gen(function*() {
    found.lookAt = yield* Clock.currentTimeMillis
    yield* watched.open
  })
  return {
    overview: Effect.gen(function*() {
      yield* look
      yield* measured.await
      if (found.failure !== undefined) return yield* found.failure
      return overviewOf(found, yield* Clock.currentTimeMillis)
    }),
    names: Effect.map(look, () => found.stats?.definitions.map(({ name }) => name) ?? [])
  }
})
