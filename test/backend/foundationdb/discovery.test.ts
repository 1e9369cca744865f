import { assert, describe, it } from "@effect/vitest"
import * as fs from "node:fs"
import * as path from "node:path"
import { findFoundationDb, withLibrary } from "../../../scripts/foundationDb.mjs"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder()
const library = process.platform === "darwin" ? "libfdb_c.dylib" : "libfdb_c.so"

/** Creates a fake installation directory that contains the given files. */
const makeInstallation = (name: string, ...files: ReadonlyArray<string>): string => {
  const root = path.join(folder, name)
  for (const file of files) {
    fs.mkdirSync(path.dirname(path.join(root, file)), { recursive: true })
    fs.writeFileSync(path.join(root, file), "")
  }
  return root
}

describe("FoundationDB discovery", () => {
  it("discovery finds the server and library under FDB_HOME, and adds the library to the loader path once", () => {
    const root = makeInstallation("whole", "bin/fdbserver", "bin/fdbcli", `lib/${library}`)
    const env = { FDB_HOME: root, PATH: "", LD_LIBRARY_PATH: "/elsewhere", DYLD_LIBRARY_PATH: "/elsewhere" }
    const found = findFoundationDb(env)
    assert.strictEqual(found.missing, undefined)
    assert.strictEqual(found.fdbserver, path.join(root, "bin/fdbserver"))
    const loaderEnv = withLibrary(env, found)
    const value = process.platform === "darwin" ? loaderEnv.DYLD_LIBRARY_PATH : loaderEnv.LD_LIBRARY_PATH
    assert.strictEqual(value, `${path.join(root, "lib")}${path.delimiter}/elsewhere`)
    assert.deepStrictEqual(withLibrary(loaderEnv, found), loaderEnv)
  })

  it("discovery uses the cluster in FDB_CLUSTER_FILE instead of starting a server", () => {
    const env = {
      FDB_HOME: makeInstallation("client", `lib/${library}`),
      FDB_CLUSTER_FILE: "/some/fdb.cluster",
      PATH: ""
    }
    const found = findFoundationDb(env)
    assert.strictEqual(found.clusterFile, "/some/fdb.cluster")
    assert.strictEqual(found.fdbserver, undefined)
  })

  it("discovery reports which part of an installation is missing", () => {
    const found = findFoundationDb({ FDB_HOME: makeInstallation("empty", "bin/fdbserver"), PATH: "" })
    assert.match(found.missing!, /libfdb_c|fdbcli/)
  })
})
