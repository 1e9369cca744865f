/** Child process of `dashboard.ts`: `node dashboardChild.ts serve|poll <filename>`. It runs until the parent exits. */
import { Effect, Fiber, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import { serve } from "../../../src/internal/tools/dashboard/httpServer.ts"
import * as Source from "../../../src/internal/tools/dashboard/source.ts"

/** Polling parameters that match the dashboard page. */
const POLL_MILLIS = 2_000
const MAX_POLL_MILLIS = 10_000
const PAUSE_FACTOR = 50

/** API paths that are requested in rotation. Half of the requests are for the overview. */
const API_PATHS = [
  "overview",
  "servers",
  "overview",
  `server?definition=Counter&tuid=${encodeURIComponent("[\"busy\"]")}`,
  "overview",
  "servers?stuck=1",
  "overview",
  "jobs.types"
]

const sleep = (millis: number) => new Promise((resolve) => setTimeout(resolve, millis))

/** Polls the dashboard at `address` until interrupted. */
const poll = (address: string) =>
  Effect.promise(async (signal) => {
    const { hash, origin } = new URL(address)
    const headers = { authorization: `Bearer ${hash.replace("#token=", "")}`, "x-effect-dgen": "dashboard" }
    const login = await fetch(`${origin}/api/session`, { method: "POST", headers, signal })
    const authorization = `Bearer ${(await login.json() as { session: string }).session}`
    for (let requests = 0; !signal.aborted; requests++) {
      const path = API_PATHS[requests % API_PATHS.length]!
      const startedAt = performance.now()
      const response = await fetch(`${origin}/api/${path}`, { headers: { authorization }, signal })
      if (response.status !== 200) throw new Error(`${path}: ${response.status} ${await response.text()}`)
      await response.arrayBuffer()
      await sleep(Math.min(MAX_POLL_MILLIS, Math.max(POLL_MILLIS, (performance.now() - startedAt) * PAUSE_FACTOR)))
    }
  })

/** Serves a dashboard in this process and polls it. */
const serveAndPoll = Effect.scoped(Effect.gen(function*() {
  const source = yield* Source.make({ values: false, store: "" })
  const { url } = yield* serve({ port: 0, readOnly: true, source })
  return yield* poll(url)
}))

process.once("disconnect", () => process.exit())
const [mode, filename] = process.argv.slice(2)

/**
 * Handles each command by stopping the current task, starting one if the command has an address, and reporting CPU
 * usage.
 */
const handleCommands = Effect.gen(function*() {
  const context = yield* Effect.context<Tenant.Tenant>()
  let running: Fiber.Fiber<unknown, unknown> | undefined
  process.on("message", async ({ address }: { readonly address?: string }) => {
    if (running !== undefined) await Effect.runPromise(Fiber.interrupt(running))
    const task = mode === "serve" ? serveAndPoll : poll(address ?? "")
    running = address === undefined ? undefined : Effect.runForkWith(context)(task)
    process.send!(process.cpuUsage())
  })
  process.send!("ready")
  return yield* Effect.never
})

const store = Tenant.layer(["bench"]).pipe(Layer.provide(SqliteBackend.layer({ filename: filename! })))
await Effect.runPromise(handleCommands.pipe(Effect.provide(store)))
