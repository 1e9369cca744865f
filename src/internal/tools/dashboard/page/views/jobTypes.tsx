// The table of job types, with the number of jobs in each state. The dashboard's overview and its jobs view both show
// it, and each count links to its jobs.
import type { JobState } from "../../../../../Jobs.ts"
import { formatJobState } from "../../../admin/display/jobState.ts"
import { formatTypeStatus } from "../../../admin/display/status.ts"
import type { Row } from "../api.ts"
import { Badge, Count, Table, type Tone } from "../components.tsx"
import { exact } from "../format.ts"
import { jobTypeName } from "../links.tsx"
import { UnlessTenantPaused } from "../pauseBanner.tsx"
import { routeUrl } from "../route.ts"

export type JobTypeRow = Omit<Row<"jobs.types">, "oldestDueAt">

export const STATES: ReadonlyArray<JobState> = ["pending", "running", "finished", "dead"]

/** The counts of the table, each with the state whose list has its jobs. */
const COLUMNS = [
  ["due", "pending"],
  ["delayed", "pending"],
  ["running", "running"],
  ["finished", "finished"],
  ["dead", "dead"]
] as const

export const TONES: Readonly<Record<JobState, Tone>> = {
  pending: "plain",
  running: "busy",
  finished: "good",
  dead: "bad"
}

export const StateBadge = (
  { isCancelled, state }: { readonly state: JobState; readonly isCancelled: boolean | undefined }
) => <Badge tone={isCancelled ? "plain" : TONES[state]}>{formatJobState(state, isCancelled)}</Badge>

const STATUS_TONES = { "active": "good", "paused": "warn", "tenant paused": "warn", "no worker": "bad" } as const

/** Whether a job type or a workflow can start work, and its stored limits. */
export const TypeStatus = (
  { limits, ...row }: Pick<JobTypeRow, "isPaused" | "isTenantPaused" | "hasNoWorker" | "limits">
) => {
  const status = formatTypeStatus(row)
  const badge = <Badge tone={STATUS_TONES[status]}>{status}</Badge>
  return (
    <span class="badges">
      {/* The row can be older than the banner of a paused tenant. */}
      {status === "active" ? <UnlessTenantPaused>{badge}</UnlessTenantPaused> : badge}
      {limits && <Badge tone="plain">{limits.text}</Badge>}
    </span>
  )
}

export const JobTypes = ({ types }: { readonly types: ReadonlyArray<JobTypeRow> }) => (
  <Table
    label="Job types"
    empty="No jobs."
    columns={[
      { title: "Type" },
      ...COLUMNS.map(([name]) => ({ title: name[0]!.toUpperCase() + name.slice(1), alignEnd: true })),
      { title: "Status" }
    ]}
    rows={types.map((type) => ({
      key: type.type.text,
      cells: [
        <span key="type">
          <a class="mono" href={routeUrl("jobs", { type: type.type.text })}>{jobTypeName(type.type.text)}</a>{" "}
          {type.action && (
            <Badge tone="plain">
              durable action{type.action.waiting > 0 ? `, ${exact(type.action.waiting)} waiting` : ""}
            </Badge>
          )}
          {type.cancelled !== undefined && (
            <a class="subtle" href={routeUrl("jobs", { type: type.type.text, state: "cancelled" })}>
              <Badge tone="plain">{exact(type.cancelled)} cancelled</Badge>
            </a>
          )}
        </span>,
        ...COLUMNS.map(([name, state]) => (
          <a
            key={name}
            class="subtle"
            href={routeUrl("jobs", { type: type.type.text, state })}
            aria-label={`${type.counts[name]} ${name}`}
          >
            <Count value={type.counts[name]} {...(state === "dead" ? { tone: "bad" as const } : {})} />
          </a>
        )),
        <TypeStatus key="status" {...type} />
      ]
    }))}
  />
)
