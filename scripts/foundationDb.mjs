// Finds FoundationDB for the tests and examples. They need the client library, and either an existing
// cluster (FDB_CLUSTER_FILE) or fdbserver and fdbcli to start a temporary one.
//
//   node scripts/foundationDb.mjs   prints whether FoundationDB was found, or why its suites are skipped
import { existsSync } from "node:fs"
import { delimiter, dirname, join } from "node:path"
import { fileURLToPath } from "node:url"

const root = dirname(dirname(fileURLToPath(import.meta.url)))
const libraryName = process.platform === "darwin" ? "libfdb_c.dylib" : "libfdb_c.so"
// Name of the environment variable that lists the directories to search for shared libraries.
const libraryPath = process.platform === "darwin" ? "DYLD_LIBRARY_PATH" : "LD_LIBRARY_PATH"

/** Installation folders to search when FDB_HOME is not set. */
const HOMES = ["/opt/foundationdb", "/usr/local/foundationdb"]

/** Folders that the dynamic loader searches by default. */
const SYSTEM_LIBRARIES = ["/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/lib/x86_64-linux-gnu"]

const findFile = (folders, name) => folders.map((folder) => join(folder, name)).find((file) => existsSync(file))

const splitPath = (value) => (value ?? "").split(delimiter).filter((folder) => folder !== "")

/**
 * Locates FoundationDB. The result has `clusterFile` for an existing cluster, or the paths `fdbserver` and `fdbcli` for
 * starting one. If neither is available, `missing` gives the reason. `library` is a folder to add to the loader's
 * search path. `needsPackage` is true if the npm package is not installed.
 */
export const findFoundationDb = (env = process.env) => {
  const homes = env.FDB_HOME === undefined ? HOMES : [env.FDB_HOME]
  const homeLibrary = findFile(homes.map((home) => join(home, "lib")), libraryName)
  const systemLibrary = findFile([...splitPath(env[libraryPath]), ...SYSTEM_LIBRARIES], libraryName)
  if (homeLibrary === undefined && systemLibrary === undefined) {
    return { missing: `no client library ${libraryName} was found` }
  }
  const library = homeLibrary === undefined ? undefined : dirname(homeLibrary)
  const needsPackage = !existsSync(join(root, "node_modules", "foundationdb", "package.json"))
  const client = { needsPackage, ...(library === undefined ? {} : { library }) }
  if (env.FDB_CLUSTER_FILE !== undefined) return { clusterFile: env.FDB_CLUSTER_FILE, ...client }
  const folders = [...homes.map((home) => join(home, "bin")), ...splitPath(env.PATH), "/usr/sbin", "/usr/local/bin"]
  const fdbserver = findFile(folders, "fdbserver")
  const fdbcli = findFile(folders, "fdbcli")
  return fdbserver === undefined || fdbcli === undefined
    ? { missing: "neither FDB_CLUSTER_FILE nor fdbserver and fdbcli (on the PATH or under FDB_HOME/bin) were found" }
    : { fdbserver, fdbcli, ...client }
}

/** The reason why the FoundationDB suites are skipped, or `undefined` if they can run. */
export const whySkipped = (found = findFoundationDb()) =>
  found.missing ?? (found.needsPackage
    ? "the package foundationdb is not installed: npm run test:all installs it"
    : undefined)

/** Adds the client library to the loader's search path. This affects only processes started with the result. */
export const withLibrary = (env, found = findFoundationDb(env)) =>
  found.library === undefined || splitPath(env[libraryPath]).includes(found.library)
    ? env
    : { ...env, [libraryPath]: [found.library, ...splitPath(env[libraryPath])].join(delimiter) }

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const why = whySkipped()
  console.log(why === undefined ? "FoundationDB was found" : `FoundationDB suites skipped: ${why}`)
}
