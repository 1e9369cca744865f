import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { importFoundationDb } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { get, withDriver } from "../../support/driver.ts"
import { defineReuseTests, openCounted } from "./reuse.ts"
import { onFoundationDb } from "./support.ts"

const TITLE = "the reuse of native transactions on a cluster"

onFoundationDb(TITLE, (_, clusterFile) =>
  describe(TITLE, () => {
    const settings = { clusterFile, connectTimeoutMillis: 10_000, transactionTimeoutMillis: 10_000, maxWatches: 100 }

    defineReuseTests(settings, importFoundationDb)

    it.live("a reused transaction has the layer's timeout, which leaves out its time in the pool", () =>
      Effect.gen(function*() {
        const transactionTimeoutMillis = 2_000
        const { backend, key } = yield* openCounted({ ...settings, transactionTimeoutMillis }, importFoundationDb)
        const [slow, ...others] = yield* Effect.flatMap(
          Effect.replicateEffect(backend.begin, 10),
          (drivers) => {
            for (const driver of drivers) driver.close()
            return Effect.replicateEffect(backend.begin, drivers.length)
          }
        )
        for (const driver of others) driver.close()
        // The client's timer follows no test clock and reports no event.
        yield* Effect.sleep(1.5 * transactionTimeoutMillis)
        assert.strictEqual((yield* Effect.flip(get(slow!, key))).reason.code, 1031)
        assert.isUndefined(yield* withDriver(backend, (driver) => get(driver, key)))
      }))
  }))
