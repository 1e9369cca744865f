/** Tests that admin scans finish while another process writes continuously to the same SQLite file. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Stream } from "effect"
import { Admin, SqliteBackend, Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "../cli/run.ts"
import { Journal } from "./busyServer.ts"

const SERVERS = 1_000
const filename = path.join(temporaryFolder(), "busy.db")

const startWriter = Effect.acquireRelease(
  Effect.callback<ChildProcess>((resume) => {
    const child = fork(path.join(import.meta.dirname, "busyChild.ts"), [filename, "busy"])
    child.once("message", () => resume(Effect.succeed(child)))
    child.once("close", () => resume(Effect.die(new Error("the writer process exited too early"))))
  }),
  (child) => Effect.sync(() => child.kill("SIGKILL"))
)

describe("admin scans with a concurrent writer", () => {
  it.live(
    "server listings, the consistency check and the CLI finish while another process writes continuously",
    () =>
      Effect.gen(function*() {
        yield* Tenant.transact(
          Effect.forEach(
            Array.from({ length: SERVERS }, (_, n) => n),
            (n) => Journal.castTx("Write", { text: "" }, { tuid: ["journal", n] }),
            { discard: true }
          )
        )
        yield* startWriter
        for (const stuck of [false, true]) {
          const rows = yield* Stream.runCollect(Admin.servers.listAll({ stuck, olderThan: 0 }))
          assert.strictEqual(new Set(Array.from(rows, ({ tuid }) => tuid.text)).size, SERVERS)
        }
        const found = Array.from(yield* Stream.runCollect(Admin.tenants.check()))
        assert.deepStrictEqual(found.filter(({ kind }) => kind !== "skipped"), [])
        const args = ["servers", "list", "--stuck", "--older-than", "0 millis", "--all", "--json"]
        const text = yield* run([...args, "--store", `sqlite:${filename}`, "--tenant", "busy"], { write: () => true })
        const lines = text.trim().split("\n").map((line) => JSON.parse(line))
        assert.strictEqual(lines.length, SERVERS + 1)
        assert.deepStrictEqual(lines.at(-1), { scanned: SERVERS, cursor: null })
      }).pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer(["busy"]).pipe(Layer.provide(SqliteBackend.layer({ filename }))))
      ),
    60_000
  )
})
