// The jobs or executions that a tile of the overview counts. A list of jobs has one type and one state, so a tile that adds up
// several opens this view, which links to each of those lists.
import type { Overview } from "../../queries/overview.ts"
import { usePolled } from "../api.ts"
import { Card, Count, Loaded, Page, ReadAt, Table } from "../components.tsx"
import { jobTypeName } from "../links.tsx"
import { routeUrl, type ViewProps } from "../route.ts"

/** A list of jobs or executions, and its length. */
interface Part {
  readonly name: string
  readonly state: string
  readonly count: number
  readonly url: string
}

const jobsIn = (...states: ReadonlyArray<"pending" | "running" | "dead">) => ({
  view: "jobs",
  owner: "Job type",
  hasMore: (data: Overview) => data.hasMoreJobs,
  readAt: (data: Overview) => data.jobsAt,
  parts: (data: Overview): ReadonlyArray<Part> =>
    data.jobs.flatMap(({ counts, type: { text: type } }) =>
      states.map((state) => ({
        name: jobTypeName(type),
        state,
        count: counts[state],
        url: routeUrl("jobs", { type, state })
      }))
    )
})

const executionsIn = (...statuses: ReadonlyArray<"running" | "suspended" | "stopped">) => ({
  view: "workflows",
  owner: "Workflow",
  hasMore: (data: Overview) => data.hasMoreWorkflows,
  readAt: (data: Overview) => data.workflowsAt,
  parts: (data: Overview): ReadonlyArray<Part> =>
    data.workflows.flatMap(({ counts, name }) =>
      statuses.map((status) => ({
        name,
        state: status,
        count: counts[status],
        url: routeUrl("workflows", { workflow: name, status })
      }))
    )
})

const WORK = {
  openJobs: { title: "Pending and running jobs", ...jobsIn("pending", "running") },
  deadJobs: { title: "Dead jobs", ...jobsIn("dead") },
  openExecutions: { title: "Running and suspended executions", ...executionsIn("running", "suspended") },
  stoppedExecutions: { title: "Stopped executions", ...executionsIn("stopped") }
}

export type Work = keyof typeof WORK

const partsOf = (data: Overview, work: Work): ReadonlyArray<Part> =>
  WORK[work].parts(data).filter(({ count }) => count > 0)

export const countWork = (data: Overview, work: Work): number =>
  partsOf(data, work).reduce((sum, { count }) => sum + count, 0)

/** Returns the URL of the one list that has all the work, if there is one, and otherwise that of this view. */
export const workUrl = (data: Overview, work: Work): string => {
  if (work === "stoppedExecutions") return routeUrl("workflows", { status: "stopped" })
  const [first, second] = partsOf(data, work)
  if (first === undefined) return routeUrl(WORK[work].view)
  return second === undefined ? first.url : routeUrl("work", { of: work })
}

export const CountedWork = ({ route: { params } }: ViewProps) => {
  const work = (Object.keys(WORK) as ReadonlyArray<Work>).find((name) => name === params["of"]) ?? "openJobs"
  const { hasMore, owner, readAt, title, view } = WORK[work]
  return (
    <Page title={title}>
      <Loaded polled={usePolled<Overview>("overview")}>
        {(data) => (
          <Card
            title="Lists"
            note={<ReadAt at={readAt(data)} now={data.now} />}
            actions={hasMore(data) && <a class="button plain small" href={routeUrl(view)}>There may be more</a>}
          >
            <Table
              label={title}
              empty="None."
              columns={[{ title: owner }, { title: "State" }, { title: "Count", alignEnd: true }]}
              rows={partsOf(data, work).map(({ count, name, state, url }) => ({
                key: url,
                cells: [<a key="name" class="mono" href={url}>{name}</a>, state, <Count key="count" value={count} />]
              }))}
            />
          </Card>
        )}
      </Loaded>
    </Page>
  )
}
