import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { onFoundationDb } from "../../backend/foundationdb/support.ts"
import { seed } from "../../support/seed.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder()

/** Runs the example on a store, and returns its exit code and output. */
const run = (store: string): Effect.Effect<{ readonly code: number | null; readonly output: string }> =>
  Effect.callback((resume) => {
    const main = path.join(import.meta.dirname, "../../../examples/cluster/main.ts")
    const child = spawn(process.execPath, [main, store, String(seed)], {
      stdio: ["ignore", "pipe", "pipe"]
    })
    let output = ""
    child.stdout.on("data", (chunk) => output += chunk)
    child.stderr.on("data", (chunk) => output += chunk)
    child.on("close", (code) => resume(Effect.succeed({ code, output })))
    return Effect.sync(() => child.kill("SIGKILL"))
  })

const test = (title: string, store: string) =>
  it.live(title, () =>
    Effect.gen(function*() {
      const { code, output } = yield* run(store)
      assert.include(output, "no messages were lost, duplicated or reordered")
      assert.match(output, /"ada":300,"bob":300|"bob":300,"ada":300/)
      assert.strictEqual(output.match(/^ {2}killed /gm)?.length, 6)
      assert.strictEqual(code, 0, output)
    }), 120_000)

describe("the cluster example", () => {
  test(
    "the cluster example handles every message once and in order on SQLite while processes are killed",
    `sqlite:${path.join(folder, "cluster.db")}`
  )
  onFoundationDb(
    "the cluster example on FoundationDB",
    (_, clusterFile) =>
      test(
        "the cluster example handles every message once and in order on FoundationDB while processes are killed",
        `foundationdb:${clusterFile}`
      )
  )
})
