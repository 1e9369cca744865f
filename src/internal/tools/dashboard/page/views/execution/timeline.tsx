// The timeline of an execution: one page of its recorded steps, and then those that are open, as bars on one time axis.
// Each row also has its times as text, for screen readers and because the axis can be shortened.
import { useLayoutEffect, useRef, useState } from "preact/hooks"
import { CUT_OFF_ADVICE, formatOutcome } from "../../../../admin/display/steps.ts"
import type { Responses } from "../../../api/types.ts"
import { queryPath, usePolled } from "../../api.ts"
import {
  Badge,
  Card,
  Countdown,
  Loading,
  Pager,
  RelativeTime,
  StaleWarning,
  StoredText,
  type Tone
} from "../../components.tsx"
import { executionName } from "../../executionName.ts"
import { absoluteTime, duration, preview, relative } from "../../format.ts"
import { ErrorLine } from "../../problems.tsx"
import { routeUrl } from "../../route.ts"
import { type ExecutionPage, type Exit, exitText, isFinished, type Step } from "./shared.ts"
import { makeTimeAxis, type TimeAxis } from "./timeAxis.ts"

const MAX_STEPS = 1_000

/** The start of its id names a child whose key is hidden. */
const SHORT_ID_LENGTH = 8

const TONES: Readonly<Record<Exit["outcome"], Tone>> = {
  succeeded: "good",
  failed: "bad",
  died: "bad",
  interrupted: "warn"
}

/** A row of the timeline: the attempts of an activity in their order, or one other step. */
type Attempts = ReadonlyArray<Step>

/** Identifies the row of a step. Two sleeps can have the same name, and a call has the row of the wait for its reply. */
const rowKey = ({ call, childId, kind, name, startedAt }: Step): string =>
  JSON.stringify([kind, call?.name ?? name, childId, kind === "sleep" && startedAt])

/** An open step can also be recorded, and may have ended since `open` was read. Its record then replaces it. */
const toRows = (recorded: ReadonlyArray<Step>, open: ReadonlyArray<Step>): ReadonlyArray<Attempts> =>
  Array.from(Map.groupBy([...open, ...recorded], rowKey).values(), (steps) => {
    const byAttempt = new Map(steps.map((step) => [step.attempt ?? 1, step]))
    return [...byAttempt].sort(([a], [b]) => a - b).map(([, step]) => step)
  }).sort(([a], [b]) => a!.startedAt - b!.startedAt || (a!.endedAt ?? Infinity) - (b!.endedAt ?? Infinity))

/** An activity that the engine repeats by itself has no step until it ends, so its failure stands for that step. */
const listFailing = ({ failures }: ExecutionPage): ReadonlyArray<Step> =>
  failures.filter(({ hasEnded }) => !hasEnded).map(({ attempt, firstFailedAt: startedAt, name }) =>
    ({ kind: "activity", name, attempt, startedAt }) as Step
  )

const isOf = (step: Step) => ({ attempt, name }: Pick<Step, "attempt" | "name">): boolean =>
  step.kind === "activity" && step.name === name && step.attempt === attempt

/** Returns when a step has ended. An open step lasts until now, or until the end of its execution. */
const endOf = ({ endedAt, startedAt }: Step, data: ExecutionPage): number =>
  Math.max(startedAt, endedAt ?? (isFinished(data) ? data.updatedAt : data.now))

export const Timeline = ({ cursor, data, withoutChildren }: {
  readonly data: ExecutionPage
  readonly cursor: string | undefined
  /** It is `undefined` while the children are being counted. */
  readonly withoutChildren: boolean | undefined
}) => {
  const { id, workflow } = data
  const path = queryPath("workflows.steps", { workflow, id, cursor, withoutChildren, limit: MAX_STEPS })
  const { data: page, failed } = usePolled<Responses["workflows.steps"]>(
    withoutChildren === undefined ? undefined : path
  )
  const open = [...data.activities, ...data.waits].filter(({ kind }) => !withoutChildren || kind !== "child")
  // An activity that was cut off can run again under its name.
  const recorded = (page?.items ?? []).filter((step) => !step.isCutOff || !data.activities.some(isOf(step)))
  const hasSteps = recorded.length + open.length + data.failures.length > 0
  return (
    <Card
      title="Timeline"
      note={`from ${absoluteTime(data.startedAt)}${withoutChildren ? ", without the children" : ""}`}
      pageKey={cursor ?? ""}
    >
      {page === undefined ? <Loading failed={failed} /> : <StaleWarning failed={failed} />}
      {page && hasSteps
        ? <Chart data={data} recorded={recorded} open={open} />
        : page && <p class="empty">No step has been recorded.</p>}
      {recorded.some(({ isCutOff }) => isCutOff) && <p class="pager muted" role="note">{CUT_OFF_ADVICE}</p>}
      {page && (cursor ?? page.cursor) && (
        <Pager
          first={cursor && routeUrl("execution", { workflow, id })}
          next={page.cursor && routeUrl("execution", { workflow, id, cursor: page.cursor })}
        >
          The pages divide the steps by kind and name, so the latest step can be on any page.
        </Pager>
      )}
    </Card>
  )
}

const Chart = ({ data, open, recorded }: {
  readonly data: ExecutionPage
  readonly recorded: ReadonlyArray<Step>
  readonly open: ReadonlyArray<Step>
}) => {
  const rows = toRows(recorded, [...listFailing(data), ...open])
  const instants = rows.flat().flatMap((step) => [step.startedAt, endOf(step, data)])
  const axis = makeTimeAxis(data.startedAt, [...instants, isFinished(data) ? data.updatedAt : data.now])
  const openKeys = new Set(open.map(rowKey))
  const lists = Map.groupBy(rows, (attempts) => {
    const last = attempts.at(-1)!
    if (last.exit !== undefined || !openKeys.has(rowKey(last))) return "Steps"
    return last.kind === "activity" ? "Activities in progress" : "Waits"
  })
  // One gradient shades the gaps in all rows, so that the number of elements does not depend on the number of gaps.
  const shades = axis.gaps.map(([left, right]) => `#0000 0 ${left}%, var(--gap) 0 ${right}%, `).join("")
  // An execution that has not succeeded is opened for its latest step, which a long list would hide. A slow store returns
  // only some steps at first, so the list stays at its end until the operator scrolls up.
  const timeline = useRef<HTMLDivElement>(null)
  const previousHeight = useRef(0)
  useLayoutEffect(() => {
    const steps = timeline.current!.querySelector("ol")
    if (steps === null || data.status === "succeeded") return
    if (steps.scrollTop + steps.clientHeight >= previousHeight.current - 1) steps.scrollTop = steps.scrollHeight
    previousHeight.current = steps.scrollHeight
  }, [rows.length])
  return (
    <div ref={timeline} class="timeline" style={{ "--gaps": `linear-gradient(to right, ${shades}#0000 0 100%)` }}>
      <Axis axis={axis} endsNow={!isFinished(data)} />
      {(["Steps", "Activities in progress", "Waits"] as const).filter((label) => lists.has(label)).map((label) => (
        <div key={label} class="timeline-list">
          {label === "Steps" ? null : <h3>{label}</h3>}
          <ol aria-label={label} tabIndex={0}>
            {lists.get(label)!.map((row) => <Row key={rowKey(row[0]!)} attempts={row} axis={axis} data={data} />)}
          </ol>
        </div>
      ))}
    </div>
  )
}

const Axis = ({ axis, endsNow }: { readonly axis: TimeAxis; readonly endsNow: boolean }) => (
  <div class="timeline-axis" aria-hidden="true">
    <span class="timeline-name">{axis.gaps.length === 0 ? "" : "Shaded times are shortened"}</span>
    <span class="timeline-ticks">
      {axis.ticks.map(({ isMinor, label, left }) => (
        <span key={left} class={isMinor ? "minor" : ""} style={{ left: `${left}%` }}>
          {endsNow && Math.round(left) === 100 ? "now" : label}
        </span>
      ))}
    </span>
  </div>
)

const outcomeOf = (step: Step, data: ExecutionPage): { label: string; tone: Tone } => {
  const { exit, kind } = step
  if (exit !== undefined) return { label: formatOutcome(step), tone: step.isUntaken ? "plain" : TONES[exit.outcome] }
  if (data.failures.some(isOf(step)) && !data.activities.some(isOf(step))) return { label: "failed", tone: "bad" }
  if (isFinished(data)) return { label: "unfinished", tone: "plain" }
  if (step.call?.waitsFor === "requeue") return { label: "dead letter", tone: "bad" }
  return { label: kind === "activity" ? "running" : "waiting", tone: "busy" }
}

/** Only the time of its completion is stored for a deferred that has ended, and not the start of the wait. */
const isInstant = ({ exit, kind }: Step): boolean => kind === "patch" || (kind === "deferred" && exit !== undefined)

/** Says when an open sleep is due, when an instant was, or how long the attempts of any other step have taken. */
const formatRowTime = (attempts: Attempts, data: ExecutionPage): string => {
  const last = attempts.at(-1)!
  const isOpen = last.exit === undefined && !isFinished(data)
  if (isOpen && last.deadlineAt !== undefined) return `due ${relative(last.deadlineAt, data.now)}`
  return isInstant(last) ? relative(last.startedAt, data.now) : duration(endOf(last, data) - attempts[0]!.startedAt)
}

const formatStart = ({ startedAt }: Step, data: ExecutionPage): string =>
  `${duration(startedAt - data.startedAt)} after the start, on ${absoluteTime(startedAt)}`

const Row = ({ attempts, axis, data }: {
  readonly attempts: Attempts
  readonly axis: TimeAxis
  readonly data: ExecutionPage
}) => {
  const last = attempts.at(-1)!
  const { attempt = 1, call, childId: id, childIdempotencyKey: idempotencyKey, kind, mailbox, name } = last
  const { label, tone } = outcomeOf(last, data)
  const failure = data.failures.find((each) => kind === "activity" && each.name === name)
  const start = formatStart(attempts[0]!, data)
  return (
    <li>
      <span class="timeline-name">
        <span class="muted">{mailbox ? "mailbox" : kind}</span> {id === undefined ?
          <span class="mono">{mailbox ? `${mailbox.name}, value ${mailbox.number}` : call?.name ?? name}</span> :
          (
            <a class="mono" href={routeUrl("execution", { workflow: name, id })}>
              {name} {executionName({ id: `${id.slice(0, SHORT_ID_LENGTH)}…`, idempotencyKey })}
            </a>
          )}
        {call && (
          <span class="muted">
            {`: ${call.tag} to `}
            <a class="mono" href={routeUrl("server", { definition: call.definition, tuid: call.tuid.text })}>
              {call.definition} {call.tuid.text}
            </a>
          </span>
        )}
        {attempt > 1 ? <span class="muted">{` attempt ${attempt}`}</span> : null}
      </span>
      <span class="timeline-track" role="img" title={start} aria-label={start}>
        {attempts.map((step) => {
          const left = axis.position(step.startedAt)
          return (
            <span
              key={step.attempt}
              class={`timeline-bar ${outcomeOf(step, data).tone}${isInstant(step) ? " instant" : ""}`}
              style={{ left: `${left}%`, width: `${axis.position(endOf(step, data)) - left}%` }}
            />
          )
        })}
      </span>
      <span class="timeline-time muted" title={absoluteTime(last.deadlineAt ?? last.endedAt ?? last.startedAt)}>
        {formatRowTime(attempts, data)}
      </span>
      <span class="timeline-outcome">
        <Badge tone={tone}>{label}</Badge>
      </span>
      {failure && <Failure failure={failure} now={data.now} />}
      <Results attempts={attempts} data={data} />
    </li>
  )
}

const Failure = ({ failure: { count, error, lastFailedAt, name, nextAttemptAt }, now }: {
  readonly failure: ExecutionPage["failures"][number]
  readonly now: number
}) => (
  <div class="timeline-failure">
    Failed {count === 1 ? "once," : `${count} times, last`} <RelativeTime at={lastFailedAt} now={now} />.
    {nextAttemptAt !== undefined && (
      <>
        {" "}Next attempt <Countdown at={nextAttemptAt} now={now} past="now" />.
      </>
    )}
    <ErrorLine label={`Latest error of ${name}`} text={error} />
  </div>
)

/** Shows the latest result in one line, and expands to those of all attempts. They are rendered only then. */
const Results = ({ attempts, data }: { readonly attempts: Attempts; readonly data: ExecutionPage }) => {
  const [isOpen, setOpen] = useState(false)
  const latest = attempts.findLast(({ exit }) => exitText(exit) !== "")
  if (latest === undefined && attempts.length === 1) return null
  const formatAttempt = (step: Step) =>
    `Attempt ${step.attempt}: ${outcomeOf(step, data).label}, ${formatRowTime([step], data)}. ` +
    `It began ${formatStart(step, data)}.\n${exitText(step.exit)}`.trimEnd()
  // A stack would push the cause out of the line.
  const { defect, value } = latest?.exit ?? {}
  const prefix = latest === attempts.at(-1) ? "" : "Earlier: "
  return (
    <details onToggle={({ currentTarget }) => setOpen(currentTarget.open)}>
      <summary class="mono muted">{latest ? prefix + preview(exitText({ defect, value })) : "All attempts"}</summary>
      {isOpen && (
        <StoredText
          label={`Result of ${attempts[0]!.name}`}
          text={attempts.length === 1 ? exitText(latest?.exit) : attempts.map(formatAttempt).join("\n\n")}
        />
      )}
    </details>
  )
}
