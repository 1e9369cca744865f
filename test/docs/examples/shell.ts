/** Runs documented shell commands as a reader would, in folders that no earlier command has touched. */
import { type ChildProcess, spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { onTestFinished, vi } from "vitest"
import { freePort } from "../../support/freePort.ts"
import { read, root } from "../documents.ts"

const IGNORED = [".git", ...read(".gitignore").trim().split("\n").map((pattern) => pattern.replace(/\/$/, ""))]

/** Copies what a clone has into `parent`, and links the installed dependencies. Returns the path of the copy. */
export const makeClone = (parent: string): string => {
  const clone = path.join(parent, "effect-dgen")
  const isTracked = (file: string) => !IGNORED.some((pattern) => path.matchesGlob(path.basename(file), pattern))
  fs.cpSync(root, clone, { recursive: true, filter: isTracked })
  fs.symlinkSync(path.join(root, "node_modules"), path.join(clone, "node_modules"))
  // With a newer lock file, the npm scripts would install into the linked folder.
  fs.utimesSync(path.join(clone, "package-lock.json"), 0, 0)
  return clone
}

/** The variables of the test run and of the machine that would change what a command does. */
const HIDDEN_VARIABLES = /^(VITEST|EFFECT_DGEN_(STORE|TENANT)|DATABASE_URL|\w+_STORE$|OPENAI_|npm_config_local_prefix)/

const ENVIRONMENT = {
  ...Object.fromEntries(Object.entries(process.env).filter(([name]) => !HIDDEN_VARIABLES.test(name))),
  NODE_OPTIONS: process.env["NODE_OPTIONS"]?.replaceAll("--conditions=effect-dgen-source", "")
}

const TIMEOUT_MILLIS = 280_000

const answers = (url: string, isAccepted: (status: number) => boolean) =>
  fetch(url, { redirect: "manual" }).then(({ status }) => isAccepted(status), () => false)

const stop = async (child: ChildProcess) => {
  if (child.exitCode !== null || child.signalCode !== null) return
  await Promise.all([once(child, "exit"), process.kill(-child.pid!, "SIGKILL")])
}

/**
 * Runs commands in order, and throws unless each exits with 0 or begins to serve HTTP, on `PORT` or at an address that it
 * prints. A server runs until the test ends, and stands for `localhost:3000` in the later commands.
 */
export const runCommands = async (folder: string, commands: ReadonlyArray<string>): Promise<void> => {
  let cwd = folder
  let address = "localhost:3000"
  for (const command of commands) {
    if (command.startsWith("cd ")) {
      cwd = path.resolve(cwd, command.slice("cd ".length))
      continue
    }
    const port = await freePort()
    const child = spawn(command.replace("localhost:3000", address).replace(/^curl /, "curl --fail "), {
      cwd,
      env: { ...ENVIRONMENT, PORT: `${port}` },
      shell: true,
      detached: true,
      stdio: ["ignore", "pipe", "pipe"]
    })
    onTestFinished(() => stop(child))
    let output = ""
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => output += data)
    const findOutcome = async () => {
      // A supervisor that restarts a crashed process never exits.
      if (child.signalCode !== null || /^Node\.js v|\] ERROR /m.test(output)) return "failed"
      if (child.exitCode !== null) return child.exitCode === 0 ? "ended" : "failed"
      if (await answers(`http://127.0.0.1:${port}`, (status) => status < 500)) return "serves on PORT"
      const printed = /http:\/\/(127\.0\.0\.1|localhost)[^\s;]*/.exec(output)?.[0]
      return printed !== undefined && (await answers(printed, (status) => status < 400)) && "serves"
    }
    const outcome = await vi.waitUntil(findOutcome, TIMEOUT_MILLIS).catch(() => "failed")
    if (outcome === "failed") throw new Error(`${command} has failed:\n${output}`)
    if (outcome === "serves on PORT") address = `127.0.0.1:${port}`
  }
}
