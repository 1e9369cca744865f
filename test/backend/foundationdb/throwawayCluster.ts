/** Temporary FoundationDB clusters for tests, each with its own directory and free ports. */
import { Effect } from "effect"
import { execFile, spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { promisify } from "node:util"
import { findFoundationDb, type Found, whySkipped } from "../../../scripts/foundationDb.mjs"
import { freePort } from "../../support/freePort.ts"

/** Timeout of a command of `fdbcli`, in seconds. It allows for a busy machine. */
const COMMAND_SECONDS = 60

const MAX_COORDINATORS = 3

interface Restartable {
  /** Sends SIGKILL and waits for the exit. Acknowledged commits remain on disk. */
  readonly kill: () => Promise<void>
  /** Restarts after `kill`. */
  readonly start: () => void
}

export interface ServerProcess extends Restartable {
  readonly address: string
  readonly signal: (signal: NodeJS.Signals) => void
}

export interface Cluster extends Restartable {
  readonly clusterFile: string
  readonly servers: ReadonlyArray<ServerProcess>
  /** Runs a command of `fdbcli` and returns its output. */
  readonly command: (command: string) => Promise<string>
  /** Kills the cluster and deletes its directory. */
  readonly stop: () => void
}

export interface ClusterOptions {
  readonly processes?: number
  readonly redundancy?: "single" | "double"
  readonly knobs?: Readonly<Record<string, number>>
}

const startServer = (program: string, address: string, flags: ReadonlyArray<string>): ServerProcess => {
  // The cluster places the copies of a key on different machines, so each process claims to be one.
  const identity = ["--public-address", address, "--listen-address", address, "--machine-id", address]
  const start = () => spawn(program, [...identity, ...flags, "--parentpid", String(process.pid)], { stdio: "ignore" })
  let child = start()
  return {
    address,
    signal: (signal) => child.kill(signal),
    kill: async () => {
      const wasRunning = child.kill("SIGKILL")
      if (wasRunning) await once(child, "exit")
    },
    start: () => {
      child = start()
    }
  }
}

/** Starts a cluster, by default of one process. It stops when this process exits, at the latest. */
export const startCluster = async (
  found: Found = findFoundationDb(),
  { knobs = {}, processes = 1, redundancy = "single" }: ClusterOptions = {}
): Promise<Cluster> => {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "effect-dgen-fdb-"))
  const addresses = await Promise.all(Array.from({ length: processes }, async () => `127.0.0.1:${await freePort()}`))
  const clusterFile = path.join(folder, "fdb.cluster")
  const coordinators = addresses.slice(0, MAX_COORDINATORS).join(",")
  fs.writeFileSync(clusterFile, `test:${path.basename(folder).replace(/\W/g, "")}@${coordinators}`)
  const knobFlags = Object.entries(knobs).map(([name, value]) => `--knob_${name}=${value}`)
  const servers = addresses.map((address, index) => {
    const files = ["--cluster-file", clusterFile, "--datadir", path.join(folder, `data${index}`), "--logdir", folder]
    return startServer(found.fdbserver!, address, [...files, ...knobFlags])
  })
  const stop = () => {
    for (const server of servers) server.signal("SIGKILL")
    fs.rmSync(folder, { recursive: true, force: true, maxRetries: 3 })
  }
  const command = async (text: string) => {
    const flags = ["-C", clusterFile, "--exec", text, "--timeout", String(COMMAND_SECONDS)]
    const { stdout } = await promisify(execFile)(found.fdbcli!, flags)
    return stdout
  }
  process.once("exit", stop)
  try {
    await command(`configure new ${redundancy} memory`)
  } catch (cause) {
    stop()
    throw cause
  }
  return {
    clusterFile,
    servers,
    command,
    stop,
    kill: async () => {
      await Promise.all(servers.map((server) => server.kill()))
    },
    start: () => servers.forEach((server) => server.start())
  }
}

/** Starts a cluster that stops with the scope. */
export const scopedCluster = (options?: ClusterOptions) =>
  Effect.acquireRelease(
    Effect.promise(() => startCluster(findFoundationDb(), options)),
    ({ stop }) => Effect.sync(stop)
  )

/** The reason why a test cannot use a cluster of its own, or `undefined` if it can. */
export const whyNoOwnCluster = (): string | undefined => {
  const found = findFoundationDb()
  return found.clusterFile === undefined ? whySkipped(found) : "needs its own cluster, but FDB_CLUSTER_FILE is set"
}
