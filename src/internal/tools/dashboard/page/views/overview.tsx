// The overview: the tenant's problems, then its totals, charts, definitions, job types and workflows.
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
  const { definitions, jobs, now } = data
  const oldest = Math.min(...definitions.map(({ oldestAt }) => oldestAt ?? Infinity))
  const oldestMillis = oldest === Infinity ? undefined : Math.max(0, data.definitionsAt - oldest)
  const dead = sum(definitions.map((row) => row.dead))
  const locked = sum(definitions.map((row) => row.locked))
  const deadJobs = sum(jobs.map((row) => row.counts.dead))
  const isComplete = !data.hasMoreDefinitions && definitions.every((row) => row.isComplete)
  const total = (count: number) => boundedCount({ count, isAtLeast: !isComplete })
  const note = (text: string) => isComplete ? text : "in the servers that were read"
  const readAt = <ReadAt at={data.definitionsAt} now={now} />
  return (
    <ul class="tiles" aria-label="Summary">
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
      <Tile
        label="Jobs"
        age={<ReadAt at={data.jobsAt} now={now} />}
        value={boundedCount({
          count: sum(jobs.map((row) => row.counts.pending + row.counts.running)),
          isAtLeast: data.hasMoreJobs
        })}
        tone={deadJobs > 0 ? "bad" : "plain"}
        note={deadJobs > 0 ? `pending or running, and ${number(deadJobs)} dead` : "pending or running"}
        href={routeUrl("jobs")}
      />
      {data.workflows.length === 0 ? null : <WorkflowTile data={data} />}
    </ul>
  )
}

const WorkflowTile = ({ data }: { readonly data: Data }) => {
  const total = (...statuses: ReadonlyArray<"running" | "suspended" | "stopped">) => {
    const counts = data.workflows.flatMap((row) => statuses.map((status) => row.counts[status]))
    return { count: sum(counts), isAtLeast: data.hasMoreWorkflows }
  }
  const stopped = total("stopped")
  return (
    <Tile
      label="Executions"
      age={<ReadAt at={data.workflowsAt} now={data.now} />}
      value={boundedCount(total("running", "suspended"))}
      tone={stopped.count > 0 ? "bad" : "plain"}
      note={stopped.count > 0 ? `running or suspended, and ${boundedCount(stopped)} stopped` : "running or suspended"}
      href={routeUrl("workflows")}
    />
  )
}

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
