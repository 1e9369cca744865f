/** The library must not patch JavaScript, Node.js or Effect, not even for a moment, apart from the wrappers of decision 83. */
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

const CHANGES = [
  "Temporal.Duration.prototype: weeks",
  ...["randomBytes", "randomFillSync", "randomInt", "randomUUID", "randomUUIDv7"].map((name) => `crypto: ${name}`),
  ...["getRandomValues", "randomUUID"].map((name) => `globalThis.Crypto.prototype: ${name}`),
  "globalThis: Symbol(effect-dgen)"
]

it(
  "the library adds one global symbol, wraps the random functions of crypto and one getter of Temporal, and changes nothing else",
  async () => {
    expect(await runApplication("watched")).toEqual({ results, changes: CHANGES })
  },
  120_000
)

it("the library works if the built-in objects are frozen", NIGHTLY, async () => {
  expect(await runApplication("frozen", "--frozen-intrinsics")).toEqual({ results })
})
