/** Runs the soak workload and its checks on one PostgreSQL server while the processes are repeatedly killed. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { seed } from "../../support/seed.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { soak } from "../../system/soak/soak.ts"
import { server } from "./support.ts"

beforeEach(() => skipUnless("signals"))

const MILLIS = 5_000

describe("PostgresBackend under SIGKILL", () => {
  it.live(
    `killing processes on PostgreSQL loses nothing and duplicates nothing (seed ${seed})`,
    () =>
      Effect.gen(function*() {
        const report = yield* soak({ store: server.url, folder: temporaryFolder(), millis: MILLIS, seed })
        assert.deepStrictEqual(report.problems, [])
        assert.isAbove(report.kills, 0)
      }).pipe(Effect.provide(Logger.layer([]))),
    240_000
  )
})
