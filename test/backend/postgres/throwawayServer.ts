/**
 * A temporary PostgreSQL server for tests and benchmarks, with its own directory and a free port, and its standbys and
 * backups. A server stops when this process exits, at the latest.
 */
import { Effect, type Scope } from "effect"
import { type ChildProcess, execFile, execFileSync, spawn, spawnSync } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { promisify } from "node:util"
import { Client } from "pg"
import { fastestFolder, MEMORY_FOLDER } from "../../support/fastestFolder.ts"
import { freePort } from "../../support/freePort.ts"
import { program } from "./programs.ts"

/** User and group id of the server when the tests run as root, because PostgreSQL does not run as root. */
const UNPRIVILEGED_ID = 65_534

export const asUser = process.getuid?.() === 0 ? { uid: UNPRIVILEGED_ID, gid: UNPRIVILEGED_ID } : {}

const WAIT_TIMEOUT_MILLIS = 60_000

export interface Database {
  readonly url: string
  readonly port: number
  /** The name of the database in `url`. */
  readonly database: string
  /** Runs SQL statements as the superuser and returns the rows of the last one. */
  readonly run: (text: string) => Promise<Array<any>>
}

export interface Server extends Database {
  /** Holds the data directory `data`, the log `server.log` and the backups. */
  readonly folder: string
  /** Kills all of the server's processes with SIGKILL. */
  readonly kill: () => Promise<void>
  /** Restarts the server and waits until it accepts queries. */
  readonly start: () => Promise<void>
  /** Shuts the server down cleanly. It can be restarted. */
  readonly end: () => Promise<void>
  /** Kills the server and deletes its directory. */
  readonly stop: () => void
  /** Takes a base backup of the running server, and returns its directory. */
  readonly backUp: () => Promise<string>
  /** Shuts the server down, copies its data directory and restarts it. Returns the directory of the copy. */
  readonly coldCopy: () => Promise<string>
  /**
   * Kills the server and restarts it, on the same port, from a copy of a backup. A "point-in-time" restore starts a new
   * WAL timeline. A "snapshot" restore looks like crash recovery and keeps the timeline, as a disk snapshot does.
   */
  readonly restore: (backup: string, kind?: "point-in-time" | "snapshot") => Promise<void>
}

export interface Standby extends Server {
  /** Waits until the standby has replayed everything that the primary has written so far. */
  readonly catchUp: () => Promise<void>
  /** Catches up and disconnects from the primary, so that a promotion loses exactly the later commits. */
  readonly disconnect: () => Promise<void>
  /** Connects to the primary again and catches up. */
  readonly reconnect: () => Promise<void>
  /** Makes the standby a primary, and waits until it accepts writes. */
  readonly promote: () => Promise<void>
}

const environment = { ...process.env, LC_ALL: "C", TZ: "UTC" }

/** Runs a program as the server's user. */
const runAsUser = (file: string, ...args: Array<string>) =>
  promisify(execFile)(file, args, { env: environment, cwd: os.tmpdir(), ...asUser })

const giveToUser = (file: string) => {
  if ("uid" in asUser) fs.chownSync(file, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
}

const createSignalFile = (file: string) => {
  fs.writeFileSync(file, "")
  giveToUser(file)
}

const copyData = (from: string, to: string) => {
  fs.cpSync(from, to, { recursive: true })
  fs.chmodSync(to, 0o700)
  for (const entry of [".", ...fs.readdirSync(to, { recursive: true, encoding: "utf8" })]) {
    giveToUser(path.join(to, entry))
  }
}

/** In a Vitest run, `globalSetup.ts` provides an unused data directory, because copying one is faster than `initdb`. */
const initializeData = async (data: string) => {
  const template = process.env.EFFECT_DGEN_POSTGRES_TEMPLATE
  if (template !== undefined) return copyData(template, data)
  await runAsUser(program("initdb"), ..."-U postgres -A trust -E UTF8 --locale=C --no-sync -D".split(" "), data)
}

const pollUntil = async (what: string, isDone: () => Promise<boolean>) => {
  const limit = Date.now() + WAIT_TIMEOUT_MILLIS
  while (!await isDone()) {
    if (Date.now() > limit) throw new Error(`Timed out waiting until ${what}`)
    await new Promise((resolve) => setTimeout(resolve, 20))
  }
}

const untilTrue = (server: Pick<Server, "run">, condition: string) =>
  pollUntil(condition, async () => (await server.run(`SELECT ${condition} AS holds`))[0].holds)

/** Changes a setting of a running server. The change survives a restart. */
export const setSetting = async (server: Server, name: string, value: string): Promise<void> => {
  await server.run(`ALTER SYSTEM SET ${name} = '${value}'`)
  await server.run("SELECT pg_reload_conf()")
  await untilTrue(server, `current_setting('${name}') = '${value}'`)
}

const baseBackup = (port: number, to: string) =>
  runAsUser(
    program("pg_basebackup"),
    ...`-h 127.0.0.1 -p ${port} -U postgres --checkpoint=fast --no-sync --no-manifest -D`.split(" "),
    to
  )

/**
 * Starts a server. `settings` are additional PostgreSQL settings, such as `max_connections=20`. `variables` are added
 * to the server's environment.
 */
export const startServer = (
  settings: ReadonlyArray<string> = [],
  parentFolder = fastestFolder(),
  variables: NodeJS.ProcessEnv = {}
): Promise<Server> => startOn(settings, parentFolder, initializeData, variables)

/**
 * Starts a standby of the running server `primary`. Once a standby is synchronous, the primary's commits wait while that
 * standby is disconnected or stopped.
 */
export const startStandby = async (
  primary: Server,
  replication: "synchronous" | "asynchronous" = "synchronous"
): Promise<Standby> => {
  const standby = await startOn([], fastestFolder(), async (data) => {
    await baseBackup(primary.port, data)
    createSignalFile(path.join(data, "standby.signal"))
  })
  const name = `standby_${standby.port}`
  const catchUp = async () => {
    const [{ lsn }] = await primary.run("SELECT pg_current_wal_flush_lsn() AS lsn")
    await untilTrue(standby, `pg_last_wal_replay_lsn() >= '${lsn}'`)
  }
  const reconnect = async () => {
    const connection = `host=127.0.0.1 port=${primary.port} user=postgres application_name=${name}`
    await setSetting(standby, "primary_conninfo", connection)
    await catchUp()
  }
  // The backup includes the primary's settings.
  await setSetting(standby, "synchronous_standby_names", "")
  await setSetting(standby, "wal_retrieve_retry_interval", "50ms")
  await setSetting(primary, "wal_keep_size", "128MB")
  await reconnect()
  if (replication === "synchronous") {
    await setSetting(primary, "synchronous_standby_names", name)
    await untilTrue(primary, "EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')")
  }
  return {
    ...standby,
    catchUp,
    reconnect,
    disconnect: async () => {
      await catchUp()
      await setSetting(standby, "primary_conninfo", "")
      await untilTrue(standby, "NOT EXISTS (SELECT FROM pg_stat_wal_receiver)")
    },
    promote: async () => {
      await standby.run("SELECT pg_promote(wait => false)")
      await untilTrue(standby, "NOT pg_is_in_recovery()")
    }
  }
}

/** Starts a server or a standby that stops when the scope closes: `scopedServer(() => startStandby(primary))`. */
export const scopedServer = <S extends Server>(start: () => Promise<S>): Effect.Effect<S, never, Scope.Scope> =>
  Effect.acquireRelease(Effect.promise(start), ({ stop }) => Effect.sync(stop))

const runOn = (url: string) => async (text: string) => {
  const client = new Client({ connectionString: url })
  client.on("error", () => {})
  await client.connect()
  try {
    const result = await client.query(text)
    return (Array.isArray(result) ? result.at(-1) : result).rows
  } finally {
    await client.end().catch(() => {})
  }
}

/** Addresses a database on a port of this machine, as the superuser. */
export const databaseAt = (port: number, database: string): Database => {
  const url = `postgres://postgres@127.0.0.1:${port}/${database}`
  return { url, port, database, run: runOn(url) }
}

const hasExited = (child: ChildProcess) => child.exitCode !== null || child.signalCode !== null

const killWithChildren = (postmaster: ChildProcess) => {
  if (hasExited(postmaster)) return
  if (process.platform === "win32") {
    spawnSync("taskkill", ["/pid", String(postmaster.pid), "/t", "/f"])
    return
  }
  // A stopped postmaster forks no process that the list would miss.
  postmaster.kill("SIGSTOP")
  const found = spawnSync("pgrep", ["-P", String(postmaster.pid)], { encoding: "utf8" }).stdout ?? ""
  for (const pid of found.split(/\s+/).filter((pid) => pid !== "")) {
    try {
      process.kill(Number(pid), "SIGKILL")
    } catch {
      // The process has already exited.
    }
  }
  postmaster.kill("SIGKILL")
}

/** Unlike Node.js, `pg_ctl` can also send a signal on Windows. */
const shutDown = ({ pid }: ChildProcess) =>
  execFileSync(program("pg_ctl"), ["kill", "INT", String(pid)], { cwd: os.tmpdir(), ...asUser })

/** Controls the processes of a server whose data directory is in `folder`. */
const makeControls = (folder: string, settings: Array<string>, env: NodeJS.ProcessEnv, run: Server["run"]) => {
  const [data, logFile] = [path.join(folder, "data"), path.join(folder, "server.log")]
  const args = ["-D", data, ...settings.flatMap((setting) => ["-c", setting])]
  let postmaster: ChildProcess | undefined
  const launch = () => {
    fs.rmSync(path.join(data, "postmaster.pid"), { force: true })
    const log = fs.openSync(logFile, "a")
    postmaster = spawn(program("postgres"), args, { stdio: ["ignore", log, log], env, cwd: folder, ...asUser })
    fs.closeSync(log)
  }
  const exitAfter = (signal: (child: ChildProcess) => void) => async () => {
    if (postmaster === undefined || hasExited(postmaster)) return
    signal(postmaster)
    await once(postmaster, "exit")
  }
  const start = async () => {
    const isRestart = postmaster !== undefined
    if (postmaster === undefined || hasExited(postmaster)) launch()
    await pollUntil("the server accepts queries", () => {
      if (hasExited(postmaster!)) {
        // A restart fails until the last process of the killed server has released the shared memory.
        if (!isRestart) throw new Error("The server exited")
        launch()
      }
      return run("SELECT").then(() => true, () => false)
    }).catch((cause) => {
      throw new Error(`PostgreSQL failed to start: ${fs.readFileSync(logFile, "utf8").slice(-4000)}`, { cause })
    })
  }
  const stop = () => {
    process.off("exit", stop)
    if (postmaster !== undefined) killWithChildren(postmaster)
    fs.rmSync(folder, { recursive: true, force: true, maxRetries: 10, retryDelay: 50 })
  }
  process.once("exit", stop)
  return { start, stop, kill: exitAfter(killWithChildren), end: exitAfter(shutDown) }
}

const startOn = async (
  settings: ReadonlyArray<string>,
  parentFolder: string,
  createData: (data: string) => Promise<unknown>,
  variables: NodeJS.ProcessEnv = {}
): Promise<Server> => {
  const folder = fs.mkdtempSync(path.join(parentFolder, "effect-dgen-pg-"))
  fs.chmodSync(folder, 0o755)
  giveToUser(folder)
  const data = path.join(folder, "data")
  await createData(data).catch((error) => {
    fs.rmSync(folder, { recursive: true, force: true })
    throw error
  })
  const port = await freePort()
  const database = databaseAt(port, "postgres")
  const options = ["listen_addresses=127.0.0.1", `port=${port}`, "unix_socket_directories=", "shared_buffers=64MB"]
  // A killed server would leave its shared memory segments behind. As files in the data directory, they are deleted with it.
  if (parentFolder === MEMORY_FOLDER) options.push("dynamic_shared_memory_type=mmap")
  const controls = makeControls(folder, [...options, ...settings], { ...environment, ...variables }, database.run)
  await controls.start()
  let backups = 0
  return {
    ...controls,
    ...database,
    folder,
    coldCopy: async () => {
      const copy = path.join(folder, `backup-${++backups}`)
      await controls.end()
      copyData(data, copy)
      await controls.start()
      return copy
    },
    backUp: async () => {
      const backup = path.join(folder, `backup-${++backups}`)
      await baseBackup(port, backup)
      return backup
    },
    restore: async (backup, kind = "point-in-time") => {
      await controls.kill()
      await fs.promises.rm(data, { recursive: true, maxRetries: 10 })
      copyData(backup, data)
      if (kind === "point-in-time") {
        // There is no WAL archive, so recovery ends where the backup ends.
        fs.appendFileSync(path.join(data, "postgresql.auto.conf"), "restore_command = 'false'\n")
        createSignalFile(path.join(data, "recovery.signal"))
      }
      await controls.start()
      await untilTrue(database, "NOT pg_is_in_recovery()")
    }
  }
}
