/** Tests that a backlog of slow handlers fails no readiness check. It counts the handlers that run during each probe. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenServer, PostgresBackend, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import * as path from "node:path"
import { temporaryDatabase } from "../backend/postgres/sharedServer.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { untilTrue } from "../support/until.ts"

const HANDLER_MILLIS = 30
const PROBE_TIMEOUT_MILLIS = 1_000
const BACKLOG = 2_000
const OBSERVED_HANDLERS = 100

class Slow extends DgenServer.Service<Slow>()("Slow", {
  hosted: true,
  state: Schema.Int,
  messages: { Work: DgenServer.cast() }
}) {}

const CHECKS = { ping: Tenant.ping, transact: Effect.asVoid(Tenant.transact(Transaction.get(["health"]))) }

const probeDuringBacklog = Effect.fnUntraced(function*(servers: number) {
  const handlers = { runs: 0, millis: HANDLER_MILLIS }
  const Work = (_: unknown, n: number) => {
    handlers.runs++
    for (const endMillis = performance.now() + handlers.millis; performance.now() < endMillis;);
    return DgenServer.noReply(n + 1)
  }
  const messages = Array.from({ length: BACKLOG / servers }, () => ["Work"] as const)
  const fill = (id: number) => Effect.flatMap(Slow.client({ tuid: [id] }), ({ castAll }) => castAll(messages))
  yield* Effect.forEach(Array(servers).keys(), fill, { concurrency: 100 })
  yield* Layer.build(Slow.layerHost(Slow.behaviour({ init: Effect.succeed(0), handlers: { Work } })))
  yield* Effect.addFinalizer(() => Effect.sync(() => handlers.millis = 0))
  yield* untilTrue(() => handlers.runs > 0)
  while (handlers.runs < OBSERVED_HANDLERS) {
    for (const [name, check] of Object.entries(CHECKS)) {
      const before = handlers.runs
      // Like a request, a probe first waits for the event loop.
      yield* Effect.delay(check, 1)
      assert.isBelow(handlers.runs - before, PROBE_TIMEOUT_MILLIS / HANDLER_MILLIS, `handlers during Tenant.${name}`)
    }
  }
})

describe("readiness checks", () => {
  const backends = {
    SQLite: SqliteBackend.layer({ filename: path.join(temporaryFolder(), "ready.db") }),
    PostgreSQL: PostgresBackend.layer({ url: temporaryDatabase().url })
  }
  for (const [store, backend] of Object.entries(backends)) {
    for (const servers of [2, 1_000]) {
      it.live(`a process on ${store} stays ready while ${servers} servers have a backlog of slow handlers`, () =>
        Effect.provide(
          Effect.scoped(probeDuringBacklog(servers)),
          Layer.provide(Tenant.layer([`${servers}`]), backend)
        ))
    }
  }
})
