// @module-tag own-postgres because the test kills the server.
/**
 * With synchronous replication, promoting a standby under load loses nothing, duplicates nothing, and causes no hang.
 */
import { describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { scopedProxy } from "./proxy.ts"
import { ownServer } from "./support.ts"
import { assertSurvivesFaults } from "./survives.ts"
import { scopedServer, startStandby } from "./throwawayServer.ts"

const server = ownServer()

describe("PostgresBackend under failover", () => {
  it.live(
    "no message is lost or duplicated when the primary dies and a synchronous standby is promoted",
    () =>
      Effect.gen(function*() {
        const standby = yield* scopedServer(() => startStandby(server))
        const proxy = yield* scopedProxy(server)
        yield* assertSurvivesFaults(
          { url: proxy.url },
          400,
          [Effect.gen(function*() {
            yield* Effect.promise(server.kill)
            yield* Effect.promise(standby.promote)
            proxy.redirect(standby.port)
          })]
        )
      }).pipe(Effect.scoped),
    120_000
  )
})
