/**
 * Measures deployments of several processes on one store. `docs/reference/benchmarks.md` describes the method, and
 * `npm run bench -- fleet --help` lists the options. The tables go to stdout, and each measurement to stderr. The exit
 * code is 1 if a correctness check fails.
 */
import { setTimeout as sleep } from "node:timers/promises"
import { parseArgs } from "node:util"
import { deploy, type Deployment, parseShape } from "../support/deployment.ts"
import { type Role, type Row, type Workload, WORKLOADS } from "../support/load.ts"
import { listOption, numberOption, reportStores, rowsOption, SHARED_OPTIONS, SHARED_USAGE } from "../support/options.ts"
import { type Store, uniqueName } from "../support/stores.ts"
import {
  baselineOf,
  baselineShapeOf,
  formatReport,
  formatResult,
  RESTATE,
  type Result,
  SQL,
  type StoreResults
} from "./report.ts"

const USAGE = `npm run bench -- fleet [options]          Lists are separated by commas.

  --shapes LIST      Nx: N replicas that host and call. F+H: F processes that call, H that host. Fi+H: the same, and
                     the F processes have layerInline. Default: 1x,1+1,1i+1,2x,4x
  --workloads LIST   ${Object.keys(WORKLOADS).join(", ")}, or all. Default: calls
  --rows LIST        Rows, by their number of callers. Default: 1,64,256
  --references LIST  sql, restate or none. They run beside PostgreSQL. Default: sql,restate
  --baseline FOLDER  Another checkout of this project, which is measured in the same shapes
  --compare LIST     The rows in which the baseline is measured. Default: all
${SHARED_USAGE}`

const IDLE_MILLIS = 2_000
/** Time for the background work of one measurement to end before the next one starts. */
const PAUSE_MILLIS = 100

const options = parseArgs({
  options: {
    ...SHARED_OPTIONS,
    "shapes": { type: "string", default: "1x,1+1,1i+1,2x,4x" },
    "workloads": { type: "string", default: "calls" },
    "rows": { type: "string", default: "1,64,256" },
    "references": { type: "string", default: "sql,restate" },
    "baseline": { type: "string" },
    "compare": { type: "string", default: "all" }
  }
}).values

if (options.help === true) {
  console.log(USAGE)
  process.exit()
}

const shapes = options.shapes.split(",")
shapes.forEach(parseShape)
const workloads = listOption(options, "workloads", Object.keys(WORKLOADS) as Array<Workload>)
const rows = rowsOption(options, "rows")
const comparedRows = rowsOption(options, "compare")
const references = listOption(options, "references", ["sql", "restate"])
const isSlowedDown = numberOption(options, "slow-sync") + numberOption(options, "delay") > 0

const deployAll = async (store: Store): Promise<Map<string, Deployment>> => {
  const deployments = new Map<string, Deployment>()
  const add = async (name: string, shape: string, system: Role["system"], checkout?: string) => {
    const role = { system, store: await store.create(), tenant: uniqueName(), checkout }
    deployments.set(name, await deploy(shape, role, store.variables))
  }
  for (const shape of shapes) await add(shape, shape, "library")
  if (!workloads.includes("calls")) return deployments
  if (options.baseline !== undefined) {
    for (const shape of new Set(shapes.map(baselineShapeOf))) {
      await add(baselineOf(shape), shape, "library", options.baseline)
    }
  }
  if (store.kind === "postgres" && references.includes("sql")) await add(SQL, "1+1", "sql")
  // The slowdowns do not reach Restate's disk and sockets.
  if (store.kind === "postgres" && references.includes("restate") && !isSlowedDown) {
    await add(RESTATE, "1x", "restate")
  }
  return deployments
}

const applies = (workload: Workload, row: Row, name: string, deployment: Deployment): boolean => {
  if (workload === "calls") return comparedRows.includes(row) || !shapes.map(baselineOf).includes(name)
  if (!shapes.includes(name)) return false
  if (workload === "hosted" || workload === "priority") return deployment.isReplicated
  // Started servers and job types each have a permanent consumer, so applications have few of them.
  return workload === "started" || workload === "jobs" ? row.servers < 1_000 : true
}

let lastId = 0

/** The rows take different paths through the code, and every process must compile them with the same few cores. */
const warmUp = async (deployment: Deployment) => {
  const millis = 1_000 * numberOption(options, "warm-up") * deployment.processes / rows.length
  for (const { callers, servers } of rows) {
    await deployment.measure({ workload: "calls", id: ++lastId, callers: Math.max(callers, 16), servers, millis })
  }
}

const measureIdleCpu = async (deployments: Map<string, Deployment>): Promise<Record<string, number>> =>
  Object.fromEntries(
    await Promise.all([...deployments].map(async ([name, deployment]) => {
      const before = await deployment.cpuMillis()
      await sleep(IDLE_MILLIS)
      const used = (await deployment.cpuMillis()).map((after, index) => after - before[index]!)
      return [name, 100 * Math.max(...used) / IDLE_MILLIS]
    }))
  )

/** Measures every deployment once before it measures any of them again, so that a slow period affects all alike. */
const measureStore = async (store: Store): Promise<StoreResults> => {
  const deployments = await deployAll(store)
  for (const deployment of deployments.values()) await warmUp(deployment)
  const cells = workloads.flatMap((workload) =>
    rows.flatMap((row) =>
      [...deployments].filter(([name, deployment]) => applies(workload, row, name, deployment)).map(([name]) => ({
        row,
        result: { workload, deployment: name, row: row.title, runs: [] } as Result
      }))
    )
  )
  for (let run = 1; run <= numberOption(options, "runs"); run++) {
    for (const { result, row: { callers, servers } } of cells) {
      const { deployment, row, workload } = result
      const load = { workload, id: ++lastId, callers, servers: workload === "jobs" ? 1 : servers }
      await sleep(PAUSE_MILLIS)
      const measured = await deployments.get(deployment)!.measure({
        ...load,
        millis: 1_000 * numberOption(options, "seconds")
      })
      result.runs.push(measured)
      if (measured.wrong !== undefined) process.exitCode = 1
      console.error(
        `${store.title}, run ${run}, ${workload}, ${row}, ${deployment}:`,
        `${formatResult({ ...result, runs: [measured] })}, ${Math.round(measured.cpuMicros)} us of CPU`,
        measured.wrong ?? ""
      )
    }
  }
  await sleep(IDLE_MILLIS / 2)
  const idleCpu = await measureIdleCpu(deployments)
  await Promise.all([...deployments.values()].map((deployment) => deployment.stop()))
  return { kind: store.kind, title: store.title, results: cells.map(({ result }) => result), idleCpu }
}

console.log("Messages per second (median / 99th percentile latency)\n")
await reportStores(options, measureStore, formatReport)
