// Installs the dependencies of a folder that is a package of its own, such as docs/site/ and bench/.
import { statSync } from "node:fs"
import { basename, join } from "node:path"
import { runCommand } from "./portable.mjs"

const modifiedAt = (file) => statSync(file, { throwIfNoEntry: false })?.mtimeMs ?? 0

/** Does nothing if the installation is newer than the lock file. Ends the process if npm fails. */
export const installIfNeeded = (folder) => {
  const installed = join(folder, "node_modules", ".package-lock.json")
  if (modifiedAt(installed) >= modifiedAt(join(folder, "package-lock.json"))) return
  console.log(`Installing the dependencies of ${basename(folder)}/ ...`)
  const args = ["ci", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
  const { status } = runCommand("npm", args, { cwd: folder, stdio: "inherit" })
  if (status !== 0) process.exit(status ?? 1)
}
