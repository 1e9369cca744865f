/**
 * Measures deployments of several processes on one store. `docs/reference/benchmarks.md` describes the method, and
 * `npm run bench -- fleet --help` lists the options. The tables go to stdout, and each measurement to stderr. The exit
 * code is 1 if a correctness check fails.
 */
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { setTimeout as sleep } from "node:timers/promises"
import { parseArgs } from "node:util"
import { deploy, type Deployment, parseShape } from "./deployment.ts"
import { type Role, type Row, ROWS, type Workload, WORKLOADS } from "./load.ts"
import { BASELINE, formatReport, formatResult, RESTATE, type Result, SQL, type StoreResults } from "./report.ts"
import { type Conditions, defaultStores, openStore, type Store, uniqueName } from "./stores.ts"

const USAGE = `npm run bench -- fleet [options]          Lists are separated by commas.

  --stores LIST      postgres, sqlite or foundationdb (started temporarily), a PostgreSQL URL whose user can create
                     databases, or fdb:CLUSTER_FILE (the data stays in the cluster). Default: all that can be started
  --shapes LIST      Nx: N replicas that host and call. F+H: F processes that call, H that host. Default: 1x,1+1,2x,4x
  --workloads LIST   ${Object.keys(WORKLOADS).join(", ")}, or all. Default: calls
  --rows LIST        Rows, by their number of callers. Default: 1,64,256
  --seconds N        Length of one measurement. Default: 4
  --runs N           Number of measurements of which the median is reported. Default: 5
  --warm-up N        Seconds of calls to each deployment before the first measurement. Default: 4
  --references LIST  sql, restate or none. They run beside PostgreSQL. Default: sql,restate
  --baseline FOLDER  Another checkout of this project, which is measured in the shape 1x
  --slow-sync MS     Makes every disk sync of the store slower (Linux, needs cc)
  --delay MS         Adds this time to every round trip to the store (Linux, needs cc)
  --json FILE        Also writes all measurements to a file`

const IDLE_MILLIS = 2_000
/** Time for the background work of one measurement to end before the next one starts. */
const PAUSE_MILLIS = 100

const options = parseArgs({
  options: {
    "stores": { type: "string" },
    "shapes": { type: "string", default: "1x,1+1,2x,4x" },
    "workloads": { type: "string", default: "calls" },
    "rows": { type: "string", default: "1,64,256" },
    "seconds": { type: "string", default: "4" },
    "runs": { type: "string", default: "5" },
    "warm-up": { type: "string", default: "4" },
    "references": { type: "string", default: "sql,restate" },
    "baseline": { type: "string" },
    "slow-sync": { type: "string", default: "0" },
    "delay": { type: "string", default: "0" },
    "json": { type: "string" },
    "help": { type: "boolean" }
  }
}).values

if (options.help === true) {
  console.log(USAGE)
  process.exit()
}

const numberOption = (name: "seconds" | "runs" | "warm-up" | "slow-sync" | "delay"): number => {
  if (Number(options[name]) >= 0) return Number(options[name])
  throw new Error(`--${name} must be a number that is not negative`)
}

const listOption = <A extends string>(name: "workloads" | "rows" | "references", allowed: ReadonlyArray<A>) => {
  const values = options[name] === "all"
    ? allowed
    : options[name] === "none"
    ? []
    : options[name].split(",") as Array<A>
  if (values.every((value) => allowed.includes(value))) return values
  throw new Error(`--${name} accepts only ${allowed.join(", ")}`)
}

const shapes = options.shapes.split(",")
shapes.forEach(parseShape)
const workloads = listOption("workloads", Object.keys(WORKLOADS) as Array<Workload>)
const rows = listOption("rows", ROWS.map(({ callers }) => `${callers}`))
  .map((callers) => ROWS.find((row) => `${row.callers}` === callers)!)
const references = listOption("references", ["sql", "restate"])

const conditions: Conditions = {
  folder: fs.mkdtempSync(path.join(os.tmpdir(), "bench-fleet-")),
  slowSyncMillis: numberOption("slow-sync"),
  delayMillis: numberOption("delay")
}
fs.chmodSync(conditions.folder, 0o755)
process.once("exit", () => fs.rmSync(conditions.folder, { recursive: true, force: true, maxRetries: 10 }))
// Without a listener, these signals would skip the exit listeners that stop the stores.
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1))

const slowdowns = [
  ...conditions.slowSyncMillis > 0 ? [`syncs + ${conditions.slowSyncMillis} ms`] : [],
  ...conditions.delayMillis > 0 ? [`round trips + ${conditions.delayMillis} ms`] : []
]

const deployAll = async (store: Store): Promise<Map<string, Deployment>> => {
  const deployments = new Map<string, Deployment>()
  const add = async (name: string, shape: string, system: Role["system"], checkout?: string) => {
    const role = { system, store: await store.create(), tenant: uniqueName(), checkout }
    deployments.set(name, await deploy(shape, role, store.variables))
  }
  for (const shape of shapes) await add(shape, shape, "library")
  if (!workloads.includes("calls")) return deployments
  if (options.baseline !== undefined) await add(BASELINE, "1x", "library", options.baseline)
  if (store.kind === "postgres" && references.includes("sql")) await add(SQL, "1+1", "sql")
  // The slowdowns do not reach Restate's disk and sockets.
  if (store.kind === "postgres" && references.includes("restate") && slowdowns.length === 0) {
    await add(RESTATE, "1x", "restate")
  }
  return deployments
}

const applies = (workload: Workload, row: Row, name: string, deployment: Deployment): boolean => {
  if (workload === "calls") return true
  if (!shapes.includes(name)) return false
  if (workload === "hosted" || workload === "priority") return deployment.isReplicated
  // Started servers and job types each have a permanent consumer, so applications have few of them.
  return workload === "started" || workload === "jobs" ? row.servers < 1_000 : true
}

let lastId = 0

const warmUp = async (deployment: Deployment) => {
  const load = { callers: 16 * deployment.callingProcesses, servers: 64, millis: 1_000 * numberOption("warm-up") }
  await deployment.measure({ ...load, workload: "calls", id: ++lastId })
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
  for (let run = 1; run <= numberOption("runs"); run++) {
    for (const { result, row: { callers, servers } } of cells) {
      const { deployment, row, workload } = result
      const load = { workload, id: ++lastId, callers, servers: workload === "jobs" ? 1 : servers }
      await sleep(PAUSE_MILLIS)
      const measured = await deployments.get(deployment)!.measure({ ...load, millis: 1_000 * numberOption("seconds") })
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
  const title = [store.title, ...slowdowns].join(", ")
  return { kind: store.kind, title, results: cells.map(({ result }) => result), idleCpu }
}

const stores: Array<StoreResults> = []
console.log("Messages per second (median / 99th percentile latency)\n")
for (const name of options.stores?.split(",") ?? defaultStores(conditions)) {
  const store = await openStore(name, conditions)
  try {
    stores.push(await measureStore(store))
  } finally {
    await store.stop()
  }
  console.log(`${formatReport(stores.at(-1)!)}\n`)
  // The list of stores is omitted, because a URL can contain a password.
  const json = { options: { ...options, stores: undefined }, cores: os.availableParallelism(), stores }
  if (options.json !== undefined) fs.writeFileSync(options.json, JSON.stringify(json, undefined, 2))
}
