/** Formats the results of one store as Markdown tables. Every figure is the median of the runs. */
import { type Measurement, parseShape } from "../support/deployment.ts"
import { ROWS, type Workload, WORKLOADS } from "../support/load.ts"
import { type Bound, formatAgainst, formatNumber, table } from "../support/markdown.ts"
import { median } from "../support/median.ts"
import type { Store } from "../support/stores.ts"

export const SQL = "hand-written SQL"
export const RESTATE = "Restate"
const BASELINE = "baseline"

/** The shape with which a shape is compared in another checkout, which may lack `Definition.layerInline`. */
export const baselineShapeOf = (shape: string): string => shape.replace("i", "")

/** The name of the deployment that runs another checkout. */
export const baselineOf = (shape: string): string => `${BASELINE} ${baselineShapeOf(shape)}`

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

const [LONE, , SPREAD] = ROWS.map(({ title }) => title) as [string, string, string]

const unique = <A>(values: ReadonlyArray<A>): Array<A> => [...new Set(values)]

const isReference = (deployment: string) => deployment === SQL || deployment === RESTATE
const isShape = (deployment: string) => !isReference(deployment) && !deployment.startsWith(BASELINE)

const label = (deployment: string) => deployment.replace(/\d+x|\d+i?\+\d+/, "`$&`")

const medianOf = (result: Result | undefined, figure: Exclude<keyof Measurement, "wrong">): number =>
  result === undefined ? NaN : median(result.runs.map((run) => run[figure]))

const formatMillis = (millis: number) => formatNumber(millis, millis < 10 ? 1 : 0)

export const formatResult = (result: Result | undefined): string => {
  if (result === undefined) return ""
  const latencies = `${formatMillis(medianOf(result, "p50Millis"))} / ${formatMillis(medianOf(result, "p99Millis"))}`
  const warning = result.runs.some(({ wrong }) => wrong !== undefined) ? " **incorrect**" : ""
  return `${formatNumber(medianOf(result, "perSecond"))} (${latencies} ms)${warning}`
}

const find = (results: ReadonlyArray<Result>, deployment: string, row: string) =>
  results.find((result) => result.deployment === deployment && result.row === row)

const callTable = ({ idleCpu, title }: StoreResults, calls: ReadonlyArray<Result>) => {
  const rows = unique(calls.map(({ row }) => row))
  const deployments = unique(calls.map(({ deployment }) => deployment)).filter((name) => !name.startsWith(BASELINE))
  const lines = deployments.map((deployment) => [
    label(deployment),
    ...rows.map((row) => formatResult(find(calls, deployment, row))),
    isReference(deployment) ? "" : `${formatNumber(idleCpu[deployment]!, 1)}%`
  ])
  return table([title, ...rows, "Idle CPU"], 1, lines)
}

interface Target {
  readonly title: string
  /** Returns `NaN` if the target does not apply to the shape, or if its reference was not measured. */
  readonly ratio: (shape: string) => number
  readonly bound: Bound
}

const targetsOf = (calls: ReadonlyArray<Result>): ReadonlyArray<Target> => {
  /** The median of the ratios within each run. */
  const ratio = (row: string, figure: "p50Millis" | "perSecond", deployment: string, reference: string) => {
    const [own, other] = [find(calls, deployment, row), find(calls, reference, row)]
    return own && other ? median(own.runs.map((run, index) => run[figure] / other.runs[index]![figure])) : NaN
  }
  // A process without the behaviour cannot run a call itself, so its calls have no latency target.
  const latency = (reference: string, limit: number): Target => ({
    title: `${LONE}: median latency / ${reference}`,
    ratio: (shape) => {
      const { fronts, isInline } = parseShape(shape)
      return fronts === 0 || isInline ? ratio(LONE, "p50Millis", shape, reference) : NaN
    },
    bound: ["at most", limit]
  })
  return [
    latency(SQL, 1),
    latency(RESTATE, 0.5),
    {
      title: `${SPREAD}: rate / ${label("1x")}`,
      ratio: (shape) => shape === "4x" ? ratio(SPREAD, "perSecond", shape, "1x") : NaN,
      bound: ["at least", 0.45]
    },
    ...ROWS.map(({ title }): Target => ({
      title: `${title}: rate / ${BASELINE}`,
      ratio: (shape) => ratio(title, "perSecond", shape, baselineOf(shape)),
      bound: ["at least", 1]
    }))
  ]
}

const targetTable = (calls: ReadonlyArray<Result>) => {
  const shapes = unique(calls.map(({ deployment }) => deployment)).filter(isShape)
  const lines = targetsOf(calls).flatMap(({ bound, ratio, title }) => {
    const cells = shapes.map((shape) => formatAgainst(ratio(shape), bound))
    return cells.every((cell) => cell === "") ? [] : [[title, bound.join(" "), ...cells]]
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
  return [...callTable(store, calls), ...targetTable(calls), ...workloadTable(store)].join("\n\n")
}
