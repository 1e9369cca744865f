// The jobs view: jobs by type and state, with controls to requeue, remove and pause them.
import type { JobRow, JobsPage, JobState, JobTypeRow } from "../../src/internal/tools/dashboard/apiTypes.ts"
import { pathOf, usePolled } from "../api.ts"
import { Badge, Button, Card, Page, Pager, Stale, Stored, Table, Waiting, When } from "../components.tsx"
import { ask } from "../confirmDialog.tsx"
import { exact } from "../format.ts"
import { type Route, to } from "../route.ts"
import { JobTypes, STATES, TONES } from "./jobTypes.tsx"

export const Jobs = ({ canMend, route: { params } }: { readonly route: Route; readonly canMend: boolean }) => {
  const { again, data, failed } = usePolled<JobsPage>(pathOf("jobs", params))
  const type = params["type"] === undefined ? undefined : data?.types[0]
  return (
    <Page
      title="Jobs"
      sub="Background jobs by type and state"
      actions={canMend && type !== undefined ? <Pausing type={type} again={again} /> : undefined}
    >
      {data === undefined ? <Waiting failed={failed} /> : (
        <>
          <Stale failed={failed} />
          <Card title="Types">
            {params["type"] === undefined ? <JobTypes types={data.types} /> : <AllTypes selected={data.types} />}
          </Card>
          {params["type"] === undefined
            ? null
            : <OfType data={data} type={type} params={params} canMend={canMend} again={again} />}
        </>
      )}
    </Page>
  )
}

/**
 * Lists all job types with a separate request, because a user who is authorized for only one type is denied that list.
 */
const AllTypes = ({ selected }: { readonly selected: ReadonlyArray<JobTypeRow> }) => {
  const all = usePolled<JobsPage>("jobs").data?.types ?? selected
  return <JobTypes types={all.map((row) => selected.find(({ type }) => type === row.type) ?? row)} />
}

const Pausing = ({ again, type }: { readonly type: JobTypeRow; readonly again: () => void }) =>
  type.isPaused
    ? (
      <Button
        tone="primary"
        onPress={() =>
          ask({
            title: "Resume this job type?",
            text: (
              <p>
                Workers in all processes will resume claiming <code>{type.type}</code> jobs.
              </p>
            ),
            yes: "Resume",
            body: { operation: "resume", type: type.type },
            done: again
          })}
      >
        Resume {type.type} …
      </Button>
    )
    : (
      <Button
        onPress={() =>
          ask({
            title: "Pause this job type?",
            text: (
              <p>
                Workers in all processes will stop claiming <code>{type.type}</code>{" "}
                jobs until the type is resumed. Running jobs continue.
              </p>
            ),
            yes: "Pause",
            body: { operation: "pause", type: type.type },
            done: again
          })}
      >
        Pause {type.type} …
      </Button>
    )

const OfType = ({ again, canMend, data, params, type }: {
  readonly data: JobsPage
  readonly type: JobTypeRow | undefined
  readonly params: Readonly<Record<string, string>>
  readonly canMend: boolean
  readonly again: () => void
}) => {
  const { cursor, ...search } = params
  const state = STATES.find((one) => one === search["state"])
  return (
    <Card
      title={type === undefined ? "Jobs" : `Jobs of ${type.type}`}
      actions={canMend && type !== undefined && state !== undefined && type.counts[state] > 0
        ? <MendingAll type={type} state={state} again={again} />
        : undefined}
    >
      <nav class="tabs" aria-label="State">
        {[undefined, ...STATES].map((state) => (
          <a
            key={state ?? "all"}
            href={to("jobs", { type: search["type"], state })}
            aria-current={search["state"] === state ? "page" : undefined}
          >
            {state ?? "all"}
          </a>
        ))}
      </nav>
      <Table
        label="Jobs"
        empty="No jobs."
        columns={[
          { title: "Job" },
          { title: "State" },
          { title: "Due", end: true },
          { title: "Ended", end: true },
          { title: "Attempts", end: true },
          { title: "Priority", end: true },
          ...(canMend ? [{ title: "Actions", silent: true, end: true }] : [])
        ]}
        rows={data.jobs.map((job) => ({
          key: job.id,
          cells: [
            <Details key="job" job={job} />,
            <Badge key="state" tone={TONES[job.state]}>{job.state}</Badge>,
            <When key="due" at={job.scheduledAt} now={data.now} />,
            <When key="ended" at={job.endedAt} now={data.now} />,
            exact(job.attempts),
            exact(job.priority),
            ...(canMend ? [<Mending key="actions" job={job} type={search["type"]!} again={again} />] : [])
          ]
        }))}
      />
      <Pager
        first={cursor === undefined ? undefined : to("jobs", search)}
        next={data.cursor === undefined ? undefined : to("jobs", { ...search, cursor: data.cursor })}
      />
    </Card>
  )
}

/** The buttons that requeue or remove all jobs in a state. */
const MendingAll = ({ again, state, type }: {
  readonly type: JobTypeRow
  readonly state: JobState
  readonly again: () => void
}) => {
  const many = `${exact(type.counts[state])} ${state}`
  const askAll = (operation: "requeue-job" | "remove-job", title: string, yes: string, text: string) =>
    ask({
      title,
      text: (
        <p>
          All {state} jobs of type <code>{type.type}</code> (currently {exact(type.counts[state])}) {text}
        </p>
      ),
      yes,
      danger: operation === "remove-job",
      body: { operation, type: type.type, state },
      done: again
    })
  return (
    <>
      {state === "dead" || state === "finished"
        ? (
          <Button
            small
            onPress={() => askAll("requeue-job", `Requeue all ${state} jobs?`, "Requeue all", "will return to pending.")}
          >
            Requeue {many} …
          </Button>
        )
        : null}
      <Button
        small
        tone="danger"
        onPress={() => askAll("remove-job", `Remove all ${state} jobs?`, "Remove all", "will be permanently deleted.")}
      >
        Remove {many} …
      </Button>
    </>
  )
}

const Details = ({ job }: { readonly job: JobRow }) => (
  <details>
    <summary>
      <span class="mono">{job.id}</span>
    </summary>
    <Stored label={`Data of ${job.id}`} text={job.data} />
    {job.error === "" ? null : <Stored label={`Error of ${job.id}`} text={job.error} />}
    {job.remainingParents === 0 ? null : <p class="muted">Unfinished dependencies: {exact(job.remainingParents)}</p>}
  </details>
)

const Mending = ({ again, job, type }: { readonly job: JobRow; readonly type: string; readonly again: () => void }) => (
  <span class="actions end">
    {job.state === "dead" || job.state === "finished"
      ? (
        <Button
          small
          label={`Requeue ${job.id}`}
          onPress={() =>
            ask({
              title: "Requeue this job?",
              text: (
                <p>
                  <code>{job.id}</code> will return to pending and be due immediately.
                </p>
              ),
              yes: "Requeue",
              body: { operation: "requeue-job", type, id: job.id },
              done: again
            })}
        >
          Requeue …
        </Button>
      )
      : null}
    <Button
      small
      tone="danger"
      label={`Remove ${job.id}`}
      onPress={() =>
        ask({
          title: "Remove this job?",
          text: (
            <p>
              <code>{job.id}</code> will be permanently deleted.{job.state === "running" ? " Its handler will be interrupted." : ""}
            </p>
          ),
          yes: "Remove",
          danger: true,
          body: { operation: "remove-job", type, id: job.id },
          done: again
        })}
    >
      Remove …
    </Button>
  </span>
)
