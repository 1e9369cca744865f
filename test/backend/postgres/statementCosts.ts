/** Measures what statements cost PostgreSQL, with `pg_stat_statements`. */
import { Effect } from "effect"
import type { Server } from "./throwawayServer.ts"

/** The settings for `startServer`. Without autovacuum and checkpoints, the costs do not depend on time. */
export const COST_SETTINGS = ["shared_preload_libraries=pg_stat_statements", "autovacuum=off", "full_page_writes=off"]

export interface Cost {
  readonly calls: number
  /** The pages that the statements have touched, whether or not they were cached. */
  readonly buffers: number
  readonly walBytes: number
}

/** Runs `effect`, and returns the total costs of the library's commits, of its reads, and of all statements. */
export const measureCosts = Effect.fnUntraced(
  function*<E, R>(server: Pick<Server, "run">, effect: Effect.Effect<unknown, E, R>) {
    const run = (text: string) => Effect.promise(() => server.run(text))
    const database = "(SELECT oid FROM pg_database WHERE datname = current_database())"
    yield* run(`CREATE EXTENSION IF NOT EXISTS pg_stat_statements; SELECT pg_stat_statements_reset(0, ${database}, 0)`)
    yield* effect
    const rows = yield* run(`SELECT query, calls, shared_blks_hit + shared_blks_read AS buffers, wal_bytes
      FROM pg_stat_statements WHERE dbid = ${database} AND query NOT LIKE '%pg_stat_statements%'`)
    const total = (pattern: RegExp): Cost => {
      const sum = (column: string) =>
        rows.reduce((n, row) => n + (pattern.test(row.query) ? Number(row[column]) : 0), 0)
      return { calls: sum("calls"), buffers: sum("buffers"), walBytes: sum("wal_bytes") }
    }
    return { commits: total(/\.commit\(/), reads: total(/\.read\(/), all: total(/^/) }
  }
)
