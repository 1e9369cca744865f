/**
 * Background jobs next to those of other libraries: adding, and adding to finished, in jobs a second and as ratios
 * within one run. All of them keep what they have answered when the power fails, and do the same work: a payload of
 * some hundred bytes, and a handler that does nothing.
 *
 *   npm run bench:jobs
 *   npm run bench:jobs -- --only "16 workers" --against bullmq
 *
 * `--only` measures the rows whose title has these words, `--against` next to one contender: bullmq, pgBoss or graphileWorker.
 * PostgreSQL and Redis are started in a temporary folder and ended again; where one is missing, its line says so.
 */
import { parseArgs } from "node:util"
import { jobContenders, startContenders } from "./jobsContenders.ts"
import { compare } from "./jobsMeasures.ts"

const { against, only } = parseArgs({ options: { only: { type: "string" }, against: { type: "string" } } }).values

await compare(await startContenders(jobContenders, against), only)
