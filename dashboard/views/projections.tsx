// The projections, with their lag and last error.
import { type Row, useOperation } from "../api.ts"
import { Age, Badge, Card, Loaded, Page, Pager, RelativeTime, Table } from "../components.tsx"
import { boundedCount, plural } from "../format.ts"
import { ACTIONS_COLUMN, MutationButton } from "../mutationButton.tsx"
import { ErrorLine } from "../problems.tsx"
import { routeUrl, type ViewProps } from "../route.ts"

type ProjectionRow = Row<"projections.list">

export const Projections = ({ route: { params } }: ViewProps) => (
  <Page title="Projections" subtitle="Consumers of the events of a definition">
    <Loaded
      polled={useOperation("projections.list", {
        definition: params["definition"],
        cursor: params["cursor"],
        limit: 50
      })}
    >
      {({ cursor, items, now }) => (
        <Card title="Projections">
          <Table
            label="Projections"
            empty="No projections."
            columns={[
              { title: "Projection", grows: true },
              { title: "Status" },
              { title: "Pending events", alignEnd: true },
              { title: "Lag", alignEnd: true },
              ACTIONS_COLUMN
            ]}
            rows={items.map((row) => ({
              key: JSON.stringify([row.definition, row.name]),
              cells: [
                <Name key="name" row={row} now={now} />,
                <Status key="status" row={row} />,
                boundedCount(row.pending),
                <Age key="lag" at={row.oldestPendingAt} now={now} />,
                <Buttons key="actions" row={row} />
              ]
            }))}
          />
          <Pager
            first={params["cursor"] && routeUrl("projections", { ...params, cursor: undefined })}
            next={cursor && routeUrl("projections", { ...params, cursor })}
          />
        </Card>
      )}
    </Loaded>
  </Page>
)

const Name = (
  { now, row: { definition, lastError: error, name } }: { readonly row: ProjectionRow; readonly now: number }
) => (
  <>
    {definition} <span class="mono">{name}</span>
    {error && (
      <>
        <ErrorLine label={`Last error of ${name}`} text={error.message} />
        <span class="muted note">
          {plural(error.attempts, "failed attempt")}, the last one <RelativeTime at={error.at} now={now} />
        </span>
      </>
    )}
  </>
)

const Status = ({ row }: { readonly row: ProjectionRow }) =>
  row.lastError !== undefined
    ? <Badge tone="bad">failing</Badge>
    : row.isActive
    ? <Badge tone="good">running</Badge>
    : <Badge tone="warn">not running</Badge>

const Buttons = ({ row: { definition, name } }: { readonly row: ProjectionRow }) => (
  <span class="actions end">
    <MutationButton
      verb="Reset"
      object={name}
      question="Reset this projection?"
      body={{ operation: "projections.reset", definition, name }}
    >
      <code>{name}</code> will receive all retained events of <code>{definition}</code>{" "}
      again. The data that it has derived so far is not deleted.
    </MutationButton>
    <MutationButton
      tone="danger"
      verb="Remove"
      object={name}
      question="Remove this projection?"
      body={{ operation: "projections.remove", definition, name }}
    >
      <code>{name}</code>{" "}
      will lose its cursor and receive no more events, and retention will no longer wait for it. A process that starts
      it again begins at the oldest retained event.
    </MutationButton>
  </span>
)
