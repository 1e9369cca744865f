// The overview: the tenant's problems, then its totals, charts, definitions, job types and workflows.
import type { ComponentChildren } from "preact"
import type { Overview as Data } from "../../queries/overview.ts"
import { usePolled } from "../api.ts"
import { Age, Card, Count, Loaded, None, Page, ReadAt, Table, Tile } from "../components.tsx"
import { age, boundedCount, number, plural, rate } from "../format.ts"
import { routeUrl } from "../route.ts"
import { Charts } from "./charts.tsx"
import { JobTypes } from "./jobTypes.tsx"
import { TenantProblems } from "./tenantProblems.tsx"
import { WorkflowTable } from "./workflows.tsx"

const sum = (values: ReadonlyArray<number>) => values.reduce((total, value) => total + value, 0)

/** Age in milliseconds above which the oldest message is highlighted. */
const OLD_MESSAGE_MILLIS = 60_000

export const Overview = () => {
  const polled = usePolled<Data>("overview")
  return (
    <Page title="Overview" subtitle="Activity and health of this tenant">
      <TenantProblems />
      <Loaded polled={polled}>
        {(data) => (
          <>
            <Tiles data={data} />
            <Charts />
            <Definitions data={data} />
            {data.jobs.length === 0 ? null : (
              <Card title="Jobs" note={<ReadAt at={data.jobsAt} now={data.now} />}>
                <JobTypes types={data.jobs} />
              </Card>
            )}
            {data.workflows.length === 0 ?
              null :
              (
                <Card title="Workflows" note={<ReadAt at={data.workflowsAt} now={data.now} />}>
                  <WorkflowTable rows={data.workflows} now={data.workflowsAt} />
                </Card>
              )}
          </>
        )}
      </Loaded>
    </Page>
  )
}

const Tiles = ({ data }: { readonly data: Data }) => {
  const hasOnlyOtherWork = data.definitions.length === 0 && data.jobs.length + data.workflows.length > 0
  return (
    <ul class="tiles" aria-label="Summary">
      {hasOnlyOtherWork ? null : <ServerTiles data={data} />}
      <JobTile data={data} />
      {data.workflows.length === 0 ? null : <WorkflowTile data={data} />}
    </ul>
  )
}

const ServerTiles = ({ data }: { readonly data: Data }) => {
  const { definitions, now } = data
  const oldest = Math.min(...definitions.map(({ oldestAt }) => oldestAt ?? Infinity))
  const oldestMillis = oldest === Infinity ? undefined : Math.max(0, data.definitionsAt - oldest)
  const dead = sum(definitions.map((row) => row.dead))
  const locked = sum(definitions.map((row) => row.locked))
  const isComplete = !data.hasMoreDefinitions && definitions.every((row) => row.isComplete)
  const total = (count: number) => boundedCount({ count, isAtLeast: !isComplete })
  const note = (text: string) => isComplete ? text : "in the servers that were read"
  const readAt = <ReadAt at={data.definitionsAt} now={now} />
  return (
    <>
      <Tile
        label="Servers"
        age={readAt}
        value={boundedCount({
          count: sum(definitions.map((row) => row.servers)),
          isAtLeast: data.hasMoreDefinitions
        })}
        note={`with a state, in ${plural(definitions.length, "definition")}`}
        href={routeUrl("servers")}
      />
      <Tile
        label="Queued messages"
        age={readAt}
        value={total(sum(definitions.map((row) => row.waiting)))}
        note={note("in all queues")}
      />
      <Tile
        label="Oldest message"
        age={readAt}
        value={oldestMillis === undefined ? "none" : age(oldestMillis)}
        tone={oldestMillis !== undefined && oldestMillis > OLD_MESSAGE_MILLIS ? "warn" : "plain"}
        note={note(oldestMillis === undefined ? "nothing is queued" : "since it was sent")}
      />
      <Tile
        label="Locked"
        age={readAt}
        value={total(locked)}
        tone={locked > 0 ? "busy" : "plain"}
        note={note("by locked handlers")}
      />
      <Tile
        label="Dead letters"
        age={readAt}
        value={total(dead)}
        tone={dead > 0 ? "bad" : "plain"}
        note={note(dead > 0 ? "need attention" : "none")}
        href={routeUrl("servers", { stuck: "1" })}
      />
    </>
  )
}

/** Counts the open work of one kind. If some has failed, that number takes its place, so that only a wrong number is red. */
const WorkTile = ({ failed, hasMore, open, ...tile }: {
  readonly open: { readonly label: string; readonly count: number; readonly states: string }
  readonly failed: { readonly label: string; readonly count: number }
  readonly hasMore: boolean
  readonly age: ComponentChildren
  readonly href: string
}) => {
  const format = (count: number) => boundedCount({ count, isAtLeast: hasMore })
  return failed.count === 0
    ? <Tile {...tile} label={open.label} value={format(open.count)} note={open.states} />
    : (
      <Tile
        {...tile}
        tone="bad"
        label={failed.label}
        value={format(failed.count)}
        note={`and ${format(open.count)} ${open.states}`}
      />
    )
}

const JobTile = ({ data: { hasMoreJobs, jobs, jobsAt, now } }: { readonly data: Data }) => (
  <WorkTile
    open={{
      label: "Jobs",
      count: sum(jobs.map(({ counts }) => counts.pending + counts.running)),
      states: "pending or running"
    }}
    failed={{ label: "Dead jobs", count: sum(jobs.map(({ counts }) => counts.dead)) }}
    hasMore={hasMoreJobs}
    age={<ReadAt at={jobsAt} now={now} />}
    href={routeUrl("jobs")}
  />
)

const WorkflowTile = ({ data: { hasMoreWorkflows, now, workflows, workflowsAt } }: { readonly data: Data }) => (
  <WorkTile
    open={{
      label: "Executions",
      count: sum(workflows.map(({ counts }) => counts.running + counts.suspended)),
      states: "running or suspended"
    }}
    failed={{ label: "Stopped executions", count: sum(workflows.map(({ counts }) => counts.stopped)) }}
    hasMore={hasMoreWorkflows}
    age={<ReadAt at={workflowsAt} now={now} />}
    href={routeUrl("workflows")}
  />
)

const Definitions = ({ data }: { readonly data: Data }) => (
  <Card title="Definitions" note={<ReadAt at={data.definitionsAt} now={data.now} />}>
    <Table
      label="Definitions"
      empty="No servers yet."
      columns={[
        { title: "Definition" },
        { title: "Servers", alignEnd: true },
        { title: "Ready", alignEnd: true },
        { title: "Notifications/s", alignEnd: true },
        { title: "Hosts", alignEnd: true },
        { title: "Queued", alignEnd: true },
        { title: "Oldest message", alignEnd: true },
        { title: "Locked", alignEnd: true },
        { title: "Dead letters", alignEnd: true }
      ]}
      rows={data.definitions.map((row) => ({
        key: row.name,
        cells: [
          <a key="name" href={routeUrl("servers", { definition: row.name })}>{row.name}</a>,
          number(row.servers),
          row.hosted === true ? boundedCount(row.ready) : <None key="ready" />,
          row.notificationsPerSecond === undefined ? <None key="notifications" /> : rate(row.notificationsPerSecond),
          row.hosted === true ? <Count key="hosts" value={row.hosts} /> : <None key="hosts" />,
          <Count key="waiting" value={row.waiting} isAtLeast={!row.isComplete} />,
          <Age key="oldest" at={row.oldestAt} now={data.definitionsAt} />,
          <Count key="locked" value={row.locked} isAtLeast={!row.isComplete} tone="busy" />,
          <Count key="dead" value={row.dead} isAtLeast={!row.isComplete} tone="bad" />
        ]
      }))}
    />
  </Card>
)
