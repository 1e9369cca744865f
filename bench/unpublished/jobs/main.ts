/**
 * Compares background jobs with other libraries, in jobs per second and as ratios within one run. It measures adding
 * jobs, and adding and finishing them. Every library is configured so that acknowledged writes survive a power failure.
 * Each gets a payload of a few hundred bytes and an empty handler.
 *
 * ```sh
 * npm run bench -- jobs
 * npm run bench -- jobs --only "16 workers" --against bullmq
 * ```
 *
 * `--only` selects the rows whose title contains the given text. `--against` selects one library to compare with:
 * bullmq, pgBoss or graphileWorker. PostgreSQL and Redis run in temporary folders. If one is not installed, the
 * libraries that need it are reported as skipped.
 */
import { parseArgs } from "node:util"
import { jobContenders } from "./competitors.ts"
import { startContenders } from "./contenders.ts"
import { compare } from "./measures.ts"

const { against, only } = parseArgs({ options: { only: { type: "string" }, against: { type: "string" } } }).values

await compare(await startContenders(jobContenders, against), only)
