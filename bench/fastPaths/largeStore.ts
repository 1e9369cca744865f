/** A PostgreSQL server whose store is about ten times as large as its memory, and whose disk is slow to read. */
import { execFileSync } from "node:child_process"
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"
import type { Environment } from "../support/benchmark.ts"
import { readPostmaster } from "../support/postgres.ts"
import { startProcesses } from "../support/processes.ts"
import { slowReadEnvironment } from "../support/slowdowns.ts"
import { queryOnce } from "../support/sql.ts"

/** The time that a disk on the network takes for a page. */
const READ_MICROS = 1_000

const FILL_SECONDS = 600

/** Lets the participant fill a store on a server without these limits, and returns a copy of its data directory. */
const fill = async (environment: Environment, load: { readonly module: string }): Promise<string> => {
  const { folder } = environment
  const server = await startServer(["shared_buffers=1GB", "fsync=off", "max_wal_size=64MB"], folder)
  environment.cleanUp.defer(server.stop)
  {
    await using cleanUp = new AsyncDisposableStack()
    const settings = { ...load, folder, fills: true }
    const { runAll } = await startProcesses({ ...environment, url: server.url, cleanUp }, load.module, settings)
    await runAll("fill", undefined, FILL_SECONDS)
  }
  await queryOnce(server.url, "VACUUM ANALYZE")
  const { size } = await queryOnce(server.url, "SELECT pg_size_pretty(pg_total_relation_size('effect_dgen.data')) size")
  process.stderr.write(`a store of ${size}, `)
  return server.coldCopy()
}

/** Returns a function that gives a contender a server of its own. All of them start with a copy of the same store. */
export const largeStore = (load: { readonly module: string }) => {
  let filled: string | undefined
  return async (environment: Environment): Promise<Environment> => {
    const { cleanUp, folder } = environment
    filled ??= await fill(environment, load)
    const settings = ["shared_buffers=16MB", "max_wal_size=8GB"]
    const server = await startServer(settings, folder, slowReadEnvironment(folder, READ_MICROS))
    cleanUp.defer(server.stop)
    await server.restore(filled, "snapshot")
    // Otherwise the first syncs of the measurement would wait until the copy is on disk.
    execFileSync("sync", ["--file-system", server.folder])
    return { ...environment, url: server.url, postmaster: readPostmaster(server) }
  }
}
