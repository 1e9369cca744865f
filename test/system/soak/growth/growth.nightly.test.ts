/** Runs the growth soak for seconds. `npm run soak -- --store postgres` runs it for longer. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { growthSoak } from "./growth.ts"
import { plot } from "./plot.ts"

it.live(
  "a mixed load on PostgreSQL is applied once and measured before, during and after a held snapshot",
  () =>
    Effect.gen(function*() {
      const { problems, samples } = yield* growthSoak({
        seconds: 3,
        sampleCount: 3,
        callsPerSecond: 40
      })
      assert.deepStrictEqual(problems, [])
      assert.deepStrictEqual(samples.map(({ isSnapshotHeld }) => isSnapshotHeld), [false, true, false])
      assert.isTrue(samples.some(({ buffersPerCommit }) => buffersPerCommit > 0))
      assert.notInclude(plot(samples), "NaN")
    }),
  180_000
)
