// The audit view: who has changed what through the CLI or the dashboard.
import { type Row, useOperation } from "../api.ts"
import { Badge, Card, Loaded, Page, Pager, Table, type Tone } from "../components.tsx"
import { FilterField, useTyped } from "../filterField.tsx"
import { absoluteTime, exact } from "../format.ts"
import { jobTypeName, jobUrl } from "../links.tsx"
import { navigate, routeUrl, type ViewProps } from "../route.ts"

type AuditRow = Row<"audit.list">

const COLUMNS = ["Operation", "Input", "Outcome", "User", "Time"].map((title) => ({ title }))

const TONES: Readonly<Record<AuditRow["outcome"], Tone>> = {
  started: "busy",
  succeeded: "good",
  failed: "bad",
  interrupted: "warn",
  denied: "bad"
}

type Filter = Readonly<Record<"operation" | "contains" | "user" | "outcome", string | undefined>>

export const Audit = ({ route: { params: { contains, cursor, operation, outcome, user } } }: ViewProps) => {
  const filter: Filter = { operation, contains, user, outcome }
  const polled = useOperation("audit.list", { ...filter, cursor })
  return (
    <Page title="Audit trail" subtitle="Changes through the dashboard and the CLI">
      <FilterForm filter={filter} />
      <Loaded polled={polled}>
        {({ cursor: next, items }) => (
          <Card title="Records" note="Newest first">
            <Table
              label="Audit records"
              empty={Object.values(filter).some(Boolean) ? "No record matches the filter." : "No records."}
              columns={COLUMNS}
              rows={items.map((row) => ({ key: String(row.number), cells: toCells(row) }))}
            />
            <Pager
              first={cursor && routeUrl("audit", filter)}
              next={next && routeUrl("audit", { ...filter, cursor: next })}
            />
          </Card>
        )}
      </Loaded>
    </Page>
  )
}

const FilterForm = ({ filter }: { readonly filter: Filter }) => {
  const [operation, setOperation] = useTyped(filter.operation)
  const [contains, setContains] = useTyped(filter.contains)
  const [user, setUser] = useTyped(filter.user)
  const apply = (outcome: string | undefined) =>
    navigate("audit", { operation: operation.trim(), contains: contains.trim(), user: user.trim(), outcome })
  return (
    <form
      class="search"
      role="search"
      aria-label="Audit records"
      onSubmit={(event) => {
        event.preventDefault()
        apply(filter.outcome)
      }}
    >
      <FilterField title="Operation" example="jobs.remove" value={operation} onInput={setOperation} />
      <FilterField title="Input contains" example="an id or a name" value={contains} onInput={setContains} />
      <FilterField title="User" example="ada" value={user} onInput={setUser} />
      <label>
        <span>Outcome</span>
        <select value={filter.outcome ?? ""} onChange={(event) => apply(event.currentTarget.value)}>
          <option value="">Any</option>
          {Object.keys(TONES).map((outcome) => <option key={outcome} value={outcome}>{outcome}</option>)}
        </select>
      </label>
      <button type="submit" class="button primary">Filter</button>
    </form>
  )
}

/** The views that list the objects which an operation with this noun calls `name`. */
const VIEWS_OF_NAMES = new Set(["schedules", "projections", "indexes"])

/** Returns the URL of the page of what a field of a record's input names, if it has a page. */
const urlOfField = ({ input, operation }: AuditRow, field: string): string | undefined => {
  const { concurrencyKey, definition, id, tuid, type, workflow } = input
  const [noun = ""] = operation.split(".")
  switch (field) {
    case "definition":
      return routeUrl("servers", { definition })
    case "tuid":
      return definition && routeUrl("server", { definition, tuid })
    case "type":
      return routeUrl("jobs", { type })
    case "workflow":
      return routeUrl("workflows", { workflow })
    case "id":
      if (type !== undefined) return jobUrl({ type, id: id! })
      // A message, a dead letter, a timer and a durable action are on the page of their server.
      return workflow === undefined
        ? definition && tuid && routeUrl("server", { definition, tuid })
        : routeUrl("execution", { workflow, id })
    case "concurrencyKey":
      return (type ?? workflow) && routeUrl("keys", { type, workflow, concurrencyKey })
    case "name":
      return VIEWS_OF_NAMES.has(noun) ? routeUrl(noun) : undefined
    default:
      return undefined
  }
}

const Field = ({ name, row }: { readonly row: AuditRow; readonly name: string }) => {
  const text = name === "type" ? jobTypeName(row.input[name]!) : row.input[name]
  const url = urlOfField(row, name)
  return (
    <div>
      <span class="muted">{name}</span> {url ? <a class="mono" href={url}>{text}</a> : <span class="mono">{text}</span>}
    </div>
  )
}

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
    {Object.keys(row.input).map((name) => <Field key={name} row={row} name={name} />)}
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
