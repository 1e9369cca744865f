/** Starts temporary stores or connects to existing ones. Each deployment gets its own database, file or tenant. */
import { randomBytes } from "node:crypto"
import * as fs from "node:fs"
import * as path from "node:path"
import { Client } from "pg"
import { findFoundationDb, whySkipped } from "../../scripts/foundationDb.mjs"
import { startCluster } from "../../test/backend/foundationdb/throwawayCluster.ts"
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"
import { slowSyncEnvironment, startDelayProxy } from "./slowdowns.ts"

interface Conditions {
  /** A temporary folder on the disk to measure, which every user can read. */
  readonly folder: string
  readonly slowSyncMillis: number
  readonly delayMillis: number
}

export interface Store {
  readonly kind: "postgres" | "sqlite" | "foundationdb"
  readonly title: string
  /** Environment variables for the processes that open the store. */
  readonly variables: NodeJS.ProcessEnv
  /** Returns the address of a store for one deployment. */
  readonly create: () => Promise<string>
  /** On PostgreSQL, returns the number of bytes that the server has written to its WAL. */
  readonly walBytes?: () => Promise<number>
  readonly stop: () => Promise<void>
}

export const uniqueName = (): string => `fleet_${randomBytes(6).toString("hex")}`

const syncVariables = ({ folder, slowSyncMillis }: Conditions): NodeJS.ProcessEnv =>
  slowSyncMillis === 0 ? {} : slowSyncEnvironment(folder, 1_000 * slowSyncMillis)

const delayedPort = async ({ delayMillis, folder }: Conditions, port: number): Promise<number> =>
  delayMillis === 0 ? port : startDelayProxy(folder, port, 1_000 * delayMillis)

/** Uses a database per deployment, because a notification wakes every connection that listens in its database. */
const connectPostgres = async (url: string, stopServer = () => {}): Promise<Store> => {
  const admin = new Client(url)
  await admin.connect()
  const databases: Array<string> = []
  const { rows } = await admin.query("SHOW server_version")
  return {
    kind: "postgres",
    title: `PostgreSQL ${parseInt(rows[0].server_version)}`,
    variables: {},
    create: async () => {
      const name = uniqueName()
      await admin.query(`CREATE DATABASE ${name}`)
      databases.push(name)
      return Object.assign(new URL(url), { pathname: name }).href
    },
    walBytes: async () => Number((await admin.query("SELECT pg_current_wal_insert_lsn() - '0/0' AS n")).rows[0].n),
    stop: async () => {
      for (const name of databases) await admin.query(`DROP DATABASE ${name} WITH (FORCE)`)
      await admin.end()
      stopServer()
    }
  }
}

const startPostgres = async (conditions: Conditions): Promise<Store> => {
  const settings = ["max_connections=300", "shared_buffers=128MB"]
  const server = await startServer(settings, conditions.folder, syncVariables(conditions))
  const port = await delayedPort(conditions, server.port)
  return connectPostgres(Object.assign(new URL(server.url), { port }).href, server.stop)
}

const startSqlite = async (conditions: Conditions): Promise<Store> => ({
  kind: "sqlite",
  title: "SQLite",
  variables: syncVariables(conditions),
  create: async () => `sqlite:${path.join(fs.mkdtempSync(path.join(conditions.folder, "sqlite-")), "fleet.db")}`,
  stop: async () => {}
})

const connectFoundationDb = (clusterFile: string, stopServer = () => {}): Store => ({
  kind: "foundationdb",
  title: "FoundationDB",
  variables: {},
  create: async () => `fdb:${clusterFile}`,
  stop: async () => stopServer()
})

const startFoundationDb = async (conditions: Conditions): Promise<Store> => {
  const found = findFoundationDb()
  if (found.fdbserver === undefined) throw new Error(`Cannot start FoundationDB: ${whySkipped() ?? "use fdb:FILE"}`)
  const cluster = await startCluster(found, {
    variables: syncVariables(conditions),
    proxy: (port) => delayedPort(conditions, port)
  })
  return connectFoundationDb(cluster.clusterFile, cluster.stop)
}

/** The stores that can be started on this machine. SQLite has no network to delay. */
export const defaultStores = (delayMillis: number): Array<string> => [
  "postgres",
  ...delayMillis === 0 ? ["sqlite"] : [],
  ...whySkipped() === undefined && findFoundationDb().fdbserver !== undefined ? ["foundationdb"] : []
]

const openStore = async (name: string, conditions: Conditions): Promise<Store> => {
  if (name === "postgres") return startPostgres(conditions)
  if (name === "foundationdb") return startFoundationDb(conditions)
  if (name === "sqlite" && conditions.delayMillis > 0) throw new Error("--delay does not apply to SQLite")
  if (name === "sqlite") return startSqlite(conditions)
  if (conditions.slowSyncMillis + conditions.delayMillis > 0) {
    throw new Error("--slow-sync and --delay need a store that the benchmark starts")
  }
  if (name.startsWith("fdb:")) return connectFoundationDb(name.slice("fdb:".length))
  if (/^postgres(ql)?:/.test(name)) return connectPostgres(name)
  throw new Error(`Unknown store "${name}". Use postgres, sqlite, foundationdb, a PostgreSQL URL or fdb:CLUSTER_FILE.`)
}

/** Opens, measures and stops each store in turn. Its files are in a temporary folder within `folder`. */
export const forEachStore = async (
  options: Partial<Conditions> & { readonly store: ReadonlyArray<string>; readonly folder: string },
  measure: (store: Store) => Promise<void>
): Promise<void> => {
  const { delayMillis = 0, slowSyncMillis = 0 } = options
  fs.mkdirSync(options.folder, { recursive: true })
  const folder = fs.mkdtempSync(path.resolve(options.folder, "bench-stores-"))
  fs.chmodSync(folder, 0o755)
  process.once("exit", () => fs.rmSync(folder, { recursive: true, force: true, maxRetries: 10 }))
  // Without a listener, these signals would skip the exit listeners that stop the stores.
  for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1))
  const slowdowns = [
    ...slowSyncMillis > 0 ? [`syncs + ${slowSyncMillis} ms`] : [],
    ...delayMillis > 0 ? [`round trips + ${delayMillis} ms`] : []
  ]
  for (const name of options.store) {
    const store = await openStore(name, { folder, slowSyncMillis, delayMillis })
    await measure({ ...store, title: [store.title, ...slowdowns].join(", ") }).finally(store.stop)
  }
}
