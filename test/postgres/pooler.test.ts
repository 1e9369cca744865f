// @module-tag slow
/** PostgresBackend behind PgBouncer in transaction mode. The tests are skipped if PgBouncer is not installed. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { spawn, spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { Client } from "pg"
import { withoutFallbackTimers } from "../support/fallbackTimers.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { freshSchema, server } from "./support.ts"
import { assertSurvivesFaults } from "./survives.ts"
import { asUser, freePort } from "./throwawayServer.ts"

const isInstalled = spawnSync("pgbouncer", ["--version"]).status === 0
const skipNote = isInstalled ? "" : " (pgbouncer is not installed)"

/** Number of PgBouncer's server connections. It is lower than the number of connections that a layer opens. */
const POOL_SIZE = 4

const startPooler = async () => {
  const folder = temporaryFolder()
  fs.chmodSync(folder, 0o755)
  const port = await freePort()
  const file = path.join(folder, "pgbouncer.ini")
  fs.writeFileSync(
    file,
    [
      "[databases]",
      `postgres = host=127.0.0.1 port=${server.port} user=postgres`,
      "[pgbouncer]",
      "listen_addr = 127.0.0.1",
      `listen_port = ${port}`,
      "unix_socket_dir =",
      "auth_type = any",
      "pool_mode = transaction",
      `default_pool_size = ${POOL_SIZE}`,
      ""
    ].join("\n")
  )
  const url = server.url.replace(String(server.port), String(port))
  const start = async () => {
    const child = spawn("pgbouncer", [file], { stdio: "ignore", ...asUser })
    for (;;) {
      const client = new Client({ connectionString: url })
      client.on("error", () => {})
      const isReady = await client.connect().then(() => client.query("SELECT 1")).then(() => true, () => false)
      await client.end().catch(() => {})
      if (isReady) return child
      await new Promise((resolve) => setTimeout(resolve, 20))
    }
  }
  let child = await start()
  const kill = () =>
    new Promise<void>((resolve) => {
      child.once("exit", () => resolve())
      child.kill("SIGKILL")
    })
  return {
    url,
    kill,
    restart: async () => {
      await kill()
      child = await start()
    }
  }
}

const pooler = Effect.acquireRelease(Effect.promise(startPooler), ({ kill }) => Effect.promise(kill))

describe(`PostgresBackend through a pooler in transaction mode${skipNote}`, () => {
  const live = isInstalled ? it.live : it.live.skip
  live(
    "no message is lost or duplicated when the pooler is killed and restarted",
    () =>
      Effect.scoped(Effect.flatMap(pooler, ({ restart, url }) =>
        assertSurvivesFaults(
          { url, schema: freshSchema() },
          400,
          [Effect.promise(restart), Effect.promise(restart)]
        ))),
    120_000
  )

  /**
   * Checks that a write in one layer fires a watch in another. It repeats because a layer also polls once when it
   * connects.
   */
  const wake = (options: PostgresBackend.Options) =>
    Effect.gen(function*() {
      const layer = Layer.provide(Tenant.layer(["wake"]), Layer.fresh(PostgresBackend.layer(options)))
      const [local, remote] = [yield* Layer.build(layer), yield* Layer.build(Layer.fresh(layer))]
      for (let round = 0; round < 5; round++) {
        const { changed } = yield* Effect.provide(Tenant.transact(Transaction.watch(["key"])), local)
        const waiting = yield* Effect.forkChild(changed, { startImmediately: true })
        yield* Effect.provide(Tenant.transact(Transaction.get(["key"])), remote)
        assert.isUndefined(waiting.pollUnsafe())
        yield* Effect.provide(Tenant.transact(Transaction.set(["key"], Uint8Array.of(round))), remote)
        yield* Fiber.join(waiting)
      }
    }).pipe(Effect.scoped)

  live(
    "a layer behind a pooler detects external commits by polling, or by notifications on a direct connection",
    () =>
      Effect.gen(function*() {
        const { url } = yield* pooler
        yield* withoutFallbackTimers
        yield* wake({ url, schema: freshSchema() })
        yield* wake({ url, schema: freshSchema(), listen: { url: server.url } })
      }).pipe(Effect.scoped)
  )
})
