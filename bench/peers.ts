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
import { jobContenders, started } from "./jobsContenders.ts"
import { jobRates, type Rates, showRates } from "./jobsMeasures.ts"
import { counterContenders, type Counters } from "./peersContenders.ts"

const { against, only = "" } = parseArgs({ options: { only: { type: "string" }, against: { type: "string" } } }).values

const ROUNDS = 3
const CALLERS = 64
const MEASURE_MILLIS = 2_000
const SYNCS = 500

/** Servers that are called once each in a round; no process has them in memory then. */
const SLEEPING = 2_000

/** Calls a second of so many callers, for as long as they have a counter to call. Each answer is checked. */
const calling = async (counters: Counters, callers: number, next: (caller: number) => string | undefined) => {
  const begun = performance.now()
  const answers = new Set<string>()
  let calls = 0
  await Promise.all(Array.from({ length: callers }, async (_, caller) => {
    for (let id = next(caller); id !== undefined; id = next(caller), calls++) {
      answers.add(`${id} ${await counters.add(id)}`)
    }
  }))
  if (answers.size !== calls) throw new Error(`${counters.name} gave a count twice`)
  return calls / (performance.now() - begun) * 1_000
}

const forAWhile = (callers: number, servers: number) => (counters: Counters) => {
  const end = performance.now() + MEASURE_MILLIS
  return calling(counters, callers, (caller) => performance.now() < end ? `awake-${caller % servers}` : undefined)
}

const eachOnce = (counters: Counters) => {
  let called = 0
  return calling(counters, CALLERS, () => called < SLEEPING ? `sleeping-${called++}` : undefined)
}

const measures = Object.entries({
  "calls, one after another": forAWhile(1, 1),
  [`calls, ${CALLERS} on one`]: forAWhile(CALLERS, 1),
  [`calls, ${CALLERS} on ${CALLERS}`]: forAWhile(CALLERS, CALLERS),
  [`calls, ${CALLERS} on sleeping ones`]: async (counters: Counters) => {
    await counters.putToSleep()
    return eachOnce(counters)
  }
}).filter(([title]) => title.includes(only))

/** The best of the rounds, in which the contenders take turns. */
const callRates = async (contenders: ReadonlyArray<Counters>): Promise<Rates> => {
  const results = new Map(measures.map(([title]) => [title, new Map<string, number>()]))
  try {
    for (const counters of contenders) await eachOnce(counters)
    for (let round = 0; round < ROUNDS; round++) {
      for (const [title, measure] of measures) {
        const best = results.get(title)!
        for (const one of contenders) best.set(one.name, Math.max(best.get(one.name) ?? 0, await measure(one)))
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
  const begun = performance.now()
  for (let i = 0; i < SYNCS; i++) {
    fs.writeSync(fd, page)
    fs.fdatasyncSync(fd)
  }
  const millis = (performance.now() - begun) / SYNCS
  fs.closeSync(fd)
  fs.rmSync(folder, { recursive: true })
  return millis
}

const servers = measures.length === 0 ? [] : await started(counterContenders, against)
const calls = await callRates(servers)
const queues = await started(jobContenders, against)
const jobs = await jobRates(queues, only)
const all = new Map([...servers, ...queues].map((contender) => [contender.name, contender]))
showRates("a second", [...all.values()], new Map([...calls, ...jobs]))
const sync = bareSyncMillis()
console.log(`a bare sync of this disk: ${sync.toFixed(3)} ms, ${(1_000 / sync).toFixed(0)} a second`)
