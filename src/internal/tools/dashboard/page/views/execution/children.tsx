// The children of an execution: their totals by status, each of which filters the list.
import type { Responses } from "../../../api/types.ts"
import { type Row, useOperation } from "../../api.ts"
import { Card, Loaded, None, Pager, RelativeTime, Table } from "../../components.tsx"
import { duration, exact, preview } from "../../format.ts"
import { type Route, routeUrl } from "../../route.ts"
import { ExecutionLink, StatusBadges, STATUSES } from "../workflows.tsx"
import { exitText, isFinished } from "./shared.ts"

type Child = Row<"workflows.children">

const MAX_CHILDREN = 50

const COLUMNS = [
  { title: "Child" },
  { title: "Status" },
  { title: "Failure" },
  { title: "Duration", alignEnd: true },
  { title: "Updated", alignEnd: true }
]

const Failure = ({ child: { failure } }: { readonly child: Child }) => {
  // The stack is on the child's page.
  const text = exitText({ defect: failure?.defect, value: failure?.value })
  return text === "" ? <None /> : <span class="mono cause" title={text}>{preview(text)}</span>
}

const toCells = (child: Child, now: number) => [
  child.isRemoved
    ? (
      <span key="child" class="mono">
        {child.workflow} {child.id} <span class="muted">(removed)</span>
      </span>
    )
    : <ExecutionLink key="child" execution={child} />,
  <StatusBadges key="status" row={child} />,
  <Failure key="failure" child={child} />,
  child.startedAt === undefined
    ? <None key="duration" />
    : duration((isFinished(child) ? child.updatedAt : now) - child.startedAt),
  <RelativeTime key="updated" at={child.updatedAt} now={now} />
]

export const Children = ({ params, totals: { counts, isAtLeast, total } }: {
  readonly params: Route["params"]
  readonly totals: Responses["workflows.countChildren"]
}) => {
  const { children: cursor, childStatus: status, id, workflow } = params
  const polled = useOperation("workflows.children", { workflow, id, status, cursor, limit: MAX_CHILDREN })
  const url = (childStatus: string | undefined, children?: string) =>
    routeUrl("execution", { ...params, childStatus, children })
  // Beyond the count, there can be children of any status.
  const statuses = STATUSES.filter((each) => isAtLeast || counts[each] > 0 || each === status)
  return (
    <Card
      title="Children"
      pageKey={`${status} ${cursor}`}
      note={isAtLeast ? `Counting stops at ${exact(total)}, but the filters search all` : undefined}
    >
      <nav class="tabs" aria-label="Status of the children">
        {[undefined, ...statuses].map((each) => (
          <a key={each ?? "all"} href={url(each)} aria-current={each === status ? "page" : undefined}>
            {each ?? "all"} {exact(each === undefined ? total : counts[each])}
            {isAtLeast && "+"}
          </a>
        ))}
      </nav>
      <Loaded polled={polled}>
        {({ cursor: next, items, now }) => (
          <>
            <div class="children">
              <Table
                label="Children"
                empty="No children."
                columns={COLUMNS}
                rows={items.map((child) => ({ key: `${child.workflow} ${child.id}`, cells: toCells(child, now) }))}
              />
            </div>
            <Pager listName="children" first={cursor && url(status)} next={next && url(status, next)} />
          </>
        )}
      </Loaded>
    </Card>
  )
}
