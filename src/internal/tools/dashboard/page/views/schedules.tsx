// The dashboard's view of cron schedules. An operator sees from the last and next occurrence whether each still runs,
// and can pause, run, reset or remove it.
import { mutate, type Row, useOperation } from "../api.ts"
import { Badge, Card, Loaded, NextTime, Page, Pager, RelativeTime, Table, type Tone } from "../components.tsx"
import { ACTIONS_COLUMN, MutationButton } from "../mutationButton.tsx"
import { UnlessTenantPaused } from "../pauseBanner.tsx"
import { routeUrl, type ViewProps } from "../route.ts"
import { makeUnanswered } from "../unanswered.ts"
import { withWarning } from "../warning.tsx"

type ScheduleRow = Row<"schedules.list">

interface RunRequest {
  readonly type: string
  readonly name: string
}

/** The key of a run is the `requestedAt` that its dialog has pinned. */
const unansweredRuns = makeUnanswered<RunRequest, RunRequest>(({ name, type }) => JSON.stringify([type, name]))

const sendRun: typeof mutate = (body, show) =>
  unansweredRuns.send({ ...body as RunRequest }, (request) => mutate(request, show))

export const Schedules = ({ route: { params: { cursor } } }: ViewProps) => (
  <Page title="Schedules" subtitle="Cron schedules that add jobs">
    <Loaded polled={useOperation("schedules.list", { cursor })}>
      {({ cursor: next, items, now }) => (
        <Card title="Schedules">
          <Table
            label="Schedules"
            empty="No schedules."
            columns={[
              { title: "Schedule" },
              { title: "Job type" },
              { title: "Expression" },
              { title: "Last" },
              { title: "Next" },
              { title: "Status" },
              ACTIONS_COLUMN
            ]}
            rows={items.map((row) => ({
              key: `${row.type.text} ${row.name}`,
              cells: [
                <span key="name" class="mono">{row.name}</span>,
                <a key="type" class="mono" href={routeUrl("jobs", { type: row.type.text })}>{row.type.text}</a>,
                <span key="cron">
                  <code>{row.cron}</code> {row.timeZone}
                </span>,
                <RelativeTime key="last" at={row.lastOccurrenceAt} now={now} />,
                <NextTime key="next" at={row.nextOccurrenceAt} now={now} />,
                <ScheduleState key="state" status={row.status} />,
                <Buttons key="actions" row={row} />
              ]
            }))}
          />
          <Pager first={cursor && routeUrl("schedules")} next={next && routeUrl("schedules", { cursor: next })} />
        </Card>
      )}
    </Loaded>
  </Page>
)

const TONES: Readonly<Record<ScheduleRow["status"], Tone>> = {
  "paused": "warn",
  "tenant paused": "warn",
  "overdue": "bad",
  "job type paused": "warn",
  "active": "good"
}

const ScheduleState = ({ status }: Pick<ScheduleRow, "status">) => {
  const badge = <Badge tone={TONES[status]}>{status}</Badge>
  // The row can be older than the banner of a paused tenant.
  if (status === "active") return <UnlessTenantPaused>{badge}</UnlessTenantPaused>
  return (
    <>
      {badge}
      {status === "overdue" && (
        <div class="muted">No process runs it. Start one, or remove the schedule if its code is gone.</div>
      )}
    </>
  )
}

const Buttons = ({ row: { isPaused, name, type: { text: type } } }: { readonly row: ScheduleRow }) => {
  const subject = `the schedule ${name} of ${type}`
  const toggle = isPaused ? "Resume" : "Pause"
  return (
    <span class="actions end">
      <MutationButton
        verb={toggle}
        object={name}
        question={`${toggle} ${subject}?`}
        body={{ operation: isPaused ? "schedules.resume" : "schedules.pause", type, name }}
      >
        <code>{name}</code> {isPaused ? "will restart from the current time." : "will add no jobs until it is resumed."}
      </MutationButton>
      <MutationButton
        verb="Run now"
        object={name}
        question={`Run ${subject} now?`}
        send={sendRun}
        {...withWarning({ operation: "schedules.run", type, name })}
      >
        One <code>{type}</code> job will be added by a process that runs{" "}
        <code>{name}</code>. Regular occurrences are not affected.
      </MutationButton>
      <MutationButton
        verb="Reset"
        object={name}
        question={`Reset ${subject}?`}
        {...withWarning({ operation: "schedules.reset", type, name })}
      >
        <code>{name}</code> will restart from the current time. Missed occurrences and requested runs will be dropped.
      </MutationButton>
      <MutationButton
        tone="danger"
        verb="Remove"
        object={name}
        question={`Remove ${subject}?`}
        body={{ operation: "schedules.remove", type, name }}
      >
        <code>{name}</code>{" "}
        will be deleted with its pause and its requested runs, but its jobs stay. Do this only if its code is gone,
        because a process that runs the schedule creates it again.
      </MutationButton>
    </span>
  )
}
