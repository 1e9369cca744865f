/** The FoundationDB tenants of each released format, on a real cluster. */
import { it } from "@effect/vitest"
import { Effect, Schedule } from "effect"
import { FoundationDbBackend } from "effect-dgen"
import { execFileSync } from "node:child_process"
import { findFoundationDb, whySkipped } from "../../../scripts/foundationDb.mjs"
import { importFoundationDb, load } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { startCluster } from "../../backend/foundationdb/throwawayCluster.ts"
import { FIRST_VERSION } from "./dump.ts"
import { finish } from "./finish.ts"
import { FIXTURES, read } from "./fixtures.ts"
import { loadTenants } from "./foundationDb.ts"

const found = findFoundationDb()
const skipped = whySkipped(found) ??
  (found.clusterFile === undefined ? undefined : "FDB_CLUSTER_FILE names a cluster that is not temporary")

for (const fixture of FIXTURES) {
  const title = `a new process finishes the work in FoundationDB tenants of the fixture ${fixture}`
  if (skipped !== undefined) {
    it.skip(`${title}: ${skipped}`, () => {})
    continue
  }
  it.live(title, () =>
    Effect.gen(function*() {
      const { clusterFile } = yield* Effect.acquireRelease(
        Effect.promise(() => startCluster()),
        ({ stop }) => Effect.sync(stop)
      )
      execFileSync(found.fdbcli!, ["-C", clusterFile, "--exec", `advanceversion ${2 * FIRST_VERSION}`])
      const fdb = yield* load(importFoundationDb)
      // The cluster recovers after its version has been advanced.
      yield* Effect.tryPromise(() => loadTenants(fdb, clusterFile, read("foundationdb.txt", fixture))).pipe(
        Effect.retry({ schedule: Schedule.spaced("1 second"), times: 30 })
      )
      yield* finish(FoundationDbBackend.layer({ clusterFile }), Effect.void)
    }), 180_000)
}
