/** Measures what the operations of a round cost PostgreSQL. The contenders take turns, so the server's totals belong to one. */
import * as fs from "node:fs"
import type { Environment, Round } from "./benchmark.ts"
import { queryOnce } from "./sql.ts"
import { sum } from "./statistics.ts"

export type DatabaseCosts = Pick<Round, "databaseMicros" | "walBytes">

const TICK_MILLIS = 10

/** Returns the CPU time of a Linux process and of its ended children. An ended process counts in its parent. */
export const readCpuMillis = (pid: number): number => {
  try {
    // These fields are utime, stime, cutime and cstime.
    return TICK_MILLIS * sum(fs.readFileSync(`/proc/${pid}/stat`, "utf8").split(" ").slice(13, 17).map(Number))
  } catch {
    return 0
  }
}

const COUNTERS = `SELECT (pg_current_wal_insert_lsn() - '0/0')::float8 AS "walBytes",
  ARRAY(SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()) AS pids`

/**
 * Starts a measurement, and returns the function that ends it. It measures nothing on a server that others may use, or
 * for a contender with another store. The CPU time needs Linux.
 */
export const startDatabaseCosts = async ({ postmaster, url }: Environment) => {
  if (postmaster === undefined) return async (): Promise<DatabaseCosts> => ({})
  const readTotals = async () => {
    const { pids, walBytes } = await queryOnce(url, COUNTERS)
    return { walBytes, cpuMillis: sum([...pids, postmaster].map(readCpuMillis)) }
  }
  const before = await readTotals()
  return async (operations: number): Promise<DatabaseCosts> => {
    const after = await readTotals()
    return {
      walBytes: (after.walBytes - before.walBytes) / operations,
      ...process.platform === "linux" && { databaseMicros: 1_000 * (after.cpuMillis - before.cpuMillis) / operations }
    }
  }
}
