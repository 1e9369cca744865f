// @module-tag slow
/**
 * With synchronous replication, promoting a standby under load loses nothing, duplicates nothing, and causes no hang.
 */
import { describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { startProxy } from "./proxy.ts"
import { server } from "./support.ts"
import { assertSurvivesFaults } from "./survives.ts"
import { startStandby } from "./throwawayServer.ts"

describe("PostgresBackend under failover", () => {
  it.live(
    "no message is lost or duplicated when the primary dies and a synchronous standby is promoted",
    () =>
      Effect.gen(function*() {
        const standby = yield* Effect.acquireRelease(
          Effect.promise(() => startStandby(server)),
          ({ stop }) => Effect.sync(stop)
        )
        const proxy = yield* Effect.acquireRelease(
          Effect.promise(() => startProxy(server.port)),
          ({ stop }) => Effect.sync(stop)
        )
        const url = server.url.replace(String(server.port), String(proxy.port))
        yield* assertSurvivesFaults(
          { url },
          400,
          [Effect.gen(function*() {
            yield* Effect.promise(server.kill)
            yield* Effect.promise(() => standby.run("SELECT pg_promote()"))
            proxy.redirect(standby.port)
          })]
        )
      }).pipe(Effect.scoped),
    120_000
  )
})
