// The workflows view: the numbers of executions by workflow and status, and a list of executions.
import { useEffect, useState } from "preact/hooks"
import { type Row, useOperation } from "../api.ts"
import { Age, Badge, Card, Loaded, None, Page, Pager, RelativeTime, Table, type Tone } from "../components.tsx"
import { type Named, titleOf } from "../executionName.ts"
import { number, TIME_ZONE } from "../format.ts"
import { WORKFLOW_FAMILY } from "../links.tsx"
import { parseFieldText, toFieldText } from "../localTime.ts"
import { MutationButton } from "../mutationButton.tsx"
import { navigate, type Route, routeUrl, type ViewProps } from "../route.ts"
import { RetryAllButton } from "./execution/retry.tsx"
import { UnsettledExecutions } from "./execution/unsettled.tsx"
import { TypeStatus } from "./jobTypes.tsx"

type ExecutionRow = Row<"workflows.list">
type WorkflowRow = Row<"workflows.types">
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

export const STATUSES = Object.keys(TONES) as ReadonlyArray<Status>

export const StatusBadges = ({ row }: { readonly row: Pick<ExecutionRow, "status" | "isInterrupting"> }) => (
  <span class="badges">
    <Badge tone={TONES[row.status]}>{row.status}</Badge>
    {row.isInterrupting ? <Badge tone="warn">interrupt requested</Badge> : null}
  </span>
)

/** Names an execution by its workflow and its key. */
export const ExecutionLink = ({ execution }: { readonly execution: Named }) => (
  <a class="mono" href={routeUrl("execution", { workflow: execution.workflow, id: execution.id })}>
    {titleOf(execution)}
  </a>
)

const IdempotencyKey = ({ row: { id, idempotencyKey: key, workflow } }: { readonly row: ExecutionRow }) =>
  key ? <a class="mono idempotency-key" title={key} href={routeUrl("execution", { workflow, id })}>{key}</a> : <None />

export const ExecutionTable = ({ label, now, rows }: {
  readonly label: string
  readonly rows: ReadonlyArray<ExecutionRow>
  readonly now: number
}) => (
  <Table
    label={label}
    empty="No executions."
    columns={[
      { title: "Idempotency key" },
      { title: "Execution" },
      { title: "Workflow" },
      { title: "Status" },
      { title: "Started", alignEnd: true },
      { title: "Updated", alignEnd: true }
    ]}
    rows={rows.map((row) => ({
      key: `${row.id} ${row.workflow}`,
      cells: [
        <IdempotencyKey key="key" row={row} />,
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
  const { cursor, startedAfter, startedBefore, status, workflow } = params
  const filter = { workflow, status, startedAfter, startedBefore }
  const polled = useOperation("workflows.list", { ...filter, cursor, limit: MAX_EXECUTIONS })
  // A time that is typed but not applied would make "Retry all" seem to spare the other executions.
  const [isEdited, setEdited] = useState(false)
  const times = `${startedAfter} ${startedBefore}`
  useEffect(() => setEdited(false), [times])
  const retryAll = isEdited
    ? <span class="muted">To retry all, first press "Filter".</span>
    : workflow && (
      <RetryAllButton selection={{ workflow, startedAfter, startedBefore }} listed={polled.data?.items ?? []} />
    )
  return (
    <Page
      title="Workflows"
      subtitle="Executions by workflow and status, newest first"
      actions={workflow !== undefined && status === "failed" && retryAll}
    >
      <Counts cursor={params["workflowsCursor"]} workflow={workflow} />
      <UnsettledExecutions params={params} />
      <TimeFilter key={times} filter={filter} setEdited={setEdited} />
      <Loaded polled={polled}>
        {(data) => (
          <Card
            title={workflow === undefined ? "Executions" : `Executions of ${workflow}`}
            actions={workflow && (
              <a class="button plain small" href={routeUrl("keys", { workflow })}>
                Keys and limits
              </a>
            )}
          >
            <nav class="tabs" aria-label="Status">
              {[undefined, ...STATUSES].map((each) => (
                <a
                  key={each ?? "all"}
                  href={routeUrl("workflows", { ...filter, status: each })}
                  aria-current={each === status ? "page" : undefined}
                >
                  {each ?? "all"}
                </a>
              ))}
            </nav>
            <ExecutionTable label="Executions" rows={data.items} now={data.now} />
            <Pager
              listName="executions"
              first={cursor && routeUrl("workflows", filter)}
              next={data.cursor && routeUrl("workflows", { ...filter, cursor: data.cursor })}
            />
          </Card>
        )}
      </Loaded>
    </Page>
  )
}

/** Returns a time as the value of a `datetime-local` input, which is in the browser's time zone. */
const toLocalInput = (time = ""): string =>
  Number.isNaN(Date.parse(time)) ? "" : toFieldText(Date.parse(time)).replace(" ", "T")

/** Keeps the form from being submitted with a time that the clocks skip, which `Date` would move by an hour. */
const validateTime = ({ currentTarget: input }: { readonly currentTarget: HTMLInputElement }): void => {
  const parsed = input.value === "" ? undefined : parseFieldText(input.value)
  input.setCustomValidity(parsed && "problem" in parsed ? parsed.problem : "")
}

const TIME_FIELDS = [
  ["startedAfter", `Started after (${TIME_ZONE})`],
  ["startedBefore", `Started before (${TIME_ZONE})`]
] as const

const TimeFilter = ({ filter, setEdited }: {
  readonly filter: Readonly<Record<string, string | undefined>>
  readonly setEdited: (isEdited: boolean) => void
}) => (
  <form
    class="search"
    role="search"
    aria-label="Executions"
    onInput={({ currentTarget }) =>
      setEdited([...new FormData(currentTarget)].some(([name, text]) => text !== toLocalInput(filter[name])))}
    onSubmit={(event) => {
      event.preventDefault()
      setEdited(false)
      const fields = [...new FormData(event.currentTarget)]
      const times = fields.map(([name, text]) => [name, new Date(String(text)).toJSON() ?? undefined])
      navigate("workflows", { ...filter, ...Object.fromEntries(times) })
    }}
  >
    {TIME_FIELDS.map(([name, title]) => (
      <label key={name}>
        <span>{title}</span>
        <input type="datetime-local" name={name} defaultValue={toLocalInput(filter[name])} onInput={validateTime} />
      </label>
    ))}
    <button type="submit" class="button primary">Filter</button>
  </form>
)

/** The executions that a server has started. */
export const StartedExecutions = ({ params }: { readonly params: Route["params"] }) => {
  const { definition, executions: cursor, tuid } = params
  const { data } = useOperation("workflows.startedBy", { definition, tuid, cursor, limit: 10 })
  const url = (executions: string | undefined) => routeUrl("server", { ...params, executions })
  if (data === undefined) return null
  const isOnlyPage = cursor === undefined && data.cursor === undefined
  if (isOnlyPage && data.items.length === 0) return null
  return (
    <Card title="Started executions" pageKey={cursor ?? ""}>
      <ExecutionTable label="Started executions" rows={data.items} now={data.now} />
      <Pager listName="executions" first={cursor && url(undefined)} next={data.cursor && url(data.cursor)} />
    </Card>
  )
}

export const WorkflowTable = ({ now, rows }: { readonly rows: ReadonlyArray<WorkflowRow>; readonly now: number }) => (
  <Table
    label="Workflows"
    empty="No process has registered or started a workflow."
    columns={[
      { title: "Workflow" },
      ...STATUSES.map((status) => ({ title: status[0]!.toUpperCase() + status.slice(1), alignEnd: true })),
      { title: "Overdue", alignEnd: true },
      { title: "Status" }
    ]}
    rows={rows.map(({ counts, name, oldestDueAt = Infinity, ...row }) => ({
      key: name,
      cells: [
        <a key="name" class="mono" href={routeUrl("workflows", { workflow: name })}>{name}</a>,
        ...STATUSES.map((status) =>
          counts[status] === 0
            ? <span key={status} class="zero">0</span>
            : (
              <a key={status} href={routeUrl("workflows", { workflow: name, status })}>
                <Badge tone={TONES[status]}>{number(counts[status])}</Badge>
              </a>
            )
        ),
        <Age key="overdue" at={oldestDueAt < now ? oldestDueAt : undefined} now={now} />,
        <TypeStatus key="status" {...row} />
      ]
    }))}
  />
)

export const PauseButton = ({ row: { isPaused, name }, verb }: {
  readonly row: Pick<WorkflowRow, "isPaused" | "name">
  readonly verb?: string
}) => (
  <MutationButton
    verb={verb ?? `${isPaused ? "Resume" : "Pause"} ${name}`}
    question={`${isPaused ? "Resume" : "Pause"} the workflow ${name}?`}
    body={{ operation: isPaused ? "jobs.resume" : "jobs.pause", type: JSON.stringify([WORKFLOW_FAMILY, name]) }}
    successText={`${isPaused ? "Resumed" : "Paused"} the workflow ${name}.`}
  >
    Executions of <code>{name}</code>{" "}
    {isPaused ? "will start and wake again." : "will not start or wake. Runs in progress continue."}
  </MutationButton>
)

/** Lists the workflows with their numbers of executions. A selected one is listed alone, so that its executions are in view. */
const Counts = ({ cursor, workflow }: Readonly<Record<"cursor" | "workflow", string | undefined>>) => {
  const { data } = useOperation("workflows.types", { cursor, workflow })
  if (data === undefined) return null
  const actions = workflow !== undefined && (
    <>
      <a class="button plain small" href={routeUrl("workflows")}>All workflows</a>
      {data.items[0] && <PauseButton row={data.items[0]} />}
    </>
  )
  return (
    <Card title="Workflows" actions={actions}>
      {(workflow === undefined || data.items.length > 0) && <WorkflowTable rows={data.items} now={data.now} />}
      <Pager
        listName="workflows"
        first={cursor && routeUrl("workflows")}
        next={data.cursor && routeUrl("workflows", { workflowsCursor: data.cursor })}
      />
    </Card>
  )
}
