/** The CLI in a pipeline, whose reader can leave early or parse every line. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Schema } from "effect"
import { Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { spawn, spawnSync } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { beforeAll } from "vitest"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { storeWork } from "../deployment/stored.ts"
import { run } from "./run.ts"

const SHOP = new URL("../deployment/shop.ts", import.meta.url)
const MAIN = path.join(import.meta.dirname, "../../../src/internal/tools/cli/main.ts")

/** More jobs than a list prints at a time. */
const JOBS = 501

const folder = temporaryFolder()
const { url } = temporaryDatabase()
const quiet = { write: () => true }

const listJobs = (store: string) => ["jobs", "list", "numbers", "--all", "--json", "--store", store, "--tenant", "shop"]

const countJobs = (output: string) => output.trim().split("\n").filter((line) => "id" in JSON.parse(line)).length

beforeAll(async () => {
  const add = Jobs.make("numbers", { data: Schema.Int }).addAll(Array.makeBy(JOBS, (id) => ({ id, data: id })))
  const Store = Layer.provide(Tenant.layer(["shop"]), PostgresBackend.layer({ url }))
  await Effect.runPromise(Effect.provide(Effect.andThen(storeWork, Tenant.transact(add)), Store))
})

const exitCodeWithoutReader = async (args: ReadonlyArray<string>) => {
  const child = spawn(process.execPath, [MAIN, ...args])
  child.stdout.destroy()
  child.stderr.destroy()
  await once(child, "exit")
  return child.exitCode
}

it("a check with findings fails even if nothing reads its output", async () => {
  const file = path.join(folder, "edited.mjs")
  fs.writeFileSync(file, `import { makeShop } from "${SHOP}"\nexport default makeShop("rename Remind").layer`)
  assert.strictEqual(await exitCodeWithoutReader(["deploy", "check", file, "--store", url, "--tenant", "shop"]), 5)
})

it("a copy is completed even if nothing reads its progress", async () => {
  const target = `sqlite:${path.join(folder, "copy.db")}`
  assert.strictEqual(await exitCodeWithoutReader(["copy", "--from", url, "--to", target, "--tenant", "shop"]), 0)
  assert.strictEqual(countJobs(await Effect.runPromise(run(listJobs(target), quiet))), JOBS)
})

it("a list stops its scan when its reader has left", async () => {
  let output = ""
  const out = { write: (text: string) => output += text }
  await Effect.runPromise(runTo(listJobs(url), { out, err: quiet, isOutClosed: () => output !== "" }))
  assert.isBelow(countJobs(output), JOBS)
})

it("the warning about a wrong clock does not mix with the JSON lines", () => {
  const skew = "--import=data:text/javascript,const{now}=Date;Date.now=()=>now()+120000"
  const { stderr, stdout } = spawnSync(process.execPath, [skew, MAIN, ...listJobs(url)], { encoding: "utf8" })
  assert.strictEqual(countJobs(stdout), JOBS)
  assert.include(stderr, "ahead of the database's")
})
