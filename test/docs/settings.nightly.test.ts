/** Runs the documented programs that read their store from the environment, with the variable unset or empty. */
import { execFile } from "node:child_process"
import { promisify } from "node:util"
import { assert, expect, it } from "vitest"
import { root } from "./documents.ts"
import { snippets } from "./programs.ts"

const runNode = (args: ReadonlyArray<string>, variables: NodeJS.ProcessEnv) =>
  promisify(execFile)(process.execPath, args, { cwd: root, env: { ...process.env, ...variables } })

it("a listing that reads DATABASE_URL fails without it, and does not use PostgreSQL's default database", async () => {
  const listings = snippets.filter(({ code }) => /process\.env\W+DATABASE_URL/.test(code))
  assert.isNotEmpty(listings)
  for (const { code, location } of listings) {
    for (const DATABASE_URL of [undefined, ""]) {
      const run = runNode(["--input-type=module-typescript", "--eval", code], { DATABASE_URL })
      await expect(run, location).rejects.toMatchObject({
        stderr: expect.stringContaining("Error: DATABASE_URL is not set")
      })
    }
  }
})

it("the cluster example uses a temporary file, and not the default cluster, if FDB_CLUSTER_FILE is empty", async () => {
  const run = runNode(["examples/cluster/main.ts", "", "1"], { FDB_CLUSTER_FILE: "" })
  assert.match((await run).stdout, /^sqlite:.*cluster\.db, seed 1\n/)
})
