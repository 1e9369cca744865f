import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import type { Environment } from "../support/benchmark.ts"
import { kill } from "../support/processes.ts"

const PROGRAM = `../node_modules/@restatedev/restate-server-${process.platform}-${process.arch}/bin/restate-server`

/** Starts one Restate node, which by default syncs its log before it replies. Returns the folder of its Unix sockets. */
export const startRestate = async ({ cleanUp, folder, variables }: Environment): Promise<string> => {
  // The process with the handlers inherits this. By default, it would log every invocation.
  process.env.RESTATE_LOGGING = "ERROR"
  const data = fs.mkdtempSync(path.join(folder, "r"))
  const args = ["--base-dir", data, "--node-name", "one", "--listen-mode", "unix"]
  const env = { ...process.env, ...variables, RESTATE_DISABLE_TELEMETRY: "true" }
  const server = spawn(path.join(import.meta.dirname, PROGRAM), args, { env, stdio: "ignore" })
  await once(server, "spawn")
  cleanUp.adopt(server, kill)
  process.prependOnceListener("exit", () => server.kill("SIGKILL"))
  return path.join(data, "one")
}
