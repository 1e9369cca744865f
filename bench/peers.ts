/**
 * What users would pick instead, in one run and one table: calls of durable counters against Restate and Effect Cluster, jobs
 * against pg-boss, graphile-worker and BullMQ. All of them keep what they have answered when the power fails.
 *
 *   npm run bench:peers
 *   npm run bench:peers -- --only calls --against restate
 *
 * `--only` measures the rows whose title has these words, `--against` next to one contender: restate, cluster, bullmq, pgBoss
 * or graphileWorker. Restate's server (250 MB) is installed from npm at the first run.
 */
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { parseArgs } from "node:util"
import { jobContenders, startContenders } from "./jobsContenders.ts"
import { jobRates, type Rates, printRates } from "./jobsMeasures.ts"
import { counterContenders, type Counters } from "./peersContenders.ts"

const { against, only = "" } = parseArgs({ options: { only: { type: "string" }, against: { type: "string" } } }).values

const ROUNDS = 3
const CALLERS = 64
const MEASURE_MILLIS = 2_000
const SYNCS = 500

/** Servers that are called once each in a round; no process has them in memory then. */
const INACTIVE_SERVERS = 2_000

/** Calls a second of so many callers, for as long as they have a counter to call. Each answer is checked. */
const measureCallRate = async (counters: Counters, callers: number, next: (caller: number) => string | undefined) => {
  const start = performance.now()
  const replies = new Set<string>()
  let calls = 0
  await Promise.all(Array.from({ length: callers }, async (_, caller) => {
    for (let id = next(caller); id !== undefined; id = next(caller), calls++) {
      replies.add(`${id} ${await counters.add(id)}`)
    }
  }))
  if (replies.size !== calls) throw new Error(`${counters.name} gave a count twice`)
  return calls / (performance.now() - start) * 1_000
}

const callForDuration = (callers: number, servers: number) => (counters: Counters) => {
  const end = performance.now() + MEASURE_MILLIS
  return measureCallRate(counters, callers, (caller) => performance.now() < end ? `awake-${caller % servers}` : undefined)
}

const callEachOnce = (counters: Counters) => {
  let called = 0
  return measureCallRate(counters, CALLERS, () => called < INACTIVE_SERVERS ? `sleeping-${called++}` : undefined)
}

const scenarios = Object.entries({
  "calls, one after another": callForDuration(1, 1),
  [`calls, ${CALLERS} on one`]: callForDuration(CALLERS, 1),
  [`calls, ${CALLERS} on ${CALLERS}`]: callForDuration(CALLERS, CALLERS),
  [`calls, ${CALLERS} on sleeping ones`]: async (counters: Counters) => {
    await counters.passivateAll()
    return callEachOnce(counters)
  }
}).filter(([title]) => title.includes(only))

/** The best of the rounds, in which the contenders take turns. */
const callRates = async (contenders: ReadonlyArray<Counters>): Promise<Rates> => {
  const results = new Map(scenarios.map(([title]) => [title, new Map<string, number>()]))
  try {
    for (const counters of contenders) await callEachOnce(counters)
    for (let round = 0; round < ROUNDS; round++) {
      for (const [title, measure] of scenarios) {
        const best = results.get(title)!
        for (const contender of contenders) best.set(contender.name, Math.max(best.get(contender.name) ?? 0, await measure(contender)))
      }
    }
  } finally {
    for (const counters of contenders) await counters.stop()
  }
  return results
}

/** What the disk takes to keep a page at the end of a file. */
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
printRates("a second", [...all.values()], new Map([...calls, ...jobs]))
const sync = bareSyncMillis()
console.log(`a bare sync of this disk: ${sync.toFixed(3)} ms, ${(1_000 / sync).toFixed(0)} a second`)
