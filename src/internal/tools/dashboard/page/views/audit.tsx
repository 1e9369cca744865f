// The audit view: who has changed what through the CLI or the dashboard.
import { type Row, useOperation } from "../api.ts"
import { Badge, Card, Loaded, Page, Pager, Table, type Tone } from "../components.tsx"
import { absoluteTime, exact } from "../format.ts"
import { jobTypeName } from "../links.tsx"
import { routeUrl, type ViewProps } from "../route.ts"

type AuditRow = Row<"audit.list">

const COLUMNS = ["Operation", "Input", "Outcome", "User", "Time"].map((title) => ({ title }))

const TONES: Readonly<Record<AuditRow["outcome"], Tone>> = {
  started: "busy",
  succeeded: "good",
  failed: "bad",
  interrupted: "warn",
  denied: "bad"
}

export const Audit = ({ route: { params: { cursor } } }: ViewProps) => (
  <Page title="Audit trail" subtitle="Changes through the dashboard and the CLI">
    <Loaded polled={useOperation("audit.list", { cursor })}>
      {({ cursor: next, items }) => (
        <Card title="Records" note="Newest first">
          <Table
            label="Audit records"
            empty="No records."
            columns={COLUMNS}
            rows={items.map((row) => ({ key: String(row.number), cells: toCells(row) }))}
          />
          <Pager first={cursor && routeUrl("audit")} next={next && routeUrl("audit", { cursor: next })} />
        </Card>
      )}
    </Loaded>
  </Page>
)

const describeOutcome = ({ error, outcome, result }: AuditRow): string | undefined => {
  const note = outcome === "started" ? "running, or cut off" : error
  if (typeof result !== "number") return result === false ? "nothing changed" : note
  const changed = `${exact(result)} changed`
  if (outcome === "succeeded") return changed
  return note === undefined ? `at least ${changed}` : `${note}: at least ${changed}`
}

const toCells = (row: AuditRow) => [
  row.operation,
  <div key="input">
    {Object.entries(row.input).map(([name, text]) => (
      <div key={name}>
        <span class="muted">{name}</span> <span class="mono">{name === "type" ? jobTypeName(text) : text}</span>
      </div>
    ))}
    {row.isRedacted && <Badge tone="plain">redacted</Badge>}
  </div>,
  <div key="outcome">
    <Badge tone={TONES[row.outcome]}>{row.outcome}</Badge>
    <div class="muted">{describeOutcome(row)}</div>
  </div>,
  <div key="user">
    {row.user ?? "unknown"}
    <div class="muted">{row.tool === "cli" ? "CLI" : "dashboard"}{row.host && `, ${row.host}`}</div>
  </div>,
  <time key="time" dateTime={new Date(row.startedAt).toISOString()}>{absoluteTime(row.startedAt)}</time>
]
