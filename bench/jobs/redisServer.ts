import { spawn, spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { freePort } from "../../test/support/freePort.ts"
import type { Environment } from "../support/benchmark.ts"
import { kill } from "../support/processes.ts"

const PROGRAM = "redis-server"
const START_TIMEOUT_MILLIS = 30_000

const SETTINGS = {
  "bind": "127.0.0.1",
  // Redis then syncs its log before it replies, as the other systems do.
  "appendonly": "yes",
  "appendfsync": "always",
  // BullMQ's guide "Going to production" requires this.
  "maxmemory-policy": "noeviction",
  // No contender pays for a snapshot or a rewrite of the log. PostgreSQL's WAL may grow as large.
  "save": "",
  "auto-aof-rewrite-min-size": "8gb"
}

/** Returns the name and the version of the installed Redis. Throws if there is none. */
export const describeRedis = (): string => {
  const version = spawnSync(PROGRAM, ["--version"], { encoding: "utf8" }).stdout?.match(/ v=(\S+)/)?.[1]
  if (version !== undefined) return `${PROGRAM}@${version}`
  throw new Error(
    `BullMQ needs ${PROGRAM} on the PATH. Install it (on Debian: apt-get install redis-server), ` +
      "or select other contenders with --only."
  )
}

/** Starts a temporary Redis server, and returns its port. */
export const startRedis = async ({ cleanUp, folder, variables }: Environment): Promise<number> => {
  const port = await freePort()
  const settings = { ...SETTINGS, port, dir: fs.mkdtempSync(path.join(folder, "redis")) }
  const args = Object.entries(settings).flatMap(([name, value]) => [`--${name}`, `${value}`])
  const server = spawn(PROGRAM, args, { env: { ...process.env, ...variables }, stdio: ["ignore", "pipe", "inherit"] })
  cleanUp.adopt(server, kill)
  process.prependOnceListener("exit", () => server.kill("SIGKILL"))
  return new Promise((resolve, reject) => {
    let log = ""
    const fail = () => reject(new Error(`Redis did not start:\n${log}`))
    setTimeout(fail, START_TIMEOUT_MILLIS).unref()
    server.on("error", reject).on("close", fail).stdout.on("data", (chunk) => {
      log += chunk
      if (log.includes("Ready to accept connections")) resolve(port)
    })
  })
}
