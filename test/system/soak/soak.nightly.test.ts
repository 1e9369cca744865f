/**
 * Repeatedly kills processes that share one SQLite file. This test runs for seconds; `npm run soak` runs for longer.
 */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import * as path from "node:path"
import { seed } from "../../support/seed.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { soak } from "./soak.ts"

beforeEach(() => skipUnless("signals"))

const folder = temporaryFolder()

const MILLIS = 5_000

describe("SqliteBackend under SIGKILL", () => {
  it.live(
    `nothing is lost and nothing happens twice when SQLite processes are killed (seed ${seed})`,
    () =>
      Effect.gen(function*() {
        const report = yield* soak({ store: path.join(folder, "soak.db"), folder, millis: MILLIS, seed })
        assert.deepStrictEqual(report.problems, [])
        assert.isAbove(report.kills, 0)
      }).pipe(Effect.provide(Logger.layer([]))),
    240_000
  )
})
