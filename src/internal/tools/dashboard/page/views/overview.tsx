// The overview: the tenant's problems, then its totals, charts, definitions, job types and workflows.
import type { Overview as Data } from "../../queries/overview.ts"
import { usePolled } from "../api.ts"
import { Age, Card, Count, Loaded, None, Page, ReadAt, Table, Tile, type Tone } from "../components.tsx"
import { age, boundedCount, number, plural, rate } from "../format.ts"
import { routeUrl } from "../route.ts"
import { Charts } from "./charts.tsx"
import { countWork, type Work, workUrl } from "./countedWork.tsx"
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
  const [oldest] = definitions
    .flatMap(({ name, oldestAt, oldestTuid }) =>
      oldestAt === undefined ? [] : [{ at: oldestAt, server: { definition: name, tuid: oldestTuid } }]
    )
    .sort((a, b) => a.at - b.at)
  const oldestMillis = oldest && Math.max(0, data.definitionsAt - oldest.at)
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
        href={routeUrl("servers", { queued: "1" })}
      />
      <Tile
        label="Oldest message"
        age={readAt}
        value={oldestMillis === undefined ? "none" : age(oldestMillis)}
        tone={oldestMillis !== undefined && oldestMillis > OLD_MESSAGE_MILLIS ? "warn" : "plain"}
        note={note(oldestMillis === undefined ? "nothing is queued" : "since it was sent")}
        href={oldest ? routeUrl("server", oldest.server) : routeUrl("servers", { queued: "1" })}
      />
      <Tile
        label="Locked"
        age={readAt}
        value={total(locked)}
        tone={locked > 0 ? "busy" : "plain"}
        note={note("by locked handlers")}
        href={routeUrl("servers", { locked: "1" })}
      />
      <Tile
        label="Dead letters"
        age={readAt}
        value={total(dead)}
        tone={dead > 0 ? "bad" : "plain"}
        note={note(dead > 0 ? "need attention" : "none")}
        href={routeUrl("servers", { problem: "deadLetters" })}
      />
    </>
  )
}

/** Counts the open work of one kind. If some has failed, that number takes its place, so that only a wrong number is red. */
const WorkTile = ({ at, data, failed, hasMore, open }: {
  readonly data: Data
  readonly open: { readonly label: string; readonly work: Work; readonly states: string }
  readonly failed: { readonly label: string; readonly work: Work }
  readonly hasMore: boolean
  readonly at: number
}) => {
  const format = (work: Work) => boundedCount({ count: countWork(data, work), isAtLeast: hasMore })
  const hasFailed = countWork(data, failed.work) > 0
  const { label, work } = hasFailed ? failed : open
  return (
    <Tile
      label={label}
      value={format(work)}
      tone={hasFailed ? "bad" : "plain"}
      note={hasFailed ? `and ${format(open.work)} ${open.states}` : open.states}
      age={<ReadAt at={at} now={data.now} />}
      href={workUrl(data, work)}
    />
  )
}

const JobTile = ({ data }: { readonly data: Data }) => (
  <WorkTile
    data={data}
    open={{ label: "Jobs", work: "openJobs", states: "pending or running" }}
    failed={{ label: "Dead jobs", work: "deadJobs" }}
    hasMore={data.hasMoreJobs}
    at={data.jobsAt}
  />
)

const WorkflowTile = ({ data }: { readonly data: Data }) => (
  <WorkTile
    data={data}
    open={{ label: "Executions", work: "openExecutions", states: "running or suspended" }}
    failed={{ label: "Stopped executions", work: "stoppedExecutions" }}
    hasMore={data.hasMoreWorkflows}
    at={data.workflowsAt}
  />
)

/** A total of a definition, which opens the servers that it counts. */
const ServersLink = ({ filter, row, ...count }: {
  readonly row: Data["definitions"][number]
  readonly filter: Readonly<Record<string, string>>
  readonly value: number
  readonly tone?: Tone
}) => (
  <a class="subtle" href={routeUrl("servers", { definition: row.name, ...filter })}>
    <Count {...count} isAtLeast={!row.isComplete} />
  </a>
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
          <ServersLink key="waiting" row={row} filter={{ queued: "1" }} value={row.waiting} />,
          <Age key="oldest" at={row.oldestAt} now={data.definitionsAt} />,
          <ServersLink key="locked" row={row} filter={{ locked: "1" }} value={row.locked} tone="busy" />,
          <ServersLink key="dead" row={row} filter={{ problem: "deadLetters" }} value={row.dead} tone="bad" />
        ]
      }))}
    />
  </Card>
)
