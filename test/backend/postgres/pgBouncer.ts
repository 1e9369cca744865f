/** A temporary PgBouncer. */
import { Effect } from "effect"
import { type ChildProcess, spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { Client } from "pg"
import { freePort } from "../../support/freePort.ts"
import { runIfInstalled } from "../../support/installed.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { asUser, type Database } from "./throwawayServer.ts"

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

/** Number of PgBouncer's server connections. It is lower than the number of connections that a layer opens. */
export const POOL_SIZE = 4

/** Starts PgBouncer in transaction mode, in front of a database. */
export const startPooler = (server: Database, ...settings: ReadonlyArray<string>) =>
  Effect.flatMap(Effect.promise(freePort), (port) =>
    startPgBouncer(
      temporaryFolder(),
      [
        "[databases]",
        `${server.database} = host=127.0.0.1 port=${server.port} user=postgres`,
        "[pgbouncer]",
        "listen_addr = 127.0.0.1",
        `listen_port = ${port}`,
        "unix_socket_dir =",
        "auth_type = any",
        "pool_mode = transaction",
        `default_pool_size = ${POOL_SIZE}`,
        ...settings,
        ""
      ].join("\n"),
      server.url.replace(String(server.port), String(port))
    ))
