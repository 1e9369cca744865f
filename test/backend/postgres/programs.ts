/** Finds the PostgreSQL programs that are installed on this machine. */
import { spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"

export const NOT_INSTALLED = "PostgreSQL's server programs were not found. Install them (Debian and Ubuntu: "
  + "`apt-get install postgresql`, macOS: `brew install postgresql`), or set EFFECT_DGEN_POSTGRES to the directory "
  + "that contains `initdb`."

const candidates = (): Array<string> => {
  const named = process.env.EFFECT_DGEN_POSTGRES
  if (named !== undefined && named !== "") return [named]
  const configured = spawnSync("pg_config", ["--bindir"], { encoding: "utf8" }).stdout?.trim() ?? ""
  // Debian keeps the server programs off the PATH, in one directory per version.
  const debian = fs.globSync("/usr/lib/postgresql/*/bin").sort((a, b) => b.localeCompare(a, "en", { numeric: true }))
  return [configured, ...(process.env.PATH ?? "").split(path.delimiter), ...debian].filter((folder) => folder !== "")
}

/** A directory can hold only the client programs, or links to only some of the programs. */
const isComplete = (folder: string) =>
  ["postgres", "initdb", "pg_ctl", "pg_basebackup"].every((name) =>
    fs.existsSync(path.join(folder, process.platform === "win32" ? `${name}.exe` : name))
  )

/** The directory of the programs, or `undefined` if they are not installed. */
export const programFolder = candidates().find(isComplete)

/** Returns the path of a program, such as `initdb`. Throws if PostgreSQL is not installed. */
export const program = (name: string): string => {
  if (programFolder === undefined) throw new Error(NOT_INSTALLED)
  return path.join(programFolder, name)
}
