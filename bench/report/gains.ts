/** Formats what each fast path and each adaptive rule gains, for `docs/decisions/0077-fast-paths.md`. */
import { FAST_PATHS } from "../fastPaths/benchmark.ts"
import { type RuleRun, RULES } from "../rules/benchmark.ts"
import type { Figures } from "../scale/measure.ts"
import type { Results, Runs } from "../support/benchmark.ts"
import { formatNumber, median } from "../support/statistics.ts"
import { formatRatio, ratesOf } from "./comparison.ts"
import { table } from "./tables.ts"

const NOT_MEASURED = "Not measured"

const listCommits = (runs: ReadonlyArray<{ readonly commit: string }>): string =>
  [...new Set(runs.map(({ commit }) => commit))].join(", ")

/** Each pair of consecutive rounds gives one ratio, so that a change of the machine's speed affects both sides alike. */
const describeGain = ({ cases: [result] }: Results): Array<string> => {
  const load = formatNumber(Math.round(result!.load!))
  if (result!.rows.some(({ error }) => error !== undefined)) return ["The run failed", "–", "–", load]
  const [on, off] = result!.rows.map(ratesOf)
  const ratios = on!.map((rate, round) => rate / off![round]!)
  return [
    formatRatio(median(ratios)),
    `${ratios.filter((ratio) => ratio > 1).length} of ${ratios.length}`,
    formatNumber(median(on!)),
    load
  ]
}

export const fastPathsTable = (runs: Runs<Results>): string => {
  const header = ["Fast path, and its case in the benchmark", "Gain", "Rounds won", "Per second, on", "Machine's load"]
  const lines = Object.entries(FAST_PATHS).map(([id, { title }]) => {
    const figures = runs[id]?.map(describeGain) ?? [[NOT_MEASURED, "–", "–", "–"]]
    return [`${title} (\`${id}\`)`, ...figures[0]!.map((_, column) => figures.map((run) => run[column]).join("; "))]
  })
  const all = Object.values(runs).flat()
  const machines = new Set(all.map(({ machine }) => machine.replace(/, (syncs|round trips) \+ .*/, "")))
  return `${table(header, lines)}\n\nCommit ${listCommits(all)}, ${[...machines].join("; ")}.`
}

/** A simulation gives the same figures each time, so only the latest run counts. */
export const rulesTable = (runs: Runs<RuleRun>): string => {
  const header = ["Rule", "Gain", "Per second, on; off", "Rows read per operation, on; off", "Seeds"]
  const lines = Object.keys(RULES).map((id) => {
    const run = runs[id]?.at(-1)
    if (run === undefined) return [`\`${id}\``, NOT_MEASURED, "–", "–", "–"]
    const both = (name: keyof Figures) =>
      [run.on, run.off].map((figures) => figures.rate === 0 ? "–" : formatNumber(figures[name])).join("; ")
    const gain = run.off.rate === 0 ? "Off, nothing finishes" : formatRatio(run.on.rate / run.off.rate)
    return [`\`${id}\``, gain, both("rate"), both("rows"), `${run.seeds}`]
  })
  const latest = Object.values(runs).flatMap((each) => each.slice(-1))
  return `${table(header, lines)}\n\nCommit ${listCommits(latest)}, virtual time.`
}
