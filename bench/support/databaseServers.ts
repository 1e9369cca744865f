/** Runs the database servers that other libraries need, in temporary folders, for the duration of a benchmark. */
import { type ChildProcess, spawn } from "node:child_process"
import * as fs from "node:fs"
import * as net from "node:net"
import * as os from "node:os"
import * as path from "node:path"
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"

export interface Server {
  readonly socket: string
  readonly stop: () => Promise<void>
}

export interface Postgres {
  readonly connection: {
    readonly host: string
    readonly port: number
    readonly user: string
    readonly database: string
  }
  readonly stop: () => Promise<void>
}

const canConnect = (socket: string) =>
  new Promise<boolean>((resolve) => {
    const connection = net.connect(socket)
    connection.once("connect", () => {
      connection.destroy()
      resolve(true)
    })
    connection.once("error", () => resolve(false))
  })

/** Waits until a server process is ready. Stops the process and throws if it does not become ready. */
export const waitUntilReady = async (child: ChildProcess, folder: string, isReady: () => Promise<boolean>) => {
  for (let i = 0; i < 300; i++) {
    if (await isReady()) return
    if (child.exitCode !== null) break
    await new Promise((resolve) => setTimeout(resolve, 50))
  }
  await makeStop(child, folder)()
  throw new Error(`${child.spawnfile} did not start`)
}

/** Returns a function that stops a server process and deletes its folder. */
export const makeStop = (child: ChildProcess, folder: string) => async () => {
  if (child.exitCode === null) {
    const exited = new Promise((resolve) => child.once("exit", resolve))
    child.kill("SIGINT")
    await exited
  }
  fs.rmSync(folder, { recursive: true, force: true })
}

/** Starts PostgreSQL with its default durability: a commit is on disk before it is acknowledged. */
export const startPostgres = async (): Promise<Postgres> => {
  // Use a real disk, because a sync is free on an in-memory file system.
  const server = await startServer(["max_connections=200"], os.tmpdir())
  return { ...pgConnection(server.port), stop: () => Promise.resolve(server.stop()) }
}

/** Returns the `pg` connection options for a test server. */
export const pgConnection = (port: number) => ({
  connection: { host: "127.0.0.1", port, user: "postgres", database: "postgres" }
})

/** Starts Redis, configured to sync every write before acknowledging it. */
export const startRedis = async (): Promise<Server> => {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "bench-redis-"))
  const socket = path.join(folder, "redis.sock")
  const settings = ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--maxmemory-policy", "noeviction"]
  const child = spawn("redis-server", ["--port", "0", "--unixsocket", socket, "--dir", folder, ...settings], {
    stdio: "ignore"
  })
  await new Promise((resolve, reject) => {
    child.once("spawn", resolve)
    child.once("error", () => reject(new Error("redis-server was not found on the PATH")))
  })
  await waitUntilReady(child, folder, () => canConnect(socket))
  return { socket, stop: makeStop(child, folder) }
}
