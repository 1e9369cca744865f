// Helpers for the checks of the packed package.
import { mkdtempSync, readdirSync, rmSync } from "node:fs"
import { tmpdir } from "node:os"
import { join } from "node:path"
import { runCommand } from "../portable.mjs"

/** A temporary folder that is removed when the process exits. */
export const folder = mkdtempSync(join(tmpdir(), "effect-dgen-pack-"))
process.on("exit", () => rmSync(folder, { recursive: true, force: true }))

/** Runs a command and returns its output. Throws if it fails. */
export const run = (title, command, args, cwd = process.cwd()) => {
  const result = runCommand(command, args, { cwd, encoding: "utf8", timeout: 10 * 60_000 })
  if (result.status !== 0) {
    throw new Error(`${title} failed\n${result.stdout}\n${result.stderr}`, { cause: result.error })
  }
  return result.stdout
}

export const install = (project, ...packages) =>
  run("npm install", "npm", ["install", "--no-audit", "--no-fund", "--loglevel=error", ...packages], project)

/** Builds and packs the package, and returns the path of the tarball. */
export const pack = () => {
  run("npm pack", "npm", ["pack", "--pack-destination", folder, "--loglevel=error"])
  return join(folder, readdirSync(folder).find((name) => name.endsWith(".tgz")))
}
