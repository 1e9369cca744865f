// What an execution's page says at its top: why the execution makes no progress, and why it cannot be retried. A remedy that
// changes something else than the execution, such as a dead job, has its button here.
import type { RetryPreview } from "../../../queries/retry.ts"
import { AdminText, namesOperation, withKeysOf, wordsOf } from "../../adminText.tsx"
import { button, type Control, type Controls } from "../../controls.ts"
import { titleOf } from "../../executionName.ts"
import { jobUrl } from "../../links.tsx"
import { MutationButton } from "../../mutationButton.tsx"
import { routeUrl } from "../../route.ts"
import { withWarning } from "../../warning.tsx"
import { deadLetterUrl } from "../server/callers.tsx"
import { PauseButton } from "../workflows.tsx"
import { RetryButton } from "./retry.tsx"
import type { ExecutionPage } from "./shared.ts"

/** The buttons that change the execution's job or its type. Other buttons of this page have their usual names. */
const OF_JOB: Controls = {
  "jobs.remove": button("Remove the job"),
  "jobs.requeue": button("Requeue the job"),
  "jobs.resume": button("Resume the workflow")
}

const onServer = (label: string): Control => ({
  kind: "button",
  label: `"${label}" on the server's page`,
  isPhrase: true
})

const OF_PROBLEM: Controls = {
  ...OF_JOB,
  "deadLetters.remove": onServer("Remove"),
  "deadLetters.requeue": onServer("Requeue")
}

const RemedyButton = ({ data }: { readonly data: ExecutionPage }) => {
  const { job, kind } = data.problem!
  if (namesOperation(wordsOf(data.problem!, "message"), "jobs.resume")) {
    return <PauseButton verb="Resume the workflow" row={{ name: data.workflow, isPaused: true }} />
  }
  const deadCall = data.waits.find(({ call }) => call?.waitsFor === "requeue")?.call
  if (kind === "call" && deadCall !== undefined) return <a href={deadLetterUrl(deadCall)}>Show the dead letter</a>
  if (job === undefined) return null
  return kind === "noJob"
    ? (
      <MutationButton
        verb="Remove the job"
        question={`Remove the damaged job of ${titleOf(data)}?`}
        body={{ operation: "jobs.remove", ...job }}
        successText={`Removed the job of ${titleOf(data)}.`}
      >
        The execution keeps its history, and can then be resumed.
      </MutationButton>
    )
    : (
      <>
        <MutationButton
          verb="Requeue the job"
          question={`Requeue the job ${job.id}?`}
          {...withWarning({ operation: "jobs.requeue", ...job, state: "dead" })}
        >
          It will be due immediately, and {titleOf(data)} will receive its result.
        </MutationButton>{" "}
        <a href={jobUrl(job)}>Show the job</a>
      </>
    )
}

const RetryAdvice = ({ data, retry }: { readonly data: ExecutionPage; readonly retry: RetryPreview }) => {
  const { failedChild: child, verdict } = retry
  if (child !== undefined) {
    return (
      <p class="problem execution-problem">
        Its child{" "}
        <a class="mono" href={routeUrl("execution", { workflow: child.workflow, id: child.id })}>{titleOf(child)}</a>
        {" "}
        has failed. Retry that child first, because this execution would get the same failure again. If it cannot be
        retried, remove both executions and start again.{" "}
        <RetryButton small verb="Go on with that failure" data={data} />
      </p>
    )
  }
  // The problem of a stopped execution already says what to do.
  return verdict === "impossible" && data.status === "failed"
    ? (
      <details class="card no-retry">
        <summary>This execution cannot be retried</summary>
        <p>
          <AdminText text={withKeysOf([data], wordsOf(retry, "text"))} />
        </p>
      </details>
    )
    : null
}

const EndingAdvice = ({ ending }: { readonly ending: NonNullable<ExecutionPage["ending"]> }) => (
  <p class="problem execution-problem">
    {ending.description} <AdminText text={wordsOf(ending, "remedy")} />{" "}
    {ending.childId !== undefined && (
      <a href={routeUrl("execution", { workflow: ending.name, id: ending.childId })}>
        Show the child{ending.childIdempotencyKey && ` ${ending.childIdempotencyKey}`}
      </a>
    )}
  </p>
)

export const Advice = ({ data, retry }: { readonly data: ExecutionPage; readonly retry: RetryPreview | undefined }) => (
  <>
    {data.problem && (
      <p class="problem execution-problem">
        <AdminText text={withKeysOf([data], wordsOf(data.problem, "message"))} controls={OF_PROBLEM} />{" "}
        <RemedyButton data={data} />
      </p>
    )}
    {data.ending && <EndingAdvice ending={data.ending} />}
    {retry && <RetryAdvice data={data} retry={retry} />}
  </>
)
