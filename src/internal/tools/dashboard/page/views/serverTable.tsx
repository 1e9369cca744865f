// The dashboard's table of servers. Each row has the server's backlog and a badge for each problem, so that an operator
// can spot the stuck ones.
import type { Row } from "../api.ts"
import { Age, Badge, Count, Table } from "../components.tsx"
import { ProblemBadge } from "../problems.tsx"
import { routeUrl } from "../route.ts"

type ServerRow = Row<"servers.list">

export const Health = ({ row }: { readonly row: Pick<ServerRow, "stuck"> }) =>
  row.stuck.length === 0
    ? <Badge tone="good">healthy</Badge>
    : <span class="badges">{row.stuck.map((tag) => <ProblemBadge key={tag} tag={tag} />)}</span>

export const ServerTable = (props: {
  readonly label: string
  readonly empty: string
  readonly page: { readonly now: number }
  readonly rows: ReadonlyArray<ServerRow>
}) => (
  <Table
    label={props.label}
    empty={props.empty}
    columns={[
      { title: "Server" },
      { title: "Definition" },
      { title: "Queued", alignEnd: true },
      { title: "Oldest message", alignEnd: true },
      { title: "Locked for", alignEnd: true },
      { title: "Dead letters", alignEnd: true },
      { title: "Health" }
    ]}
    rows={props.rows.map((row) => ({
      key: JSON.stringify([row.definition, row.tuid.text]),
      cells: [
        <a key="server" class="mono" href={routeUrl("server", { definition: row.definition, tuid: row.tuid.text })}>
          {row.tuid.text}
        </a>,
        row.definition,
        <Count key="waiting" value={row.queueLength} />,
        <Age key="oldest" at={row.oldestAt} now={props.page.now} />,
        <Age key="locked" at={row.lock?.acquiredAt} now={props.page.now} />,
        <Count key="dead" value={row.deadLetters} tone="bad" />,
        <Health key="state" row={row} />
      ]
    }))}
  />
)
