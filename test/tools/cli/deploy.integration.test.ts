/** `deploy check` on PostgreSQL, with a role that may only read. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { type TransformOptions, transformSync } from "esbuild"
import { spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { fileURLToPath } from "node:url"
import { Client } from "pg"
import { beforeAll } from "vitest"
import { exitCodeFor } from "../../../src/internal/tools/cli/errors.ts"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { storeWork } from "../deployment/stored.ts"
import { run } from "./run.ts"

const SHOP = new URL("../deployment/shop.ts", import.meta.url)
const MAIN = fileURLToPath(new URL("../../../src/internal/tools/cli/main.ts", import.meta.url))

const folder = temporaryFolder()
const { url } = temporaryDatabase()
const reader = Object.assign(new URL(url), { username: "deploy_check", password: "hunter2" }).href

beforeAll(async () => {
  await Effect.runPromise(
    Effect.provide(storeWork, Layer.provide(Tenant.layer(["shop"]), PostgresBackend.layer({ url })))
  )
  const client = new Client(url)
  await client.connect()
  await client.query(`CREATE ROLE deploy_check LOGIN PASSWORD 'hunter2';
    GRANT USAGE ON SCHEMA effect_dgen TO deploy_check;
    GRANT SELECT ON ALL TABLES IN SCHEMA effect_dgen TO deploy_check`)
  await client.end()
})

const save = (name: string, source: string): string => {
  fs.writeFileSync(path.join(folder, name), source)
  return path.join(folder, name)
}

const command = (file: string, store = reader) => ["deploy", "check", file, "--store", store, "--tenant", "shop"]

const quiet = { write: () => true }

it.live("deploy check passes unchanged code with a read-only role", () =>
  Effect.gen(function*() {
    const report = JSON.parse(yield* run([...command(fileURLToPath(SHOP)), "--complete", "--json"], quiet))
    assert.deepStrictEqual([report.findings, report.checked.states, report.checked.executions], [[], 4, 3])
    assert.include(yield* run([...command(fileURLToPath(SHOP)), "--sample", "1"], quiet), "only a sample")
  }))

const SHOP_LAYER = `require(${JSON.stringify(fileURLToPath(SHOP))}).default`
const compile = (options: TransformOptions) => transformSync(`export default ${SHOP_LAYER}`, options).code

it.live.each([
  ["tsc", `Object.defineProperty(exports, "__esModule", { value: true }); exports.default = ${SHOP_LAYER}`],
  ["swc", `Object.defineProperty(exports, "default", { enumerable: true, get: () => ${SHOP_LAYER} })`],
  ["esbuild", compile({ format: "cjs", platform: "node" })],
  ["an assignment to module.exports", `module.exports = ${SHOP_LAYER}`],
  ["a bundle of compiled code", `exports.default = { __esModule: true, default: ${SHOP_LAYER} }`]
])("deploy check finds the layer in the CommonJS output of %s", ([tool, source]) =>
  Effect.gen(function*() {
    const report = JSON.parse(yield* run([...command(save(`${tool}.cjs`, source!)), "--json"], quiet))
    assert.deepStrictEqual([report.findings, report.checked.states], [[], 4])
  }))

it("deploy check prints a finding and exits with 5, even if the module keeps a timer", () => {
  const file = save(
    "edited.mjs",
    `import { makeShop } from "${SHOP}"
    setInterval(() => {}, 1000)
    export default makeShop("rename Remind").layer`
  )
  const args = ["--conditions=effect-dgen-source", MAIN, ...command(file)]
  const { status, stdout } = spawnSync(process.execPath, args, {
    encoding: "utf8",
    timeout: 50_000,
    killSignal: "SIGKILL"
  })
  assert.match(stdout, /finding +Cart \(timer\), 4 affected\ncause .*"Remind"\nexamples .*\nremedy /)
  assert.strictEqual(status, 5)
}, 60_000)

it.live("a store that cannot be opened and a module without a layer each have their own exit code", () =>
  Effect.gen(function*() {
    const cases = [
      [command(fileURLToPath(SHOP), `${reader}_missing`), 6, "the store cannot be read"],
      [command(save("none.mjs", "export const layer = 1")), 7, "exports no layer"],
      [command(save("throws.mjs", "throw new Error('no config')")), 7, "no config"],
      [command(path.join(folder, "missing.mjs")), 7, "cannot import"]
    ] as const
    for (const [args, code, text] of cases) {
      const error = yield* Effect.flip(run(args, quiet))
      assert.include(error.message, text)
      assert.notInclude(error.message, "hunter2")
      assert.strictEqual(exitCodeFor(error), code)
    }
  }))

/** Runs the check in a process of its own, because Vitest would compile the module. */
const checkWithNode = (file: string) =>
  spawnSync(process.execPath, [MAIN, ...command(file)], { encoding: "utf8", timeout: 50_000, killSignal: "SIGKILL" })

it.each([
  ["an import that ends in .js", "js.mts", `export { default } from "./other.js"`],
  ["an import without an extension", "bare.mts", `export { default } from "./other"`],
  ["a path alias", "alias.mts", `export { default } from "@/other"`],
  ["an import of JSON", "json.mts", `export { default } from "./other.json"`],
  ["a variable of CommonJS", "dirname.mts", "export default __dirname"],
  ["an enum", "enum.mts", "export enum Kind { A }"],
  ["exports that a compiler turns into CommonJS", "common.cts", "export default 1"]
])("deploy check names the two ways to load TypeScript with %s", (_, name, source) => {
  save("other.ts", "export default 1")
  save("other.json", "1")
  const { status, stderr } = checkWithNode(save(name, source))
  assert.match(stderr, /cannot import[^]*name the built file.*NODE_OPTIONS=--import=tsx/)
  assert.strictEqual(status, 7)
}, 60_000)

it("deploy check does not advise a compiler for a missing file, or for an error that the module throws", () => {
  for (const file of [path.join(folder, "missing.ts"), save("throws.mts", "throw new Error('no config')")]) {
    const { stderr } = checkWithNode(file)
    assert.include(stderr, "cannot import")
    assert.notInclude(stderr, "tsx")
  }
}, 120_000)
