/**
 * Compares effect-dgen with its alternatives in one run and one table. Calls to durable counters are compared with
 * Restate and Effect Cluster, and jobs with pg-boss, graphile-worker and BullMQ. Every library is configured so that
 * acknowledged writes survive a power failure.
 *
 * ```sh
 * npm run bench -- peers
 * npm run bench -- peers --only calls --against restate
 * ```
 *
 * `--only` selects the rows whose title contains the given text. `--against` selects one library to compare with:
 * restate, cluster, bullmq, pgBoss or graphileWorker. The first run installs the Restate server (250 MB) from npm.
 */
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { parseArgs } from "node:util"
import { jobContenders } from "../jobs/competitors.ts"
import { startContenders } from "../jobs/contenders.ts"
import { jobRates, printRates, type Rates } from "../jobs/measures.ts"
import { counterContenders, type Counters } from "./contenders.ts"

const { against, only = "" } = parseArgs({ options: { only: { type: "string" }, against: { type: "string" } } }).values

const ROUNDS = 3
const CALLERS = 64
const MEASURE_MILLIS = 2_000
const SYNCS = 500

/** Number of servers that are each called once per round, while they are not in memory. */
const INACTIVE_SERVERS = 2_000

/** Returns calls per second. Each caller continues until `next` returns no id. Throws if a counter repeats a value. */
const measureCallRate = async (counters: Counters, callers: number, next: (caller: number) => string | undefined) => {
  const start = performance.now()
  const replies = new Set<string>()
  let calls = 0
  await Promise.all(Array.from({ length: callers }, async (_, caller) => {
    for (let id = next(caller); id !== undefined; id = next(caller), calls++) {
      replies.add(`${id} ${await counters.add(id)}`)
    }
  }))
  if (replies.size !== calls) throw new Error(`${counters.name} returned the same count twice`)
  return calls / (performance.now() - start) * 1_000
}

const callForDuration = (callers: number, servers: number) => (counters: Counters) => {
  const end = performance.now() + MEASURE_MILLIS
  return measureCallRate(
    counters,
    callers,
    (caller) => performance.now() < end ? `active-${caller % servers}` : undefined
  )
}

const callEachOnce = (counters: Counters) => {
  let called = 0
  return measureCallRate(counters, CALLERS, () => called < INACTIVE_SERVERS ? `inactive-${called++}` : undefined)
}

const scenarios = Object.entries({
  "calls, sequential": callForDuration(1, 1),
  [`calls, ${CALLERS} on 1 server`]: callForDuration(CALLERS, 1),
  [`calls, ${CALLERS} on ${CALLERS} servers`]: callForDuration(CALLERS, CALLERS),
  [`calls, ${CALLERS} on inactive servers`]: async (counters: Counters) => {
    await counters.passivateAll()
    return callEachOnce(counters)
  }
}).filter(([title]) => title.includes(only))

/** Returns each contender's best rate. The contenders alternate within each round. */
const callRates = async (contenders: ReadonlyArray<Counters>): Promise<Rates> => {
  const results = new Map(scenarios.map(([title]) => [title, new Map<string, number>()]))
  try {
    for (const counters of contenders) await callEachOnce(counters)
    for (let round = 0; round < ROUNDS; round++) {
      for (const [title, measure] of scenarios) {
        const best = results.get(title)!
        for (const contender of contenders) {
          best.set(contender.name, Math.max(best.get(contender.name) ?? 0, await measure(contender)))
        }
      }
    }
  } finally {
    for (const counters of contenders) await counters.stop()
  }
  return results
}

/** Returns the time in milliseconds to append one page to a file and sync it. */
const bareSyncMillis = (): number => {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "bench-sync-"))
  const fd = fs.openSync(path.join(folder, "log"), "w")
  const page = Buffer.alloc(4_096, 1)
  const start = performance.now()
  for (let i = 0; i < SYNCS; i++) {
    fs.writeSync(fd, page)
    fs.fdatasyncSync(fd)
  }
  const millis = (performance.now() - start) / SYNCS
  fs.closeSync(fd)
  fs.rmSync(folder, { recursive: true })
  return millis
}

const servers = scenarios.length === 0 ? [] : await startContenders(counterContenders, against)
const calls = await callRates(servers)
const queues = await startContenders(jobContenders, against)
const jobs = await jobRates(queues, only)
const all = new Map([...servers, ...queues].map((contender) => [contender.name, contender]))
printRates("per second", [...all.values()], new Map([...calls, ...jobs]))
const sync = bareSyncMillis()
console.log(`bare sync on this disk: ${sync.toFixed(3)} ms, ${(1_000 / sync).toFixed(0)} per second`)
