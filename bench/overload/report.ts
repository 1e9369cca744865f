/** Formats a run as a table of its phases, and as a plot of its seconds. */
import { drawPlot } from "../../test/support/plot.ts"
import { sum } from "../support/load.ts"
import { formatNumber, table } from "../support/markdown.ts"
import type { Sample } from "./carts.ts"
import type { Second } from "./load.ts"

/** `seconds` and `samples` have one list for each process. */
export interface Run {
  readonly title: string
  readonly capacity: number
  readonly seconds: ReadonlyArray<ReadonlyArray<Second>>
  readonly samples: ReadonlyArray<ReadonlyArray<Sample>>
}

const titleOf = ({ capacity, title }: Run) => `${title}: a capacity of ${formatNumber(capacity)} calls per second`

const summarize = (run: Run, from: number, to: number) => {
  const seconds = run.seconds.flatMap((list) => list.slice(from, to))
  const samples = run.samples.flatMap((list) => list.slice(from, to))
  const outcomes: Record<string, number> = {}
  for (const [name, count] of seconds.flatMap((second) => Object.entries(second.outcomes))) {
    outcomes[name] = (outcomes[name] ?? 0) + count
  }
  const { answered: _, ...failures } = outcomes
  return {
    offered: sum(Object.values(outcomes)),
    answered: sum(seconds.map(({ answers }) => answers)),
    failures,
    latencies: Float64Array.from(seconds.flatMap(({ latencies }) => latencies)).sort(),
    heapBytes: Math.max(...samples.map(({ heapBytes }) => heapBytes)),
    delayMillis: Math.max(...samples.map(({ delayMillis }) => delayMillis))
  }
}

export const formatTable = (run: Run, phases: ReadonlyArray<string>, phaseSeconds: number): string => {
  const lines = phases.map((phase, index) => {
    const { latencies, ...summary } = summarize(run, index * phaseSeconds, (index + 1) * phaseSeconds)
    return [
      phase,
      formatNumber(summary.answered / phaseSeconds / run.capacity, 2),
      ...[0.5, 0.99].map((share) => formatNumber(latencies[Math.floor(share * latencies.length)] ?? NaN)),
      formatNumber(summary.delayMillis),
      formatNumber(summary.heapBytes / 1e6),
      Object.entries(summary.failures).map(([name, count]) => `${formatNumber(count)} ${name}`).join(", ")
    ]
  })
  const header = ["Offered", "Answered", "p50, ms", "p99, ms", "Delay, ms", "Heap, MB", "Failures"]
  return `${titleOf(run)}\n\n${table(header, 1, lines)}`
}

export const formatPlot = (run: Run, phases: number): string => {
  const seconds = run.samples[0]!.map((_, second) => summarize(run, second, second + 1))
  const calls = [
    { name: "answered", values: seconds.map(({ answered }) => answered) },
    { name: "offered", values: seconds.map(({ offered }) => offered) },
    { name: "Overloaded", values: seconds.map(({ failures }) => failures["Overloaded"] ?? 0) }
  ]
  return drawPlot({
    title: titleOf(run),
    times: seconds.map((_, second) => second + 1),
    unit: "s",
    parts: phases,
    panels: [
      { heading: "Calls per second", lines: calls },
      { heading: "effect_dgen_delay_millis", lines: [{ values: seconds.map(({ delayMillis }) => delayMillis) }] }
    ]
  })
}
