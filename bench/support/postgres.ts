/** The PostgreSQL server of a benchmark, which gives each contender a database. */
import { randomBytes } from "node:crypto"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"
import type { Environment } from "./benchmark.ts"
import { slowSyncEnvironment, startDelayProxy } from "./slowdowns.ts"
import { queryOnce } from "./sql.ts"

export interface ServerOptions {
  /** An existing server. Without it, a temporary one runs until `close`, or until this process exits. */
  readonly url: string | undefined
  readonly slowSyncMillis: number
  readonly delayMillis: number
}

export interface Postgres {
  readonly title: string
  readonly makeEnvironment: (cleanUp: AsyncDisposableStack) => Promise<Environment>
  readonly close: () => void
}

/** Durability has its defaults. The WAL is large, so that no contender pays for the checkpoint of another's writes. */
const SETTINGS = ["max_connections=300", "shared_buffers=1GB", "max_wal_size=8GB"]

export const readPostmaster = (server: { readonly folder: string }): number =>
  parseInt(fs.readFileSync(path.join(server.folder, "data", "postmaster.pid"), "utf8"))

export const openPostgres = async ({ delayMillis, slowSyncMillis, url }: ServerOptions): Promise<Postgres> => {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "effect-dgen-bench-"))
  fs.chmodSync(folder, 0o755)
  const variables = slowSyncMillis > 0 ? slowSyncEnvironment(folder, 1_000 * slowSyncMillis) : {}
  const temporary = url === undefined ? await startServer(SETTINGS, folder, variables) : undefined
  const server = new URL(url ?? temporary!.url)
  process.once("exit", () => fs.rmSync(folder, { recursive: true, force: true, maxRetries: 10 }))
  if (delayMillis > 0) server.port = `${await startDelayProxy(folder, Number(server.port), 1_000 * delayMillis)}`

  const { server_version } = await queryOnce(server.href, "SHOW server_version")
  const title = [`PostgreSQL ${server_version.split(" ")[0]}`]
  if (slowSyncMillis > 0) title.push(`syncs + ${slowSyncMillis} ms`)
  if (delayMillis > 0) title.push(`round trips + ${delayMillis} ms`)
  return {
    title: title.join(", "),
    close: () => temporary?.stop(),
    makeEnvironment: async (cleanUp) => {
      const name = `bench_${randomBytes(6).toString("hex")}`
      await queryOnce(server.href, `CREATE DATABASE ${name}`)
      cleanUp.defer(() => queryOnce(server.href, `DROP DATABASE ${name} WITH (FORCE)`))
      const url = Object.assign(new URL(server), { pathname: name }).href
      return { url, postmaster: temporary && readPostmaster(temporary), folder, variables, cleanUp }
    }
  }
}
