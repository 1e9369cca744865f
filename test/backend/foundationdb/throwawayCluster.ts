/** A temporary single-process FoundationDB cluster for tests, with its own directory and a free port. */
import { execFileSync, spawn } from "node:child_process"
import * as fs from "node:fs"
import * as net from "node:net"
import * as os from "node:os"
import * as path from "node:path"
import { findFoundationDb, type Found } from "../../../scripts/foundationDb.mjs"

/** Timeout for creating the database, in seconds. It allows for a busy machine. */
const CONFIGURE_SECONDS = 60

const freePort = (): Promise<number> =>
  new Promise((resolve) => {
    const server = net.createServer().listen(0, "127.0.0.1", () => {
      const { port } = server.address() as net.AddressInfo
      server.close(() => resolve(port))
    })
  })

export interface Cluster {
  readonly clusterFile: string
  /** Kills the cluster and deletes its directory. */
  readonly stop: () => void
  /** Kills the server process with SIGKILL. Acknowledged commits remain on disk. */
  readonly kill: () => Promise<void>
  /** Restarts the server process. */
  readonly start: () => void
}

/** Starts a single-process cluster. It stops when this process exits, at the latest. */
export const startCluster = async (found: Found = findFoundationDb()): Promise<Cluster> => {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "effect-dgen-fdb-"))
  const port = await freePort()
  const address = `127.0.0.1:${port}`
  const clusterFile = path.join(folder, "fdb.cluster")
  fs.writeFileSync(clusterFile, `test:${path.basename(folder).replace(/\W/g, "")}@${address}`)
  const where = ["--cluster-file", clusterFile, "--public-address", address, "--listen-address", address]
  const files = ["--datadir", path.join(folder, "data"), "--logdir", folder]
  const start = () =>
    spawn(found.fdbserver!, where.concat(files, "--parentpid", String(process.pid)), { stdio: "ignore" })
  let server = start()
  const stop = () => {
    server.kill("SIGKILL")
    fs.rmSync(folder, { recursive: true, force: true })
  }
  process.once("exit", stop)
  try {
    const make = ["--exec", "configure new single memory", "--timeout", String(CONFIGURE_SECONDS)]
    execFileSync(found.fdbcli!, ["-C", clusterFile, ...make], { stdio: "pipe" })
  } catch (cause) {
    stop()
    throw cause
  }
  return {
    clusterFile,
    stop,
    kill: () =>
      new Promise((resolve) => {
        server.once("exit", () => resolve())
        server.kill("SIGKILL")
      }),
    start: () => {
      server = start()
    }
  }
}
