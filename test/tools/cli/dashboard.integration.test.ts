/** Tests the `dashboard` command in a child process. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import { type ChildProcess, spawn } from "node:child_process"
import * as path from "node:path"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { cast, httpRequest, signIn } from "../dashboard/support.ts"

const filename = path.join(temporaryFolder(), "app.db")
const main = path.join(import.meta.dirname, "../../../src/internal/tools/cli/main.ts")
const store = Tenant.layer(["shop"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))

interface DashboardProcess {
  readonly child: ChildProcess
  readonly out: () => string
  readonly err: () => string
}

/** Spawns the `dashboard` command and waits until it prints its first line or exits. */
const startDashboard = (...args: ReadonlyArray<string>) =>
  Effect.acquireRelease(
    Effect.callback<DashboardProcess>((resume) => {
      const child = spawn(process.execPath, [main, "dashboard", ...args], { stdio: ["ignore", "pipe", "pipe"] })
      let out = ""
      let err = ""
      const spawned = { child, out: () => out, err: () => err }
      child.stdout.on("data", (chunk) => {
        out += chunk
        if (out.includes("\n")) resume(Effect.succeed(spawned))
      })
      child.stderr.on("data", (chunk) => err += chunk)
      child.on("close", () => resume(Effect.succeed(spawned)))
    }),
    ({ child }) => Effect.sync(() => child.kill("SIGKILL"))
  )

const stopWithSignal = ({ child }: DashboardProcess, signal: NodeJS.Signals) =>
  Effect.callback<number | null>((resume) => {
    child.on("close", (code) => resume(Effect.succeed(code)))
    child.kill(signal)
  })

const storeArgs = ["--store", `sqlite:${filename}`, "--tenant", "shop"]

describe("effect-dgen dashboard", () => {
  it.live("the dashboard command serves a tenant on loopback, requires the printed token and exits on SIGINT", () =>
    Effect.gen(function*() {
      skipUnless("signals")
      yield* Effect.provide(cast("Add", "one"), store)
      const dashboard = yield* startDashboard(...storeArgs, "--read-only")
      const url = dashboard.out().trim()
      assert.match(url, /^http:\/\/127\.0\.0\.1:\d+\/#token=[\w-]{43}$/)
      const { origin } = new URL(url)
      assert.strictEqual((yield* httpRequest(origin, "/api/servers")).status, 401)
      const headers = { authorization: yield* signIn(url) }
      const { json } = yield* httpRequest(origin, "/api/servers", { headers })
      assert.deepStrictEqual(json.items.map(({ tuid }: any) => tuid.text), ["[\"cart\",1]"])
      const about = (yield* httpRequest(origin, "/api/about", { headers })).json
      assert.deepStrictEqual(about, { tenant: ["shop"], store: `sqlite:${filename}`, readOnly: true })
      assert.strictEqual(yield* stopWithSignal(dashboard, "SIGINT"), 0)
      assert.notInclude(dashboard.err(), "interrupted")
    }).pipe(Effect.scoped, Effect.provide(Logger.layer([]))))

  it.live(
    "the dashboard command prints its URL as JSON, and reports a port that is in use or out of range",
    () =>
      Effect.gen(function*() {
        const dashboard = yield* startDashboard(...storeArgs, "--json")
        const { origin, url } = JSON.parse(dashboard.out())
        assert.isTrue(url.startsWith(`${origin}/#token=`))
        const portInUse = yield* startDashboard(...storeArgs, "--port", new URL(url).port)
        assert.strictEqual(portInUse.out(), "")
        assert.include(portInUse.err(), `cannot listen on port ${new URL(url).port}`)
        const invalidPort = yield* startDashboard(...storeArgs, "--port", "70000")
        assert.include(invalidPort.err(), "--port must be from 0 to 65535")
      }).pipe(Effect.scoped, Effect.provide(Logger.layer([])))
  )
})
