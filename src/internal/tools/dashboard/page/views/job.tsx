// The dashboard's page of one job or durable action. An operator reads its last error and its data, and can cancel,
// requeue or remove it.
import type { Responses } from "../../api/types.ts"
import { AdminText, wordsOf } from "../adminText.tsx"
import { useOperation } from "../api.ts"
import {
  Alert,
  Card,
  Fact,
  Facts,
  Loading,
  NextTime,
  Page,
  RelativeTime,
  StaleWarning,
  StoredText
} from "../components.tsx"
import { exact, plural, storedValue } from "../format.ts"
import { jobTypeName, ServerLink, toJobRef } from "../links.tsx"
import { ErrorBlock, ErrorLine } from "../problems.tsx"
import { routeUrl, type ViewProps } from "../route.ts"
import { JobButtons } from "./jobButtons.tsx"
import { StateBadge } from "./jobTypes.tsx"

export const Job = ({ route: { params } }: ViewProps) => {
  const { data: job, failed } = useOperation("jobs.get", { type: params["type"], id: params["id"] })
  if (job === undefined) {
    return (
      <Page title="Job">
        {/* A job is gone after a removal or at the end of its retention, which is not a failure. */}
        {failed?.status === 404
          ? (
            <p class="hint" role="status">
              {failed.message} <a href={routeUrl("jobs", { type: params["type"] })}>List the jobs of its type</a>
            </p>
          )
          : <Loading failed={failed} />}
      </Page>
    )
  }
  const { action, isCancelled, state, type: { text: type } } = job
  const name = action === undefined ? job.id.text : action.tag
  const noun = action === undefined ? "job" : "durable action"
  return (
    <Page
      title={name}
      mono
      subtitle={
        <>
          {action === undefined
            ? (
              <>
                Job of type <a class="mono" href={routeUrl("jobs", { type })}>{jobTypeName(type)}</a>
              </>
            )
            : (
              <>
                Durable action of <ServerLink definition={action.definition} tuid={action.tuid.text} />
              </>
            )} · <StateBadge state={state} isCancelled={isCancelled} />
        </>
      }
      actions={
        <JobButtons
          large
          job={toJobRef(job)}
          state={state}
          isCancelled={isCancelled}
          name={name}
          asOf={job.endedAt ?? job.addedAt}
          owner={action && `${action.definition} ${action.tuid.text}`}
          onRemoved={() => location.replace(routeUrl("jobs", { type, state }))}
        />
      }
    >
      <StaleWarning failed={failed} />
      {job.error === "" || (isCancelled && state === "dead") ?
        null :
        (
          <Alert
            tone={state === "dead" ? "bad" : "warn"}
            title={state === "dead"
              ? `The ${noun} is dead after ${plural(job.attempts, "attempt")}.`
              : "The last attempt failed."}
          >
            <ErrorBlock label="Last error" text={job.error} />
          </Alert>
        )}
      <Summary job={job} />
      <Card title={action ? "Payload" : "Data"}>
        <StoredText label="Data" text={storedValue(job.data)} />
      </Card>
    </Page>
  )
}

const Summary = (
  { job, job: { action, now, onEnd, type: { text: type } } }: { readonly job: Responses["jobs.get"] }
) => (
  <section class="card" aria-label="Summary">
    <Facts>
      <Fact name="Attempts">{exact(job.attempts)}</Fact>
      <Fact name="Added">
        <RelativeTime at={job.addedAt} now={now} />
      </Fact>
      <Fact name="Due">
        {job.state === "pending"
          ? <NextTime at={job.scheduledAt} now={now} />
          : <RelativeTime at={job.scheduledAt} now={now} />}
      </Fact>
      <Fact name="Ended">
        <RelativeTime at={job.endedAt} now={now} />
      </Fact>
      <Fact name="Priority">{exact(job.priority)}</Fact>
      {job.concurrencyKey && (
        <Fact name="Concurrency key">
          <span class="mono">{job.concurrencyKey.text}</span>
        </Fact>
      )}
      {job.isCancelled && job.state === "dead" && (
        <Fact name="Reason" wide>
          <ErrorLine label="Reason" text={job.error} />
        </Fact>
      )}
      {job.waitsFor && (
        <Fact name="Waits for" wide>
          <AdminText text={wordsOf(job.waitsFor, "message")} />
        </Fact>
      )}
      {action && (
        <Fact name="Job" wide>
          <span class="mono">{job.id.text}</span> of type{" "}
          <a class="mono" href={routeUrl("jobs", { type })}>{jobTypeName(type)}</a>
        </Fact>
      )}
      {onEnd && (
        <Fact name="Continuation" wide>
          {onEnd.tag} to <ServerLink definition={onEnd.definition} tuid={onEnd.tuid.text} />
        </Fact>
      )}
    </Facts>
  </section>
)
