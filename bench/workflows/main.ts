/**
 * Workflows with three empty steps, compared with DBOS and Effect's cluster engine. All engines use one PostgreSQL server
 * with synchronous commits, each in its own database and processes. They take turns, and each figure is the median of the runs.
 *
 * - `rates`: at least the rate of DBOS with one caller, and 3 times that with 64.
 * - `suspended`: 100,000 suspended executions cost a worker no memory beyond its cache of runs, and under 1% of a core.
 * - `resume`: resuming after 1,000 steps takes a few transactions.
 *
 * ```sh
 * npm run bench -- workflows [--only rates|suspended|resume] [--store postgres|sqlite|URL] [--engine dbos|cluster|local|remote]
 *   [--callers 1] [--warm-up 10] [--seconds 2] [--runs 5] [--executions 100000] [--steps 1000] [--folder .data]
 * ```
 */
import { parseArgs } from "node:util"
import { deploy, type Measurement } from "../support/deployment.ts"
import { formatAgainst, formatNumber, table } from "../support/markdown.ts"
import { median } from "../support/median.ts"
import { forEachStore, type Store, uniqueName } from "../support/stores.ts"
import { measureResume, measureSuspended } from "./waiting.ts"

const ENGINES = {
  dbos: { title: "DBOS", system: "dbos", shape: "1x" },
  cluster: { title: "Effect's cluster engine", system: "clusterWorkflows", shape: "1x" },
  local: { title: "effect-dgen, caller in the worker's process", system: "workflows", shape: "1x" },
  remote: { title: "effect-dgen, caller in another process", system: "workflows", shape: "1+1" }
} as const

const TARGETS: Record<number, number | undefined> = { 1: 1, 64: 3 }

const options = parseArgs({
  options: {
    only: { type: "string", multiple: true, default: ["rates", "suspended", "resume"] },
    store: { type: "string", multiple: true, default: ["postgres", "sqlite"] },
    engine: { type: "string", multiple: true, default: Object.keys(ENGINES) },
    callers: { type: "string", multiple: true, default: ["1", "64"] },
    seconds: { type: "string", default: "2" },
    "warm-up": { type: "string", default: "10" },
    runs: { type: "string", default: "5" },
    executions: { type: "string", default: "100000" },
    steps: { type: "string", default: "1000" },
    folder: { type: "string", default: ".data" }
  }
}).values

const callerCounts = options.callers.map(Number)

/** The measurements of one engine with one number of callers. */
type Runs = Array<Measurement>

const formatRate = (runs: Runs) =>
  formatNumber(median(runs.map(({ perSecond }) => perSecond))) +
  (runs.some(({ wrong }) => wrong !== undefined) ? " **incorrect**" : "")

const formatRatio = (runs: Runs, reference: Runs, target: number | undefined) => {
  const ratio = median(runs.map(({ perSecond }, run) => perSecond / reference[run]!.perSecond))
  return formatAgainst(ratio, ["at least", target ?? 0])
}

const measureRates = async (store: Store) => {
  const engines = Object.entries(ENGINES).filter(([name, { system }]) =>
    options.engine.includes(name) && (store.kind === "postgres" || system === "workflows")
  )
  const deployed = []
  for (const [name, { shape, system, title }] of engines) {
    const role = { system, store: await store.create(), tenant: uniqueName(), checkout: undefined }
    const deployment = await deploy(shape, role, store.variables)
    const measure = (callers: number, seconds = options.seconds) =>
      deployment.measure({ workload: "calls", id: 0, servers: 1, callers, millis: 1_000 * Number(seconds) })
    await measure(64, options["warm-up"])
    deployed.push({ name, title, measure, stop: deployment.stop, columns: callerCounts.map((): Runs => []) })
  }
  for (let run = 1; run <= Number(options.runs); run++) {
    for (const [column, callers] of callerCounts.entries()) {
      for (const { columns, measure, title } of deployed) {
        const measured = await measure(callers)
        columns[column]!.push(measured)
        if (measured.wrong !== undefined) process.exitCode = 1
        console.error(
          `${store.title}, run ${run}, ${callers} callers, ${title}: ${formatNumber(measured.perSecond)} per second,`,
          `median ${formatNumber(measured.p50Millis, 1)} ms, ${formatNumber(measured.cpuMicros)} us of CPU`,
          measured.wrong ?? ""
        )
      }
    }
  }
  for (const { stop } of deployed) await stop()
  const dbos = deployed.find(({ name }) => name === "dbos")
  const header = callerCounts.flatMap((callers) => [
    `${callers} ${callers === 1 ? "caller" : "callers"}`,
    ...dbos === undefined ? [] : ["Relative to DBOS"]
  ])
  const lines = deployed.map(({ columns, name, title }) => [
    title,
    ...columns.flatMap((runs, column) => {
      const target = name === "local" ? TARGETS[callerCounts[column]!] : undefined
      return [formatRate(runs), ...dbos === undefined ? [] : [formatRatio(runs, dbos.columns[column]!, target)]]
    })
  ])
  console.log(`${table([`Workflows per second on ${store.title}`, ...header], 1, lines)}\n`)
}

await forEachStore(options, async (store) => {
  if (options.only.includes("rates")) await measureRates(store)
  const lines = [
    ...options.only.includes("resume") ? await measureResume(await store.create(), Number(options.steps)) : [],
    ...options.only.includes("suspended")
      ? await measureSuspended(await store.create(), Number(options.executions))
      : []
  ]
  for (const text of table([store.title, "Result"], 1, lines)) console.log(`${text}\n`)
})
