// Installs missing dependencies, then runs a command with their programs on the PATH, so that a fresh clone needs no set-up.
//
//   node scripts/run.mjs vitest run
import { existsSync, mkdirSync, rmSync, statSync, symlinkSync } from "node:fs"
import { delimiter, dirname, join } from "node:path"
import { fileURLToPath } from "node:url"
import { findFoundationDb, withLibrary } from "./foundationDb.mjs"
import { runCommand } from "./portable.mjs"

const root = dirname(dirname(fileURLToPath(import.meta.url)))
const bin = join(root, "node_modules", ".bin")
const installed = join(root, "node_modules", ".package-lock.json")

const run = (command, args, env) => runCommand(command, args, { cwd: root, env, stdio: "inherit" })

const needsInstall = () =>
  !existsSync(installed) || statSync(installed).mtimeMs < statSync(join(root, "package-lock.json")).mtimeMs

if (needsInstall()) {
  console.log("Installing missing dependencies ...")
  // `npm ci` would first delete node_modules, which another command may be using.
  const install = existsSync(installed) ? ["install", "--no-save"] : ["ci"]
  const result = run("npm", [...install, "--no-audit", "--no-fund", "--loglevel=error"], process.env)
  if (result.status !== 0) process.exit(result.status ?? 1)
}

// npm does not install optional peer dependencies, so `foundationdb` is installed in a separate folder and linked. Its
// install script is skipped: the package ships a prebuilt binary, and the script only rebuilds it if it does not load.
const found = findFoundationDb()
if (found.missing === undefined && found.needsPackage) {
  const folder = join(root, "node_modules", ".cache", "foundationdb")
  const flags = ["--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
  mkdirSync(folder, { recursive: true })
  const result = run("npm", ["install", "--prefix", folder, ...flags, "foundationdb@2"], process.env)
  if (result.status === 0) {
    const link = join(root, "node_modules", "foundationdb")
    // Remove a dangling link from an earlier installation.
    rmSync(link, { force: true, recursive: true })
    symlinkSync(join(folder, "node_modules", "foundationdb"), link, "junction")
  }
}

const [command, ...args] = process.argv.slice(2)
const result = run(
  command,
  args,
  withLibrary({
    ...process.env,
    PATH: `${bin}${delimiter}${process.env.PATH ?? ""}`,
    // TSTyche needs the compiler API, which TypeScript 7 lacks. Without this setting it downloads another version.
    TSTYCHE_TYPESCRIPT_MODULE: "typescript-6"
  })
)
if (result.error) console.error(`Cannot run ${command}: ${result.error.message}`)
process.exit(result.status ?? 1)
