// @module-tag slow
/** The shop of examples/shop keeps its books, whatever becomes of its workers: each is a process of its own. */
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

/** A day in the shop; succeeds with what it said. */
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
  assert.include(lines, "stock, payments, orders and mails agree", output)
  // 130 is how NodeRuntime.runMain ends when a signal asked for it: all three have closed their scopes
  assert.include(lines, "front and workers have ended: 130, 130, 130", output)
  const [, ...counts] = lines.map((line) => /^orders: (\d+) paid, (\d+) cancelled, (\d+) sold out$/.exec(line))
    .find((match) => match !== null) ?? []
  assert.strictEqual(counts.reduce((sum, count) => sum + Number(count), 0), 60, output)
  assert.isAbove(Number(counts[0]), 0, output)
  assert.isAbove(Number(counts[1]), 0, output)
  assert.strictEqual(code, 0, output)
}

const tests = (title: string, store: string) => {
  it.live(`${title}: on a quiet day`, () => Effect.map(runShop(store, 0), assertConsistent), 120_000)
  it.live(`${title}: when workers are killed in the middle of it`, () =>
    Effect.map(runShop(store, 4), (result) => {
      assertConsistent(result)
      assert.strictEqual(result.lines.filter((line) => / worker \d is killed, /.test(line)).length, 4)
    }), 240_000)
}

const server = await startServer()
afterAll(() => server.stop())

it.live("the shop takes a url that begins with postgresql: for one of PostgreSQL, too", () =>
  Effect.gen(function*() {
    vi.stubEnv("SHOP_STORE", server.url.replace("postgres:", "postgresql:"))
    const layer = backendLayer(server.folder)
    vi.unstubAllEnvs()
    // not so on a file
    assert.isTrue((yield* Effect.provide(Backend.Backend, layer)).commitCanBeUnknown)
  }))

describe("the shop keeps its books", () => {
  tests("on a SQLite file", "sqlite")
  tests("on a PostgreSQL server", server.url)
  onFoundationDb(
    "on a FoundationDB cluster",
    (_, clusterFile) => tests("on a FoundationDB cluster", `foundationdb:${clusterFile}`)
  )
})
