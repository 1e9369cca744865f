/** Formats the results of one store as Markdown tables. Every figure is the median of the runs. */
import { median } from "../median.ts"
import type { Measurement } from "./deployment.ts"
import { ROWS, type Workload, WORKLOADS } from "./load.ts"
import type { Store } from "./stores.ts"

export const SQL = "hand-written SQL"
export const RESTATE = "Restate"
export const BASELINE = "baseline 1x"

export interface Result {
  readonly workload: Workload
  /** A shape, or the name of a reference. */
  readonly deployment: string
  readonly row: string
  readonly runs: Array<Measurement>
}

export interface StoreResults {
  readonly kind: Store["kind"]
  readonly title: string
  readonly results: ReadonlyArray<Result>
  /** The share of a core that the busiest process of each deployment uses without load, in per cent. */
  readonly idleCpu: Readonly<Record<string, number>>
}

const [LONE, HOT, SPREAD] = ROWS.map(({ title }) => title) as [string, string, string]

const unique = <A>(values: ReadonlyArray<A>): Array<A> => [...new Set(values)]

const isShape = (deployment: string) => ![SQL, RESTATE, BASELINE].includes(deployment)

const label = (deployment: string) => deployment.replace(/\d+x|\d+\+\d+/, "`$&`")

const medianOf = (result: Result | undefined, figure: Exclude<keyof Measurement, "wrong">): number =>
  result === undefined ? NaN : median(result.runs.map((run) => run[figure]))

const formatNumber = (value: number, digits = 0) =>
  value.toLocaleString("en-US", { minimumFractionDigits: digits, maximumFractionDigits: digits })

const formatMillis = (millis: number) => formatNumber(millis, millis < 10 ? 1 : 0)

export const formatResult = (result: Result | undefined): string => {
  if (result === undefined) return ""
  const latencies = `${formatMillis(medianOf(result, "p50Millis"))} / ${formatMillis(medianOf(result, "p99Millis"))}`
  const warning = result.runs.some(({ wrong }) => wrong !== undefined) ? " **incorrect**" : ""
  return `${formatNumber(medianOf(result, "perSecond"))} (${latencies} ms)${warning}`
}

/** The first `textColumns` columns are aligned left, and the others right. */
const table = (header: ReadonlyArray<string>, textColumns: number, lines: ReadonlyArray<ReadonlyArray<string>>) =>
  lines.length === 0 ? [] : [
    [header, header.map((_, column) => column < textColumns ? "---" : "---:"), ...lines]
      .map((cells) => `|${cells.map((cell) => cell === "" ? " " : ` ${cell} `).join("|")}|`).join("\n")
  ]

const find = (results: ReadonlyArray<Result>, deployment: string, row: string) =>
  results.find((result) => result.deployment === deployment && result.row === row)

const callTable = ({ idleCpu, title }: StoreResults, calls: ReadonlyArray<Result>) => {
  const rows = unique(calls.map(({ row }) => row))
  const lines = unique(calls.map(({ deployment }) => deployment)).map((deployment) => [
    label(deployment),
    ...rows.map((row) => formatResult(find(calls, deployment, row))),
    isShape(deployment) || deployment === BASELINE ? `${formatNumber(idleCpu[deployment]!, 1)}%` : ""
  ])
  return table([title, ...rows, "Idle CPU"], 1, lines)
}

interface Target {
  readonly title: string
  /** Returns `NaN` if the target does not apply to the shape, or if its reference was not measured. */
  readonly ratio: (shape: string) => number
  readonly bound: readonly ["at least" | "at most", number]
}

const targetsOf = (kind: Store["kind"], calls: ReadonlyArray<Result>): ReadonlyArray<Target> => {
  const p50 = (deployment: string) => medianOf(find(calls, deployment, LONE), "p50Millis")
  const latency = (reference: string, millis: number, limit: number): Target => ({
    title: `${LONE}: median latency / ${reference}`,
    ratio: (shape) => p50(shape) / millis,
    bound: ["at most", limit]
  })
  const rate = (row: string, reference: string, limit: number, onlyShape?: string): Target => ({
    title: `${row}: rate / ${label(reference)}`,
    ratio: (shape) =>
      (onlyShape ?? shape) === shape
        ? medianOf(find(calls, shape, row), "perSecond") / medianOf(find(calls, reference, row), "perSecond")
        : NaN,
    bound: ["at least", limit]
  })
  const ofStore = kind === "postgres"
    ? [latency(SQL, p50(SQL), 3), latency(RESTATE, p50(RESTATE), 1), rate(HOT, SQL, 0.25), rate(SPREAD, SQL, 0.15)]
    : [
      latency(`(3 × ${label(BASELINE)} + 2 ms)`, 3 * p50(BASELINE) + 2, 1),
      rate(HOT, BASELINE, 0.5),
      rate(SPREAD, BASELINE, 0.5)
    ]
  return [
    ...ofStore,
    ...ROWS.map(({ title }) => rate(title, BASELINE, 1, "1x")),
    ...ROWS.map(({ title }) => rate(title, "2x", 0.7, "4x"))
  ]
}

const targetTable = ({ kind }: StoreResults, calls: ReadonlyArray<Result>) => {
  const shapes = unique(calls.map(({ deployment }) => deployment)).filter(isShape)
  const lines = targetsOf(kind, calls).flatMap(({ bound: [relation, limit], ratio, title }) => {
    const cells = shapes.map(ratio).map((value) => {
      const isMet = relation === "at least" ? value >= limit : value <= limit
      return Number.isNaN(value) ? "" : isMet ? formatNumber(value, 2) : `**${formatNumber(value, 2)}** (missed)`
    })
    return cells.every((cell) => cell === "") ? [] : [[title, `${relation} ${limit}`, ...cells]]
  })
  return table(["Ratio", "Target", ...shapes.map(label)], 2, lines)
}

const workloadTable = ({ results, title }: StoreResults) => {
  if (results.every(({ workload }) => workload === "calls")) return []
  const shapes = unique(results.map(({ deployment }) => deployment)).filter(isShape)
  const lines = unique(results.map(({ workload }) => workload)).flatMap((workload) => {
    const own = results.filter((result) => result.workload === workload)
    return unique(own.map(({ row }) => row)).map((row, index) => [
      index === 0 ? WORKLOADS[workload] : "",
      row,
      ...shapes.map((shape) => formatResult(find(own, shape, row)))
    ])
  })
  return table([title, "Load", ...shapes.map(label)], 2, lines)
}

export const formatReport = (store: StoreResults): string => {
  const calls = store.results.filter(({ workload }) => workload === "calls")
  return [...callTable(store, calls), ...targetTable(store, calls), ...workloadTable(store)].join("\n\n")
}
