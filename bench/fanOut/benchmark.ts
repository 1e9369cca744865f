/**
 * One wide fan-out, in a process with a small heap that is killed halfway. Each tenth of the children is measured by
 * itself, which shows a cost that grows with the children that have ended.
 */
import { type Benchmark, type Case, type Contender, EFFECT_DGEN, type Round } from "../support/benchmark.ts"
import { startDatabaseCosts } from "../support/databaseCosts.ts"
import { startProcesses } from "../support/processes.ts"
import { queryOnce } from "../support/sql.ts"

/** What a process has used since its start. The heap includes buffers, and is measured after a garbage collection. */
export interface Usage {
  readonly completed: number
  readonly failures: number
  readonly cpuMillis: number
  readonly heapBytes: number
}

export interface FanOutRound extends Round {
  readonly children: number
  readonly seconds: number
  /** The CPU time of Node in each tenth, and its heap at the end of that tenth. */
  readonly tenths: ReadonlyArray<Pick<Usage, "cpuMillis" | "heapBytes">>
  /** The growth of the database on disk. */
  readonly diskBytes: number
}

const HEAP_MEGABYTES = 256

/** Time after which a tenth counts as hanging. */
const TENTH_SECONDS = 900

const startWith = (children: number): Contender["start"] => async (environment) => {
  const variables = { ...environment.variables, NODE_OPTIONS: `--max-old-space-size=${HEAP_MEGABYTES}` }
  const startProcess = () =>
    startProcesses({ ...environment, variables }, import.meta.resolve("./effectDgen.ts"), { children })
  let worker = await startProcess()
  const ask = async (method: string, argument?: number) =>
    (await worker.runAll<Usage>(method, argument, TENTH_SECONDS))[0]!
  const readDiskBytes = async (): Promise<number> =>
    (await queryOnce(environment.url, "SELECT pg_database_size(current_database())::float8 AS bytes")).bytes

  const measure = async (): Promise<FanOutRound> => {
    const emptyBytes = await readDiskBytes()
    const endDatabaseCosts = await startDatabaseCosts(environment)
    const startMillis = performance.now()
    const tenths: Array<FanOutRound["tenths"][number]> = []
    let before = await ask("readUsage")
    for (let tenth = 1; tenth <= 10; tenth++) {
      const after = await (tenth < 10 ? ask("runUntil", tenth * children / 10) : ask("finish"))
      tenths.push({ cpuMillis: after.cpuMillis - before.cpuMillis, heapBytes: after.heapBytes })
      before = after
      if (tenth !== 5) continue
      await ask("crash")
      worker = await startProcess()
      before = await ask("readUsage")
    }
    const seconds = (performance.now() - startMillis) / 1_000
    if (before.completed !== children) throw new Error(`The root has counted ${before.completed} children`)
    const costs = { diskBytes: await readDiskBytes() - emptyBytes, ...await endDatabaseCosts(children) }
    return { rate: children / seconds, failures: 0, children, seconds, tenths, ...costs }
  }
  return { warmUp: async () => {}, measure, verify: () => worker.verify() }
}

const withChildren = (children: number): Case => ({
  id: `${children}`,
  title: `${children.toLocaleString("en-US")} children`,
  warmUpSeconds: 0,
  contenders: [{ ...EFFECT_DGEN, start: startWith(children) }]
})

export const fanOut: Benchmark = {
  about: `A fan-out in pages, in a heap of ${HEAP_MEGABYTES} MB and through a kill -9, always in one round`,
  packages: [],
  hasOneRound: true,
  cases: [2_000, 8_000, 100_000].map(withChildren)
}
