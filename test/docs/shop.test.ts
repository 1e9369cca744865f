// @module-tag slow
/** Checks that the data of `examples/shop` stays consistent, even when its worker processes are killed. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { Backend } from "effect-dgen"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { afterAll, vi } from "vitest"
import { backendLayer } from "../../examples/shop/store.ts"
import { onFoundationDb } from "../foundationdb/support.ts"
import { startServer } from "../postgres/throwawayServer.ts"

interface RunResult {
  readonly code: number | null
  readonly lines: ReadonlyArray<string>
}

/** Runs the shop example, and returns its exit code and output lines. */
const runShop = (store: string, kills: number): Effect.Effect<RunResult> =>
  Effect.callback((resume) => {
    const main = path.join(import.meta.dirname, "../../examples/shop/main.ts")
    const child = spawn(process.execPath, [main, String(kills)], {
      env: { ...process.env, SHOP_STORE: store },
      stdio: ["ignore", "pipe", "pipe"]
    })
    let output = ""
    child.stdout.on("data", (chunk) => output += chunk)
    child.stderr.on("data", (chunk) => output += chunk)
    child.on("close", (code) => resume(Effect.succeed({ code, lines: output.split("\n") })))
    return Effect.sync(() => child.kill("SIGKILL"))
  })

const assertConsistent = ({ code, lines }: RunResult) => {
  const output = lines.join("\n")
  assert.include(lines, "stock, payments, orders and emails are consistent", output)
  // `NodeRuntime.runMain` exits with 130 after a signal, so all three processes closed their scopes.
  assert.include(lines, "exit codes of the HTTP server and workers: 130, 130, 130", output)
  const [, ...counts] = lines.map((line) => /^orders: (\d+) paid, (\d+) cancelled, (\d+) sold out$/.exec(line))
    .find((match) => match !== null) ?? []
  assert.strictEqual(counts.reduce((sum, count) => sum + Number(count), 0), 60, output)
  assert.isAbove(Number(counts[0]), 0, output)
  assert.isAbove(Number(counts[1]), 0, output)
  assert.strictEqual(code, 0, output)
}

const tests = (title: string, store: string) => {
  it.live(
    `the shop example stays consistent ${title} without failures`,
    () => Effect.map(runShop(store, 0), assertConsistent),
    120_000
  )
  it.live(
    `the shop example stays consistent ${title} when workers are killed`,
    () =>
      Effect.map(runShop(store, 4), (result) => {
        assertConsistent(result)
        assert.strictEqual(result.lines.filter((line) => / killed worker \d after /.test(line)).length, 4)
      }),
    240_000
  )
}

const server = await startServer()
afterAll(() => server.stop())

it.live("the shop example accepts a postgresql: URL as a PostgreSQL store", () =>
  Effect.gen(function*() {
    vi.stubEnv("SHOP_STORE", server.url.replace("postgres:", "postgresql:"))
    const layer = backendLayer(server.folder)
    vi.unstubAllEnvs()
    // This flag is false on SQLite.
    assert.isTrue((yield* Effect.provide(Backend.Backend, layer)).commitCanBeUnknown)
  }))

describe("the shop example", () => {
  tests("on a SQLite file", "sqlite")
  tests("on a PostgreSQL server", server.url)
  onFoundationDb(
    "the shop example on FoundationDB",
    (_, clusterFile) => tests("on a FoundationDB cluster", `foundationdb:${clusterFile}`)
  )
})
