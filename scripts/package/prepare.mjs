// Builds the package when another project installs it from a Git URL, for which npm runs `prepare` but not `prepack`.
// npm also runs `prepare` whenever it installs the clone's own dependencies, as the first `npm start` does, and that needs
// no build. INIT_CWD tells the two apart: it is the folder in which npm was started.
import { existsSync, realpathSync } from "node:fs"
import { sep } from "node:path"
import { runCommand } from "../portable.mjs"

const folderOf = (path) => realpathSync.native(path) + sep
const isForAnotherProject = !folderOf(process.env.INIT_CWD ?? ".").startsWith(folderOf("."))

// `npm pack` runs this script after `prepack`, which has built the package already.
if (isForAnotherProject && !existsSync("dist/index.js")) {
  process.exit(runCommand("npm", ["run", "--silent", "build"], { stdio: "inherit" }).status ?? 1)
}
