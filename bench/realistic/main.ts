/**
 * What handlers cost when they do more than increment a counter: one feature at a time, and pgbench's TPC-B transaction.
 * `docs/reference/benchmarks.md` describes the method, and `npm run bench -- realistic --help` lists the options. The tables
 * go to stdout, and each measurement to stderr. The exit code is 1 if a correctness check fails.
 */
import { execFileSync } from "node:child_process"
import { setTimeout as sleep } from "node:timers/promises"
import { parseArgs } from "node:util"
import { program } from "../../test/backend/postgres/programs.ts"
import { deploy, type Deployment, type Measurement, parseShape } from "../support/deployment.ts"
import { sum } from "../support/load.ts"
import { formatAgainst, formatNumber, table } from "../support/markdown.ts"
import { median } from "../support/median.ts"
import { listOption, numberOption, reportStores, rowsOption, SHARED_OPTIONS, SHARED_USAGE } from "../support/options.ts"
import { type Store, uniqueName } from "../support/stores.ts"
import { type Feature, FEATURES, type HandlerLoad } from "./features.ts"

const USAGE = `npm run bench -- realistic [options]      Lists are separated by commas.

  --features LIST    all, none, or some of these. plain is their reference, and is always added. Default: all
                     ${Object.keys(FEATURES).join(", ")}
  --rows LIST        Rows of the features, by their number of callers. Default: 64,256
  --branches LIST    Sizes of TPC-B: 1, 10, both or none. On PostgreSQL, pgbench runs beside it. Default: 1,10
  --replicas N       Number of processes. Each hosts and calls. Default: 2
${SHARED_USAGE}`

const MIN_SHARE_OF_PLAIN = 0.3
const MAX_QUERIES = 0.5
/** For each number of branches. */
const MIN_SHARE_OF_PGBENCH: Record<string, number> = { 1: 1, 10: 0.5 }
const TPCB_CALLERS = 64
/** Each run of pgbench opens new sessions. In a shorter run, their empty caches would lower its rate. */
const MIN_PGBENCH_SECONDS = 3

/** Time for the replicas to learn of each other. */
const JOIN_MILLIS = 2_000
/** A deployment is idle if its processes use less than a fifth of a core for this long. */
const IDLE_MILLIS = 50
const MAX_IDLE_CHECKS = 600

const options = parseArgs({
  options: {
    ...SHARED_OPTIONS,
    features: { type: "string", default: "all" },
    rows: { type: "string", default: "64,256" },
    branches: { type: "string", default: "1,10" },
    replicas: { type: "string", default: "2" }
  }
}).values

if (options.help === true) {
  console.log(USAGE)
  process.exit()
}

const shape = `${options.replicas}x`
parseShape(shape)
const selected = listOption(options, "features", Object.keys(FEATURES) as Array<Feature>)
const features = selected.length === 0 ? [] : [...new Set(["plain", ...selected] as const)]
const rows = rowsOption(options, "rows")
const branches = listOption(options, "branches", Object.keys(MIN_SHARE_OF_PGBENCH)).map(Number)
const seconds = numberOption(options, "seconds")

interface Run extends Measurement {
  /** WAL bytes for one call, including the work that the calls leave behind. `NaN` on other stores than PostgreSQL. */
  readonly walBytes: number
  /** The rate of the plain handler or of pgbench in the same run. */
  readonly reference: number
}

interface Cell extends Pick<HandlerLoad, "callers" | "feature" | "servers"> {
  readonly runs: Array<Run>
}

interface StoreResults extends Pick<Store, "kind" | "title"> {
  readonly cells: ReadonlyArray<Cell>
}

/** Creates pgbench's tables, and returns a function that measures its transactions per second. */
const preparePgbench = (url: string, scale: number) => {
  const pgbench = (...args: Array<string | number>) =>
    execFileSync(program("pgbench"), [...args.map(String), url], { encoding: "utf8", stdio: "pipe" })
  pgbench("-i", "-q", "-s", scale)
  const args = ["-n", "-M", "prepared", "-c", TPCB_CALLERS, "-T", Math.max(MIN_PGBENCH_SECONDS, Math.ceil(seconds))]
  return () => Number(/tps = ([\d.]+)/.exec(pgbench(...args))![1])
}

/** Waits until the casts and durable actions of a measurement have run, so that they do not slow down the next. */
const untilIdle = async (deployment: Deployment) => {
  for (let checks = 0; checks < MAX_IDLE_CHECKS; checks++) {
    const before = sum(await deployment.cpuMillis())
    await sleep(IDLE_MILLIS)
    if (sum(await deployment.cpuMillis()) - before < IDLE_MILLIS / 5) return
  }
  throw new Error("The measured processes are still busy long after their last call")
}

let lastId = 0

const measureCell = async (store: Store, deployment: Deployment, cell: Omit<Cell, "runs">, seconds: number) => {
  const { callers, feature, servers } = cell
  const load: HandlerLoad = { workload: "calls", id: ++lastId, callers, feature, servers, millis: 1_000 * seconds }
  const walBefore = await store.walBytes?.() ?? NaN
  const measured = await deployment.measure(load)
  await untilIdle(deployment)
  if (measured.wrong !== undefined) process.exitCode = 1
  return { ...measured, walBytes: ((await store.walBytes?.() ?? NaN) - walBefore) / measured.messages }
}

/** Measures every cell once before it measures any of them again, so that a slow period affects all alike. */
const measureStore = async (store: Store): Promise<StoreResults> => {
  const role = { system: "handlers", store: await store.create(), tenant: uniqueName(), checkout: undefined } as const
  const deployment = await deploy(shape, role, store.variables)
  const pgbench = new Map<number, () => number>()
  if (store.kind === "postgres") { for (const n of branches) pgbench.set(n, preparePgbench(await store.create(), n)) }
  await sleep(JOIN_MILLIS)
  // The warm-up of `find` also creates the servers that it looks up, whose WAL bytes must not count.
  const warmUps = [...features, ...branches.length > 0 ? ["tpcb" as const] : []]
  for (const feature of warmUps) {
    const cell = { feature, callers: 64, servers: feature === "tpcb" ? 1 : 64 }
    await measureCell(store, deployment, cell, deployment.processes * numberOption(options, "warm-up") / warmUps.length)
  }
  const cells: Array<Cell> = [
    ...rows.flatMap(({ callers, servers }) => features.map((feature) => ({ feature, callers, servers, runs: [] }))),
    ...branches.map((servers) => ({ feature: "tpcb" as const, callers: TPCB_CALLERS, servers, runs: [] }))
  ]
  for (let run = 1; run <= numberOption(options, "runs"); run++) {
    let plain = NaN
    for (const cell of cells) {
      const measured = await measureCell(store, deployment, cell, seconds)
      if (cell.feature === "plain") plain = measured.perSecond
      const reference = cell.feature === "tpcb" ? pgbench.get(cell.servers)?.() ?? NaN : plain
      cell.runs.push({ ...measured, reference })
      console.error(
        `${store.title}, run ${run}, ${cell.feature}, ${cell.callers} callers, size ${cell.servers}:`,
        `${formatNumber(measured.perSecond)} against ${formatNumber(reference)} per second,`,
        `${formatNumber(measured.queries, 2)} queries, ${formatNumber(measured.cpuMicros)} us of CPU`,
        measured.wrong ?? ""
      )
    }
  }
  await deployment.stop()
  return { kind: store.kind, title: store.title, cells }
}

const medianOf = ({ runs }: Cell, figure: Exclude<keyof Run, "wrong">) => median(runs.map((run) => run[figure]))
const shareOf = ({ runs }: Cell) => median(runs.map((run) => run.perSecond / run.reference))

const formatRate = (cell: Cell) =>
  formatNumber(medianOf(cell, "perSecond")) +
  (cell.runs.some(({ wrong }) => wrong !== undefined) ? " **incorrect**" : "")

const formatReport = ({ cells, kind, title }: StoreResults): string => {
  const onPostgres = (...columns: Array<string>) => kind === "postgres" ? columns : []
  const featureTables = rows.flatMap((row) =>
    table(
      [`${title}: ${row.title}`, "Calls per second", "Share of plain", ...onPostgres("Queries", "WAL bytes")],
      1,
      cells.filter(({ callers, feature }) => feature !== "tpcb" && callers === row.callers).map((cell) => [
        FEATURES[cell.feature as Feature],
        formatRate(cell),
        formatAgainst(shareOf(cell), ["at least", MIN_SHARE_OF_PLAIN]),
        ...onPostgres(
          formatAgainst(medianOf(cell, "queries"), ["at most", MAX_QUERIES]),
          formatNumber(medianOf(cell, "walBytes"))
        )
      ])
    )
  )
  const tpcbTable = table(
    [`${title}: TPC-B`, "Calls per second", ...onPostgres("`pgbench`", "Share of `pgbench`", "Queries", "WAL bytes")],
    1,
    cells.filter(({ feature }) => feature === "tpcb").map((cell) => [
      cell.servers === 1 ? "1 branch" : `${cell.servers} branches`,
      formatRate(cell),
      ...onPostgres(
        formatNumber(medianOf(cell, "reference")),
        formatAgainst(shareOf(cell), ["at least", MIN_SHARE_OF_PGBENCH[cell.servers]!]),
        formatNumber(medianOf(cell, "queries"), 2),
        formatNumber(medianOf(cell, "walBytes"))
      )
    ])
  )
  return [...featureTables, ...tpcbTable].join("\n\n")
}

await reportStores(options, measureStore, formatReport)
