/** The queries per call of handlers that read keys, counted in the `pg` client (rule G3). */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { PostgresBackend } from "effect-dgen"
import { Client } from "pg"
import { afterEach, vi } from "vitest"
import { callAll, FEATURES, layerHosts } from "../../server/hosting/features.ts"
import { makeTests } from "../../server/support.ts"
import { freshSchema, server } from "./support.ts"

afterEach(() => void vi.restoreAllMocks())

const test = makeTests(PostgresBackend.layer({ url: server.url, schema: freshSchema() }), "queries")

for (const [shape, calls, servers] of [["one server", 64, 1], ["as many servers", 256, 256]] as const) {
  describe(`${calls} concurrent calls to ${shape} on PostgreSQL`, () => {
    for (const { before, result, step, title } of FEATURES) {
      test(
        `a message that ${title} takes at most half a query, with ${calls} calls to ${shape}`,
        Effect.gen(function*() {
          const hosted = yield* Layer.build(Layer.fresh(layerHosts))
          const call = (step: string, prefix: string) => Effect.provide(callAll(step, prefix, calls, servers), hosted)
          yield* call(before ?? "plain", "id")
          const query = vi.spyOn(Client.prototype, "query")
          assert.deepStrictEqual(yield* call(step, "id"), [JSON.stringify([result])])
          assert.isAbove(query.mock.calls.length, 0)
          assert.isAtMost(query.mock.calls.length, calls / 2)
        })
      )
    }
  })
}
