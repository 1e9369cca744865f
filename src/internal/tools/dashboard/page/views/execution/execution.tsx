// The view of one execution: what keeps it from progressing, a timeline of its steps, and the controls that repair it.
import { useOperation } from "../../api.ts"
import { Card, Fact, Facts, Loading, Page, RelativeTime, StaleWarning, StoredText } from "../../components.tsx"
import { duration, storedValue } from "../../format.ts"
import { executionName, ServerLink, SubjectLink } from "../../links.tsx"
import { MutationButton } from "../../mutationButton.tsx"
import { RetryButton } from "../../retryButton.tsx"
import { navigate, routeUrl, type ViewProps } from "../../route.ts"
import { ExecutionTable, StatusBadges } from "../workflows.tsx"
import { type ExecutionPage, exitText, isFinished } from "./shared.ts"
import { Timeline } from "./timeline.tsx"

export const Execution = ({ route: { params: { cursor, id = "", workflow = "" } } }: ViewProps) => {
  const { data, failed } = useOperation("workflows.get", { workflow, id, limit: 1 })
  return (
    <Page
      mono
      title={`${workflow} ${executionName(data ?? { id })}`}
      subtitle={
        <>
          An execution of <a class="mono" href={routeUrl("workflows", { workflow })}>{workflow}</a>
        </>
      }
      actions={data && <Actions data={data} />}
    >
      {data === undefined ? <Loading failed={failed} /> : (
        <>
          <StaleWarning failed={failed} />
          {data.problem === undefined ? null : <p class="problem execution-problem">{data.problem.message}</p>}
          <Summary data={data} />
          {data.result === undefined || exitText(data.result) === "" ?
            null :
            (
              <Card title={data.result.outcome === "succeeded" ? "Result" : "Failure"}>
                <StoredText label="Result" text={exitText(data.result)} />
              </Card>
            )}
          <Timeline data={data} cursor={cursor} />
          <Card title="Payload">
            <StoredText label="Payload" text={storedValue(data.payload)} />
          </Card>
          {data.parents.length === 0 ? null : (
            <Card title="Parents">
              <ExecutionTable label="Parents" rows={data.parents} now={data.now} />
            </Card>
          )}
        </>
      )}
    </Page>
  )
}

const Summary = ({ data }: { readonly data: ExecutionPage }) => (
  <Card title="Summary">
    <Facts>
      <Fact name="Status">
        <StatusBadges row={data} />
      </Fact>
      <Fact name="Started">
        <RelativeTime at={data.startedAt} now={data.now} />
      </Fact>
      <Fact name={isFinished(data) ? "Finished" : "Updated"}>
        <RelativeTime at={data.updatedAt} now={data.now} />
      </Fact>
      {isFinished(data)
        ? <Fact name="Duration">{duration(data.updatedAt - data.startedAt)}</Fact>
        : <Fact name="Leased by a process">{data.isLeased ? "yes" : "no"}</Fact>}
      {data.queued && <Fact name="Queued" wide>{data.queued.message}</Fact>}
      <Fact name="Idempotency key" wide>
        {data.idempotencyKey === undefined
          ? <span class="muted">Not shown, because the payload has redacted fields or the key is random</span>
          : <span class="mono">{data.idempotencyKey}</span>}
      </Fact>
      <Fact name="Execution id" wide>
        <span class="mono">{data.id}</span>
      </Fact>
      {data.startedBy && (
        <Fact name="Started by" wide>
          <SubjectLink subject={data.startedBy} />
        </Fact>
      )}
      {data.onEnd && (
        <Fact name="Continuation" wide>
          {data.onEnd.tag} to <ServerLink definition={data.onEnd.definition} tuid={data.onEnd.tuid.text} />
        </Fact>
      )}
    </Facts>
  </Card>
)

const Actions = ({ data }: { readonly data: ExecutionPage }) => {
  const { id, workflow } = data
  const isOpen = !isFinished(data)
  const failedFinalizers = data.problem?.failedFinalizers
  const hasOpenParent = !data.parents.every(isFinished)
  return (
    <>
      {(data.status === "failed" || data.status === "stopped") && (
        <RetryButton
          verb="Retry"
          question="Retry this execution?"
          body={{ operation: "workflows.retry", workflow, id }}
        />
      )}
      {data.canResume && (
        <MutationButton
          large
          verb="Resume"
          question="Resume this execution?"
          body={{ operation: "workflows.resume", workflow, id }}
        >
          {isOpen
            ? "It will run now. Recorded steps do not run again, and a wait that is not over continues."
            : "It will run again. Recorded steps do not run again."}
        </MutationButton>
      )}
      {isOpen && !data.isInterrupting && (
        <MutationButton
          large
          tone="danger"
          verb="Interrupt"
          question="Interrupt this execution?"
          body={{ operation: "workflows.interrupt", workflow, id }}
        >
          Activities in progress will end normally. The execution will then interrupt its children, whose activities end
          normally too, and run its compensations.
        </MutationButton>
      )}
      {failedFinalizers && (
        <MutationButton
          large
          tone="danger"
          verb="Give up"
          question="Give up what has stopped this execution?"
          body={{ operation: "workflows.interrupt", workflow, id, unsafe: true }}
        >
          This gives up{" "}
          {failedFinalizers.join(", and ")}. What you give up is never tried again. Afterwards, ask the provider, such
          as your payment service, what has arrived, and do any missing work by hand.
        </MutationButton>
      )}
      {isOpen && !failedFinalizers && (
        <MutationButton
          large
          tone="danger"
          verb="Interrupt unsafely"
          question="Interrupt this execution and its activities?"
          body={{ operation: "workflows.interrupt", workflow, id, unsafe: true }}
        >
          Activities in progress will be interrupted, and what they have done will not be compensated. Only a
          compensable request is still compensated. Unless the execution is stopped, that request is first sent again.
          Children get an ordinary interrupt, so their activities continue until you interrupt each child unsafely too.
          The execution will then run its compensations. If the code does not fit the execution's history, some or all
          compensations may never run.
        </MutationButton>
      )}
      <MutationButton
        large
        tone="danger"
        verb="Remove"
        question="Remove this execution?"
        body={{ operation: "workflows.remove", workflow, id, force: isOpen || hasOpenParent }}
        onSuccess={() => navigate("workflows", { workflow })}
      >
        {isOpen
          ? "It has not finished. It will be permanently deleted, and its compensations will not run. Its callers and " +
            "parents will get a defect. To run the compensations, interrupt it instead."
          : "It will be permanently deleted with its history. Executing the same payload will then start a new execution." +
            (hasOpenParent ? " A parent that has not received its result will get a defect." : "")}{" "}
        Its children keep their results. To repeat the execution's work, start it again from outside any job. A retry of
        the job that started it would repeat its idempotency keys, so a provider would not charge again. If a server
        started it with onEnd, start the work again through that server instead.
      </MutationButton>
    </>
  )
}
