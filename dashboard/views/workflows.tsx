// The workflows view: the numbers of executions by workflow and status, and a list of executions.
import { type Row, useOperation } from "../api.ts"
import { Badge, Card, Loaded, Page, Pager, RelativeTime, Table, type Tone } from "../components.tsx"
import { boundedCount } from "../format.ts"
import { routeUrl, type ViewProps } from "../route.ts"

type ExecutionRow = Row<"workflows.list">
type Status = ExecutionRow["status"]

const MAX_EXECUTIONS = 50

const TONES: Readonly<Record<Status, Tone>> = {
  running: "busy",
  suspended: "plain",
  stopped: "bad",
  succeeded: "good",
  failed: "bad",
  interrupted: "warn"
}

const STATUSES = Object.keys(TONES) as ReadonlyArray<Status>

export const StatusBadges = ({ row }: { readonly row: ExecutionRow }) => (
  <span class="badges">
    <Badge tone={TONES[row.status]}>{row.status}</Badge>
    {row.isInterrupting ? <Badge tone="warn">interrupt requested</Badge> : null}
  </span>
)

export const ExecutionTable = ({ label, now, rows }: {
  readonly label: string
  readonly rows: ReadonlyArray<ExecutionRow>
  readonly now: number
}) => (
  <Table
    label={label}
    empty="No executions."
    columns={[
      { title: "Execution" },
      { title: "Workflow" },
      { title: "Status" },
      { title: "Started", alignEnd: true },
      { title: "Updated", alignEnd: true }
    ]}
    rows={rows.map((row) => ({
      key: `${row.id} ${row.workflow}`,
      cells: [
        <a key="id" class="mono" href={routeUrl("execution", { workflow: row.workflow, id: row.id })}>{row.id}</a>,
        <span key="workflow" class="mono">{row.workflow}</span>,
        <StatusBadges key="status" row={row} />,
        <RelativeTime key="started" at={row.startedAt} now={now} />,
        <RelativeTime key="updated" at={row.updatedAt} now={now} />
      ]
    }))}
  />
)

export const Workflows = ({ route: { params } }: ViewProps) => {
  const { cursor, status, workflow } = params
  const polled = useOperation("workflows.list", { workflow, status, cursor, limit: MAX_EXECUTIONS })
  return (
    <Page title="Workflows" subtitle="Executions by workflow and status, newest first">
      <Counts cursor={params["workflowsCursor"]} />
      <Loaded polled={polled}>
        {(data) => (
          <Card title={workflow === undefined ? "Executions" : `Executions of ${workflow}`}>
            <nav class="tabs" aria-label="Status">
              {[undefined, ...STATUSES].map((each) => (
                <a
                  key={each ?? "all"}
                  href={routeUrl("workflows", { workflow, status: each })}
                  aria-current={each === status ? "page" : undefined}
                >
                  {each ?? "all"}
                </a>
              ))}
            </nav>
            <ExecutionTable label="Executions" rows={data.items} now={data.now} />
            <Pager
              listName="executions"
              first={cursor && routeUrl("workflows", { workflow, status })}
              next={data.cursor && routeUrl("workflows", { workflow, status, cursor: data.cursor })}
            />
          </Card>
        )}
      </Loaded>
    </Page>
  )
}

/** Lists the workflows with a separate request, which is denied to a user who is authorized for only one workflow. */
const Counts = ({ cursor }: { readonly cursor: string | undefined }) => {
  const { data } = useOperation("workflows.types", { cursor })
  return data === undefined ? null : (
    <Card title="Workflows">
      <Table
        label="Workflows"
        empty="No process has registered or started a workflow."
        columns={[
          { title: "Workflow" },
          ...STATUSES.map((status) => ({ title: status[0]!.toUpperCase() + status.slice(1), alignEnd: true }))
        ]}
        rows={data.items.map(({ counts, name }) => ({
          key: name,
          cells: [
            <a key="name" class="mono" href={routeUrl("workflows", { workflow: name })}>{name}</a>,
            ...STATUSES.map((status) =>
              counts[status].count === 0
                ? <span key={status} class="zero">0</span>
                : (
                  <a key={status} href={routeUrl("workflows", { workflow: name, status })}>
                    <Badge tone={TONES[status]}>{boundedCount(counts[status])}</Badge>
                  </a>
                )
            )
          ]
        }))}
      />
      <Pager
        listName="workflows"
        first={cursor && routeUrl("workflows")}
        next={data.cursor && routeUrl("workflows", { workflowsCursor: data.cursor })}
      />
    </Card>
  )
}
