/** A workflow of three empty steps, each durable before the next. The callers are in the worker's process. */
import { type Benchmark, type Case, type Contender, EFFECT_DGEN } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { newSqliteUrl, queryOnce } from "../support/sql.ts"

const DBOS = { id: "dbos", title: "DBOS" }
const DOCUMENTED = { id: "openworkflow", title: "OpenWorkflow, as documented" }
const WOKEN = { id: "woken", title: "OpenWorkflow, woken at once" }

const BACKLOG = 3_000

/** A warm-up drains this many workflows for each of its seconds, so 6,000 by default. */
const WARM_UP_RATE = 200

/** The time limit for queueing a backlog, and for draining it. */
const STEP_SECONDS = 300

const withCallers = (callers: number): Array<Contender> => {
  const start = (file: string, settings?: object): Contender["start"] => (environment, processes) =>
    startProcesses(environment, import.meta.resolve(file), { ...settings, callers }, processes)
  return [
    { ...EFFECT_DGEN, start: start("./effectDgen.ts") },
    { ...DBOS, start: start("./dbos.ts") },
    { ...DOCUMENTED, start: start("./openWorkflow.ts", { isWoken: false }) },
    { ...WOKEN, start: start("./openWorkflow.ts", { isWoken: true }) }
  ]
}

/** A round lasts until the backlog is gone. Queueing it counts neither in the rate nor in the database's costs. */
const drainBacklog = (file: string): Contender["start"] => async (environment) => {
  const settings = { engine: import.meta.resolve(file) }
  const { measure, runAll, verify } = await startProcesses(environment, import.meta.resolve("./backlog.ts"), settings)
  const drain = async (count: number) => {
    await runAll("fill", count, STEP_SECONDS)
    // Autovacuum would do so within a minute. Until then, PostgreSQL would plan its queries for an empty queue.
    if (!environment.url.startsWith("file:")) await queryOnce(environment.url, "ANALYZE")
    return measure(STEP_SECONDS)
  }
  return { warmUp: (seconds) => drain(WARM_UP_RATE * seconds), measure: () => drain(BACKLOG), verify }
}

const ON_POSTGRES: ReadonlyArray<Case> = [
  { id: "many", title: "Workflows, 64 callers", contenders: withCallers(64) },
  { id: "one", title: "Workflows, one caller", contenders: withCallers(1) },
  {
    id: "backlog",
    title: "A backlog of 3,000 workflows",
    contenders: [
      { ...EFFECT_DGEN, start: drainBacklog("./effectDgen.ts") },
      { ...DBOS, start: drainBacklog("./dbos.ts") },
      { ...DOCUMENTED, start: drainBacklog("./openWorkflow.ts") }
    ]
  }
]

/** DBOS needs PostgreSQL. */
const onSqlite = ({ contenders, id, title }: Case): Case => ({
  id: `${id}-sqlite`,
  title: `${title}, on SQLite`,
  contenders: contenders.filter((contender) => contender.id !== DBOS.id).map((contender) => ({
    ...contender,
    start: (environment, processes) =>
      contender.start({ ...environment, url: newSqliteUrl(environment.folder), postmaster: undefined }, processes)
  }))
})

export const workflows: Benchmark = {
  about: "Workflows of three steps, beside DBOS and OpenWorkflow",
  packages: ["@dbos-inc/dbos-sdk", "openworkflow"],
  takesProcesses: true,
  cases: [...ON_POSTGRES, ...ON_POSTGRES.map(onSqlite)]
}

export const delayedWorkflows: Benchmark = {
  about: "One caller's workflows beside DBOS and OpenWorkflow, always with --delay 1",
  packages: workflows.packages,
  fixedOptions: { slowSyncMillis: 0, delayMillis: 1 },
  cases: [{
    id: "one",
    title: "Workflows, one caller, with a delay of 1 ms",
    contenders: withCallers(1)
  }]
}
