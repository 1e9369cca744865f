/**
 * Runs a soak test for a given time.
 *
 * - `npm run soak -- --seconds 120` kills and freezes processes that share a SQLite file (`killRounds.ts`).
 * - `npm run soak -- --store postgres --seconds 3600 --plot soak.svg` measures how tables, the cost of a call and the
 *   heap grow under a mixed load and a held snapshot (`growth/growth.ts`).
 */
import { Effect } from "effect"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { parseArgs } from "node:util"
import { seed as defaultSeed } from "../../support/seed.ts"
import { growthSoak, type Sample } from "./growth/growth.ts"
import { plot } from "./growth/plot.ts"
import { runKillRounds } from "./killRounds.ts"

const { values } = parseArgs({
  options: {
    store: { type: "string", default: "sqlite" },
    seconds: { type: "string", default: "60" },
    /** The folder for the database files, which selects the file system under test. */
    folder: { type: "string", default: os.tmpdir() },
    /** Selects the processes that are killed on SQLite. */
    seed: { type: "string", default: String(defaultSeed) },
    /** Calls per second on PostgreSQL, and the file for the plot. */
    rate: { type: "string", default: "30" },
    plot: { type: "string", default: path.join(os.tmpdir(), "effect-dgen-soak.svg") }
  }
})

const MAX_SAMPLES_PER_THIRD = 40

const show = (sample: Sample) =>
  console.log(
    `${sample.seconds.toFixed(0)} s: ${sample.calls} calls, tables ${sample.tableMegabytes.toFixed(1)} MB, ` +
      `${sample.buffersPerCall.toFixed(0)} buffers per call and ${sample.buffersPerCommit.toFixed(0)} per commit, ` +
      `heap ${sample.heapMegabytes.toFixed(1)} MB${sample.isSnapshotHeld ? ", snapshot held" : ""}`
  )

const runGrowth = async () => {
  const seconds = Number(values.seconds)
  const { problems, samples } = await Effect.runPromise(growthSoak({
    seconds,
    sampleCount: 3 * Math.min(MAX_SAMPLES_PER_THIRD, Math.ceil(seconds / 15)),
    callsPerSecond: Number(values.rate),
    folder: values.folder,
    progress: show
  }))
  fs.writeFileSync(values.plot, plot(samples))
  console.log(`The plot is in ${values.plot}.`)
  if (problems.length === 0) console.log("Every call and follow-up was applied once, and the store is consistent.")
  return problems
}

const run = async (): Promise<ReadonlyArray<string>> => {
  if (!(Number(values.seconds) > 0 && Number(values.rate) > 0)) return ["--seconds and --rate must be positive numbers"]
  if (values.store === "sqlite") return runKillRounds(values)
  return values.store === "postgres" ? runGrowth() : ["--store must be sqlite or postgres"]
}

const problems = await run()
for (const problem of problems.slice(0, 20)) console.log(problem)
process.exitCode = problems.length === 0 ? 0 : 1
