// The overview's charts, which show the activity that the application's processes have stored.
import { useState } from "preact/hooks"
import type { ActivityField, ActivityPage } from "../../queries/activity.ts"
import { queryPath, usePolled } from "../api.ts"
import { Chart } from "../chart.tsx"
import { ReadAt } from "../components.tsx"
import { age, number, shortAge } from "../format.ts"

/** Processes store their activity at this interval. */
const POLL_MILLIS = 15_000

const RANGES = [["day", "Last 24 hours"], ["hour", "Last hour"]] as const

/** Round numbers of seconds, minutes, hours and days. */
const WAIT_STEPS = [
  ...[1_000, 60_000].flatMap((unit) => [1, 2, 5, 10, 20, 30].map((count) => count * unit)),
  ...[1, 2, 6, 12, 24, 48, 120, 240, 720, 2_400, 24_000, 240_000].map((hours) => hours * 3_600_000)
]

/** Whole numbers, because the label of a grid line has no fraction. */
const COUNT_STEPS = Array.from({ length: 13 }, (_, power) => [1, 2, 5].map((digit) => digit * 10 ** power)).flat()

interface ChartSpec {
  readonly title: string
  /** A count is summed over the range. A length and a wait are maxima. */
  readonly kind: "count" | "length" | "wait"
  readonly series: ReadonlyArray<readonly [field: ActivityField, label: string, color: string]>
}

const CHARTS: ReadonlyArray<ChartSpec> = [
  { title: "Messages", kind: "count", series: [["messages", "handled", "--chart-1"]] },
  {
    title: "Failed messages",
    kind: "count",
    series: [
      ["crashes", "crashes", "--chart-5"],
      ["deadLetters", "dead letters", "--chart-2"],
      ["expired", "expired", "--chart-3"]
    ]
  },
  {
    title: "Longest backlog",
    kind: "length",
    series: [["maxQueueLength", "queued messages", "--chart-1"], ["maxPendingJobs", "pending jobs", "--chart-4"]]
  },
  {
    title: "Longest wait",
    kind: "wait",
    series: [["maxQueueWaitMillis", "messages", "--chart-1"], ["maxJobWaitMillis", "jobs", "--chart-4"]]
  },
  {
    title: "Jobs",
    kind: "count",
    series: [
      ["jobsFinished", "finished", "--chart-4"],
      ["jobsFailed", "failed attempts", "--chart-5"],
      ["jobsDead", "dead", "--chart-2"]
    ]
  },
  {
    title: "Workflows",
    kind: "count",
    series: [["workflowsSucceeded", "succeeded", "--chart-4"], ["workflowsFailed", "failed", "--chart-5"]]
  }
]

const ActivityChart = ({ page, spec }: { readonly page: ActivityPage; readonly spec: ChartSpec }) => {
  const { buckets, intervalMillis } = page
  const series = spec.series.map(([field, label, color]) => {
    const values = buckets.map((bucket) => bucket[field] ?? 0)
    const summary = spec.kind === "count" ? values.reduce((sum, value) => sum + value, 0) : Math.max(...values)
    return { label, color, values, summary }
  })
  const interval = intervalMillis === 60_000 ? "minute" : `${intervalMillis / 60_000} minutes`
  return (
    <Chart
      title={spec.kind === "count" ? `${spec.title} per ${interval}` : spec.title}
      at={buckets.map(({ at }) => at)}
      series={series}
      summaryLabel={spec.kind === "count" ? "Total" : "Peak"}
      format={spec.kind === "wait" ? age : number}
      formatAxis={spec.kind === "wait" ? shortAge : number}
      steps={spec.kind === "wait" ? WAIT_STEPS : COUNT_STEPS}
      minRange={spec.kind === "wait" ? 2_000 : 4}
    />
  )
}

export const Charts = () => {
  const [range, setRange] = useState<string>("day")
  const { data, failed } = usePolled<ActivityPage>(queryPath("activity", { range }), POLL_MILLIS)
  // A chart without values would only push the tables below it out of view.
  const shown = CHARTS.filter(({ series }) => series.some(([field]) => data?.buckets.some((bucket) => bucket[field])))
  const isEmpty = data !== undefined && shown.length === 0
  return (
    <section aria-label="Activity">
      <div class="chart-ranges" role="group" aria-label="Time range">
        {RANGES.map(([name, label]) => (
          <button
            key={name}
            type="button"
            aria-pressed={name === range}
            onClick={() => setRange(name)}
          >
            {label}
          </button>
        ))}
        <span class="muted">
          {failed?.message ?? (isEmpty ? "No activity in this time." : "The latest interval is incomplete.")}{" "}
          {data && (
            <>
              Charts <ReadAt at={data.now} now={data.now} />.
            </>
          )}
        </span>
      </div>
      {isEmpty ?
        null :
        (
          <div class="charts">
            {data && shown.map((spec) => <ActivityChart key={spec.title} page={data} spec={spec} />)}
          </div>
        )}
    </section>
  )
}
