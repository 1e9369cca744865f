/** A temporary PgBouncer. */
import { Effect } from "effect"
import { type ChildProcess, spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { Client } from "pg"
import { runIfInstalled } from "../../support/installed.ts"
import { until } from "../../support/until.ts"
import { asUser } from "./throwawayServer.ts"

export const isPgBouncerInstalled = runIfInstalled("pgbouncer", ["--version"])

const acceptsQueries = (url: string) =>
  Effect.promise(async () => {
    const client = new Client({ connectionString: url }).on("error", () => {})
    const isReady = await client.connect().then(() => client.query("SELECT 1")).then(() => true, () => false)
    await client.end().catch(() => {})
    return isReady
  })

/** Starts PgBouncer in `folder`, and waits until it answers at `url`. It is killed when the scope closes. */
export const startPgBouncer = Effect.fnUntraced(function*(folder: string, configuration: string, url: string) {
  fs.chmodSync(folder, 0o755)
  const file = path.join(folder, "pgbouncer.ini")
  fs.writeFileSync(file, configuration)
  let child: ChildProcess | undefined
  const start = Effect.suspend(() => {
    child = spawn("pgbouncer", [file], { stdio: "ignore", cwd: folder, ...asUser })
    return until(acceptsQueries(url), (isReady) => isReady)
  })
  const kill = Effect.promise(async () => {
    if (child?.kill("SIGKILL") === true) await once(child, "exit")
  })
  yield* Effect.addFinalizer(() => kill)
  yield* start
  return { url, restart: Effect.asVoid(Effect.andThen(kill, start)) }
})
