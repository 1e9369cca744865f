// The dashboard's view of projections, with their lag and last error. A failing event blocks its projection, so an
// operator can retry or skip it, and also reset or remove the projection.
import { AdminText, wordsOf } from "../adminText.tsx"
import { type Row, useOperation } from "../api.ts"
import { Age, Badge, Card, Loaded, Page, Pager, RelativeTime, Table, type Tone } from "../components.tsx"
import { boundedCount, plural } from "../format.ts"
import { ProcessLink } from "../links.tsx"
import { ACTIONS_COLUMN, MutationButton, type SetFields } from "../mutationButton.tsx"
import { ErrorLine } from "../problems.tsx"
import { routeUrl, type ViewProps } from "../route.ts"
import { withWarning } from "../warning.tsx"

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

const Name = ({ now, row }: { readonly row: ProjectionRow; readonly now: number }) => {
  const { definition, explanation, lastError: error, name } = row
  return (
    <>
      {definition} <span class="mono">{name}</span>
      {error && (
        <>
          <ErrorLine label={`Last error of ${name}`} text={error.message} />
          <span class="muted note">
            {plural(error.attempts, "failed attempt")}, the last one <RelativeTime at={error.at} now={now} />
            {error.hasStopped ? ". Its retries have ended. " : ". "}
          </span>
          {error.event && (
            <span class="muted note">
              Fails at the {error.event.isDeletion ? "deletion" : "event"}{" "}
              <span class="mono">{error.event.cursor}</span> of <span class="mono">{error.event.tuid.text}</span>
            </span>
          )}
        </>
      )}
      {explanation && (
        <p class="muted remedy">
          <AdminText text={wordsOf(row, "explanation")} />
        </p>
      )}
    </>
  )
}

const Status = ({ row: { obstacle, process, status } }: { readonly row: ProjectionRow }) => (
  <>
    <span class="badges">
      <Badge tone={TONES[status]}>{status}</Badge>
      {status === "failing" && obstacle && <Badge tone={TONES[obstacle]}>{obstacle}</Badge>}
    </span>
    {process && (
      <div>
        <ProcessLink process={process} />
      </div>
    )}
  </>
)

const TONES: Readonly<Record<ProjectionRow["status"], Tone>> = {
  "failing": "bad",
  "tenant paused": "warn",
  "not running": "warn",
  "process late": "warn",
  "behind": "warn",
  "standby": "plain",
  "running": "good"
}

const NO_ATTEMPT: Readonly<Record<NonNullable<ProjectionRow["obstacle"]>, string>> = {
  "tenant paused": "No attempt is made until you resume the tenant.",
  "not running": "No attempt is made until you start a process that runs the projection.",
  "process late": "Its process may have crashed. If so, no attempt is made until you start another one."
}

/** The dialog cannot be confirmed until the box is checked. */
const acceptLoss = (set: SetFields<"projections.reset">) => (
  <label class="check">
    <input type="checkbox" onChange={({ currentTarget }) => set(currentTarget.checked ? { force: true } : undefined)} />
    <span>Rebuild it without the events that retention has deleted</span>
  </label>
)

const Buttons = (
  { row: { definition, hasExpiredEvents, lastError, name, obstacle, process } }: { readonly row: ProjectionRow }
) => (
  <span class="actions end">
    {lastError && (
      <MutationButton
        verb="Retry"
        object={name}
        question={`Retry the projection ${name} of ${definition} now?`}
        body={{ operation: "projections.retry", definition, name }}
      >
        The retry schedule of <code>{name}</code> will start again. {obstacle === undefined
          ? `If ${process?.name ?? "its process"} is still running, it will try again at once.`
          : <strong>{NO_ATTEMPT[obstacle]}</strong>}
      </MutationButton>
    )}
    {lastError?.event && (
      <MutationButton
        tone="danger"
        verb="Skip"
        object={`the failing event of ${name}`}
        question={`Skip the failing event of the projection ${name} of ${definition}?`}
        {...withWarning({ operation: "projections.skip", definition, name, cursor: lastError.event.cursor })}
      >
        <code>{name}</code> will continue without this {lastError.event.isDeletion ? "deletion" : "event"} of{" "}
        <code>{lastError.event.tuid.text}</code>.
      </MutationButton>
    )}
    <MutationButton
      verb="Reset"
      form={hasExpiredEvents ? acceptLoss : undefined}
      object={name}
      question={`Reset the projection ${name} of ${definition}?`}
      body={{ operation: "projections.reset", definition, name }}
    >
      <code>{name}</code> will receive all retained events of <code>{definition}</code>{" "}
      again. The data that it has derived so far is not deleted.
    </MutationButton>
    <MutationButton
      tone="danger"
      verb="Remove"
      object={name}
      question={`Remove the projection ${name} of ${definition}?`}
      body={{ operation: "projections.remove", definition, name }}
    >
      <code>{name}</code>{" "}
      will lose its cursor, and receive no more events or deletions of servers. Retention will no longer keep the events
      that the projection has not consumed. If a process starts the projection again, its option <code>from</code>{" "}
      decides where it begins.
    </MutationButton>
  </span>
)
