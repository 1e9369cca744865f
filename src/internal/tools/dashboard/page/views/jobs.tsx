// The jobs view: jobs by type, state and id, with controls to cancel, requeue, remove and pause them.
import type { JobState } from "../../../../../Jobs.ts"
import { CASE_SENSITIVE } from "../../../admin/display/noMatches.ts"
import type { Responses } from "../../api/types.ts"
import { type Row, useOperation } from "../api.ts"
import { Card, Loaded, NextTime, None, Page, Pager, RelativeTime, Table } from "../components.tsx"
import { FilterField, useTyped } from "../filterField.tsx"
import { exact } from "../format.ts"
import { actionDefinition, jobTypeName, jobUrl, ServerLink, toJobRef } from "../links.tsx"
import { ACTIONS_COLUMN, MutationButton } from "../mutationButton.tsx"
import { ErrorLine } from "../problems.tsx"
import { navigate, type Route, routeUrl, type ViewProps } from "../route.ts"
import { withWarning } from "../warning.tsx"
import { JobButtons } from "./jobButtons.tsx"
import { type JobTypeRow, JobTypes, StateBadge, STATES } from "./jobTypes.tsx"

export const Jobs = ({ route: { params } }: ViewProps) => {
  const { cursor, type } = params
  const polled = useOperation("jobs.types", type === undefined ? { cursor } : { type })
  return (
    <Page title="Jobs" subtitle="Background jobs by type and state">
      <Loaded polled={polled}>
        {({ cursor: next, items }) => {
          const selected = type === undefined ? undefined : items[0]
          return (
            <>
              {/* The other types are left out, because they would push the list of jobs out of the window. */}
              <Card
                title={selected === undefined ? "Types" : "Type"}
                actions={selected && <a class="button plain small" href={routeUrl("jobs")}>All types</a>}
              >
                <JobTypes types={items} />
                {type === undefined && (
                  <Pager first={cursor && routeUrl("jobs")} next={next && routeUrl("jobs", { cursor: next })} />
                )}
              </Card>
              {selected && <JobsOfType type={selected} params={params} />}
            </>
          )
        }}
      </Loaded>
    </Page>
  )
}

const MAX_JOBS = 50

/** A cancelled job is stored as a dead one. It has its own tab, because thousands would bury the job that has failed. */
type Tab = JobState | "cancelled"

const TABS: ReadonlyArray<Tab> = [...STATES, "cancelled"]

const toStateOptions = <State extends JobState | undefined>(tab: State | "cancelled") =>
  tab === "cancelled" ? { state: "dead" as const, onlyCancelled: true } : { state: tab }

/** What selects the jobs, both of the list and of the buttons that change all of them. */
type Filter = Readonly<
  { type: string; state: Tab | undefined; prefix: string | undefined; startsWith: string | undefined }
>

const JobsOfType = ({ params, type }: { readonly type: JobTypeRow; readonly params: Route["params"] }) => {
  const { cursor, prefix = "", startsWith = "" } = params
  const tab = TABS.find((candidate) => candidate === params["state"])
  const filter: Filter = {
    type: type.type.text,
    state: tab,
    prefix: prefix || undefined,
    startsWith: startsWith || undefined
  }
  const reverse = prefix + startsWith === "" && (tab === "dead" || tab === "finished" || tab === "cancelled")
  const withoutCancelled = tab === "dead" && type.cancelled !== undefined
  const polled = useOperation("jobs.list", {
    ...filter,
    ...toStateOptions(tab),
    reverse,
    withoutCancelled,
    cursor,
    limit: MAX_JOBS
  })
  const [typedPrefix, setTypedPrefix] = useTyped(prefix)
  const [typedStart, setTypedStart] = useTyped(startsWith)
  // A filter that is typed but not applied would make the buttons seem to spare the other jobs.
  const isApplied = typedPrefix.trim() === prefix.trim() && typedStart === startsWith
  const offersBulk = polled.data !== undefined && polled.data.items.length > 0 && isApplied
  return (
    <>
      <form
        class="search"
        role="search"
        aria-label="Jobs"
        onSubmit={(event) => {
          event.preventDefault()
          navigate("jobs", { ...filter, prefix: typedPrefix.trim(), startsWith: typedStart })
        }}
      >
        <FilterField title="Id prefix" example='acme, or ["acme", 7]' value={typedPrefix} onInput={setTypedPrefix} />
        <FilterField title="Id starts with" example="acme-" value={typedStart} onInput={setTypedStart} />
        <button type="submit" class="button primary">Filter</button>
      </form>
      <Card
        title={`Jobs of ${jobTypeName(filter.type)}`}
        note={reverse ? "Newest first" : undefined}
        actions={
          <>
            {tab !== undefined && offersBulk && <BulkButtons {...filter} state={tab} />}
            <a class="button plain small" href={routeUrl("keys", { type: filter.type })}>Keys and limits</a>
            <PauseButton type={type} />
          </>
        }
      >
        <nav class="tabs" aria-label="State">
          {[undefined, ...TABS].map((each) => (
            <a
              key={each ?? "all"}
              href={routeUrl("jobs", { ...filter, state: each })}
              aria-current={each === tab ? "page" : undefined}
            >
              {each === "pending" ? "pending (due or delayed)" : each ?? "all"}
            </a>
          ))}
        </nav>
        <Loaded polled={polled}>
          {(data) => <JobList data={data} filter={filter} cursor={cursor} />}
        </Loaded>
      </Card>
    </>
  )
}

const PauseButton = ({ type: { isPaused, type: { text: type } } }: { readonly type: JobTypeRow }) =>
  isPaused
    ? (
      <MutationButton
        tone="primary"
        verb="Resume"
        object={jobTypeName(type)}
        question={`Resume the job type ${jobTypeName(type)}?`}
        body={{ operation: "jobs.resume", type }}
      >
        Workers in all processes will resume claiming <code>{jobTypeName(type)}</code> jobs.
      </MutationButton>
    )
    : (
      <MutationButton
        verb="Pause"
        object={jobTypeName(type)}
        question={`Pause the job type ${jobTypeName(type)}?`}
        body={{ operation: "jobs.pause", type }}
      >
        Workers in all processes will stop claiming <code>{jobTypeName(type)}</code>{" "}
        jobs until the type is resumed. Running jobs continue.
      </MutationButton>
    )

const JobList = ({ cursor, data, filter }: {
  readonly data: Responses["jobs.list"]
  readonly filter: Filter
  readonly cursor: string | undefined
}) => {
  const advice = filter.prefix === undefined
    ? `For an id that is an array, put its first elements into "Id prefix".`
    : `A prefix matches whole elements of an id that is an array. For an id that is a string, use "Id starts with".`
  const noJobs = (filter.prefix ?? filter.startsWith) === undefined
    ? "No jobs."
    : `No jobs. ${advice} ${CASE_SENSITIVE}`
  return (
    <>
      <Table
        label="Jobs"
        empty={noJobs}
        columns={[
          { title: "Job", grows: true },
          { title: "Key" },
          { title: "State" },
          { title: "Due or ended", alignEnd: true },
          { title: "Attempts", alignEnd: true },
          ACTIONS_COLUMN
        ]}
        rows={data.items.map((job) => ({
          key: job.id.text,
          cells: [
            <JobName key="job" job={job} />,
            <span key="key" class="mono concurrency-key">{job.concurrencyKey?.text ?? <None />}</span>,
            <StateBadge key="state" state={job.state} isCancelled={job.isCancelled} />,
            job.state === "pending" && job.scheduledAt > data.now
              ? <NextTime key="due" at={job.scheduledAt} now={data.now} />
              : <RelativeTime key="ended" at={job.endedAt ?? job.scheduledAt} now={data.now} />,
            exact(job.attempts),
            <span key="actions" class="actions end">
              <JobButtons
                job={toJobRef(job)}
                state={job.state}
                isCancelled={job.isCancelled}
                name={job.action?.tag ?? job.id.text}
                asOf={job.endedAt ?? job.addedAt}
                owner={job.action && `${job.action.definition} ${job.action.tuid.text}`}
              />
            </span>
          ]
        }))}
      />
      <Pager
        first={cursor && routeUrl("jobs", filter)}
        next={data.cursor && routeUrl("jobs", { ...filter, cursor: data.cursor })}
      />
    </>
  )
}

const JobName = ({ job }: { readonly job: Row<"jobs.list"> }) => (
  <>
    <a class="mono" href={jobUrl(toJobRef(job))}>{job.action?.tag ?? job.id.text}</a> {job.action && (
      <>
        of <ServerLink definition={job.action.definition} tuid={job.action.tuid.text} />
      </>
    )}
    {job.error === "" ? null : <ErrorLine label={`Error of ${job.id.text}`} text={job.error} />}
  </>
)

/** The buttons that requeue or remove the jobs of a filter, on all its pages. */
const BulkButtons = (
  { prefix, startsWith, state, type }: Filter & { readonly state: Tab }
) => {
  const jobs = `the ${state} jobs of ${jobTypeName(type)}${prefix === undefined ? "" : ` with the prefix ${prefix}`}${
    startsWith === undefined ? "" : ` that start with ${JSON.stringify(startsWith)}`
  }`
  const subject = (
    <>
      The present {state} jobs of type <code>{jobTypeName(type)}</code>
      {prefix !== undefined && (
        <>
          {" "}with the id prefix <code>{prefix}</code>
        </>
      )}
      {startsWith !== undefined && (
        <>
          {" "}whose {prefix === undefined ? "id" : "next element"} starts with{" "}
          <code>{JSON.stringify(startsWith)}</code>
        </>
      )}
    </>
  )
  // Each action has its own job type, so a requeue of one type would overtake the dead actions of the others.
  const definition = state === "dead" && (prefix ?? startsWith) === undefined ? actionDefinition(type) : undefined
  return (
    <>
      {definition !== undefined && (
        <MutationButton
          verb="Requeue all"
          question={`Requeue all dead durable actions of ${definition}?`}
          {...withWarning({ operation: "durableActions.requeueAll", definition })}
        >
          The dead durable actions of{" "}
          <code>{definition}</code>, including those with other names, will run again in the order in which each server
          requested them.
        </MutationButton>
      )}
      {definition === undefined && (state === "dead" || state === "finished") && (
        <MutationButton
          verb="Requeue all"
          question={`Requeue ${jobs}?`}
          {...withWarning({ operation: "jobs.requeueAll", type, state, prefix, startsWith })}
        >
          {subject} will return to pending.
        </MutationButton>
      )}
      <MutationButton
        tone="danger"
        verb="Remove all"
        question={`Remove ${jobs}?`}
        {...withWarning({ operation: "jobs.removeAll", type, ...toStateOptions(state), prefix, startsWith })}
      >
        {subject} will be permanently deleted.{state === "dead" &&
          " That includes any cancelled jobs, which this tab does not list."}
      </MutationButton>
    </>
  )
}
