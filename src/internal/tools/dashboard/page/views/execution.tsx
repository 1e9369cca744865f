// The view of one execution: what keeps it from progressing, a timeline of its steps, and the controls that repair it.
import type { Responses } from "../../api/types.ts"
import { type Row, useOperation } from "../api.ts"
import {
  Badge,
  Card,
  Fact,
  Facts,
  Loaded,
  Loading,
  Page,
  Pager,
  RelativeTime,
  StaleWarning,
  StoredText,
  type Tone
} from "../components.tsx"
import { absoluteTime, duration, relative, storedValue } from "../format.ts"
import { executionName, ServerLink, SubjectLink } from "../links.tsx"
import { MutationButton } from "../mutationButton.tsx"
import { RetryButton } from "../retryButton.tsx"
import { navigate, routeUrl, type ViewProps } from "../route.ts"
import { ExecutionTable, StatusBadges } from "./workflows.tsx"

type ExecutionPage = Responses["workflows.get"]
/**
 * A step of a workflow execution, such as an activity (a side effect whose result is recorded), a child execution, or a
 * deferred (a value that it awaits from outside). A step is open until it has an `exit`, its result or failure.
 */
type StepRow = Row<"workflows.steps">
type ExitRow = NonNullable<StepRow["exit"]>

const MAX_STEPS = 200
const MAX_SUMMARY_CHARS = 200

/** Returns the value or error of an exit, followed by its defects. It is empty if there is nothing to show. */
const exitText = ({ defect = "", stack = defect, value }: Partial<ExitRow> = {}): string => {
  const isNull = value?._tag === "Shown" && value.value === null
  const valueText = value === undefined || isNull ? "" : storedValue(value)
  return `${valueText}\n${stack}`.trim()
}

const TONES: Readonly<Record<ExitRow["outcome"], Tone>> = {
  succeeded: "good",
  failed: "bad",
  died: "bad",
  interrupted: "warn"
}

const isFinished = ({ status }: Pick<ExecutionPage, "status">): boolean =>
  !["running", "suspended", "stopped"].includes(status)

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
          {data.activities.length === 0 ? null : (
            <Card title="In progress">
              <Timeline label="Activities in progress" steps={data.activities} data={data} />
            </Card>
          )}
          {data.waits.length === 0 ? null : (
            <Card title="Waiting for">
              <Timeline label="Waits" steps={data.waits} data={data} />
            </Card>
          )}
          <Steps data={data} cursor={cursor} />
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

const Steps = (
  { cursor, data, data: { id, workflow } }: { readonly data: ExecutionPage; readonly cursor: string | undefined }
) => (
  <Loaded polled={useOperation("workflows.steps", { workflow, id, cursor, limit: MAX_STEPS })}>
    {({ cursor: next, items }) => (
      <Card title="Steps" note="An activity appears once its attempt has ended" pageKey={cursor ?? ""}>
        {items.length === 0
          ? <p class="empty">No step has been recorded.</p>
          : (
            <Timeline
              label="Steps"
              steps={[...items].sort((a, b) => a.startedAt - b.startedAt)}
              data={data}
            />
          )}
        {(cursor ?? next) === undefined ? null : (
          <Pager
            first={cursor && routeUrl("execution", { workflow, id })}
            next={next && routeUrl("execution", { workflow, id, cursor: next })}
          >
            The steps are divided into pages by name.
          </Pager>
        )}
      </Card>
    )}
  </Loaded>
)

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

/** Lists steps, each with a bar that shows when it ran within the lifetime of the execution. */
const Timeline = ({ data, label, steps }: {
  readonly label: string
  readonly steps: ReadonlyArray<StepRow>
  readonly data: ExecutionPage
}) => (
  <ol class="timeline" aria-label={label}>
    {steps.map((step) => (
      <Step key={JSON.stringify([step.kind, step.name, step.attempt, step.childId])} step={step} data={data} />
    ))}
  </ol>
)

const timelineEnd = (data: ExecutionPage): number => isFinished(data) ? data.updatedAt : data.now

const stepOutcome = ({ exit, kind }: StepRow, data: ExecutionPage): { label: string; tone: Tone } => {
  if (exit !== undefined) return { label: exit.outcome, tone: TONES[exit.outcome] }
  if (isFinished(data)) return { label: "unfinished", tone: "plain" }
  return { label: kind === "activity" ? "running" : "waiting", tone: "busy" }
}

/** Says when an open step is due, when a deferred was completed, or how long any other step has taken. */
const stepTime = ({ deadlineAt, endedAt, exit, kind, startedAt }: StepRow, data: ExecutionPage): string => {
  const isOpen = exit === undefined && !isFinished(data)
  if (isOpen && deadlineAt !== undefined) return `due ${relative(deadlineAt, data.now)}`
  if (kind === "deferred" && endedAt !== undefined) return relative(endedAt, data.now)
  return duration((endedAt ?? timelineEnd(data)) - startedAt)
}

const Step = ({ data, step }: { readonly step: StepRow; readonly data: ExecutionPage }) => {
  const { attempt = 1, childId, deadlineAt, endedAt, exit, kind, name, startedAt } = step
  const end = timelineEnd(data)
  const percent = (at: number) =>
    Math.max(0, Math.min(100, 100 * (at - data.startedAt) / Math.max(1, end - data.startedAt)))
  const { label, tone } = stepOutcome(step, data)
  const left = percent(startedAt)
  const right = percent(endedAt ?? end)
  const time = stepTime(step, data)
  return (
    <li>
      <span class="timeline-name">
        <span class="muted">{kind}</span> {childId === undefined
          ? <span class="mono">{name}</span>
          : <a class="mono" href={routeUrl("execution", { workflow: name, id: childId })}>{name}</a>}
        {attempt > 1 ? <span class="muted">{` attempt ${attempt}`}</span> : null}
      </span>
      <span class="timeline-track" title={`Started ${absoluteTime(startedAt)}`}>
        <span
          class={`timeline-bar ${tone}`}
          style={{ left: `min(${left}%, 100% - 6px)`, width: `${Math.max(0, right - left)}%` }}
        />
      </span>
      <span class="timeline-time muted" title={absoluteTime(deadlineAt ?? endedAt ?? startedAt)}>{time}</span>
      <span class="timeline-outcome">
        <Badge tone={tone}>{label}</Badge>
      </span>
      {exitText(exit) === "" ? null : (
        <details>
          <summary class="mono muted">{exitText(exit).slice(0, MAX_SUMMARY_CHARS)}</summary>
          <StoredText label={`Result of ${name}`} text={exitText(exit)} />
        </details>
      )}
    </li>
  )
}

const Actions = ({ data }: { readonly data: ExecutionPage }) => {
  const { id, workflow } = data
  const isOpen = !isFinished(data)
  const hasOpenParent = !data.parents.every(isFinished)
  const body = (verb: string, fields = {}) => ({ operation: `workflows.${verb}`, workflow, id, ...fields })
  return (
    <>
      {(data.status === "failed" || data.status === "stopped") && (
        <RetryButton verb="Retry" question="Retry this execution?" body={body("retry")} />
      )}
      {data.canResume && (
        <MutationButton large verb="Resume" question="Resume this execution?" body={body("resume")}>
          {isOpen
            ? "It will run now. Recorded steps do not run again, and a wait that is not over continues."
            : "It will run again. Recorded steps do not run again, although their compensations have run."}
        </MutationButton>
      )}
      {isOpen && !data.isInterrupting && (
        <MutationButton
          large
          tone="danger"
          verb="Interrupt"
          question="Interrupt this execution?"
          body={body("interrupt")}
        >
          Activities in progress will end normally. It will then interrupt its children and run its compensations.
        </MutationButton>
      )}
      {isOpen && (
        <MutationButton
          large
          tone="danger"
          verb="Interrupt unsafely"
          question="Interrupt this execution and its activities?"
          body={body("interrupt", { unsafe: true })}
        >
          Activities in progress will be interrupted, and what they have done will not be compensated. It will then
          interrupt its children and run the compensations of its recorded steps. If the code does not fit its history,
          compensations may be missing.
        </MutationButton>
      )}
      <MutationButton
        large
        tone="danger"
        verb="Remove"
        question="Remove this execution?"
        body={body("remove", { force: isOpen || hasOpenParent })}
        onSuccess={() => navigate("workflows", { workflow })}
      >
        {isOpen
          ? "It has not finished. It will be permanently deleted, and its compensations will not run. Its callers and " +
            "parents will get a defect. To run the compensations, interrupt it instead."
          : "It will be permanently deleted with its history. Executing the same payload will then start a new execution." +
            (hasOpenParent ? " A parent that has not received its result will get a defect." : "")}{" "}
        Its children keep their results. If a retry of the same job starts it again, it repeats its idempotency keys, so
        a provider does not charge again.
      </MutationButton>
    </>
  )
}
