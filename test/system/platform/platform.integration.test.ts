/** The library must not patch JavaScript, Node.js or Effect, not even for a moment. */
import { execFile } from "node:child_process"
import * as path from "node:path"
import { promisify } from "node:util"
import { expect, it } from "vitest"
import { freshSchema, server } from "../../backend/postgres/support.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { NIGHTLY } from "../../support/tier.ts"

const folder = temporaryFolder()

const runApplication = async (mode: "watched" | "frozen", ...flags: Array<string>) => {
  const postgres = JSON.stringify({ url: server.url, schema: freshSchema() })
  const args = [path.join(import.meta.dirname, "main.ts"), mode, path.join(folder, `${mode}.db`), postgres]
  // The preloaded module of the tests replaces `Math.random`.
  const env = { ...process.env, NODE_OPTIONS: "--conditions=effect-dgen-source" }
  return JSON.parse((await promisify(execFile)(process.execPath, [...flags, ...args], { env })).stdout)
}

const result = {
  secret: "secret server workflow",
  length: "secret".length,
  job: "finished",
  dashboard: 200,
  servers: 1
}
const results = [result, result, result]

it(
  "using the library changes nothing of JavaScript, Node.js or Effect, and adds one symbol to the global object",
  async () => {
    expect(await runApplication("watched")).toEqual({ results, changes: ["globalThis: Symbol(effect-dgen)"] })
  },
  120_000
)

it("the library works if the built-in objects are frozen", NIGHTLY, async () => {
  expect(await runApplication("frozen", "--frozen-intrinsics")).toEqual({ results })
})
