// The parts of a problem that the overview, the server list and a server's page all show.
import { summarizeError } from "../../admin/display/errorSummary.ts"
import { isStuckReason } from "../../admin/display/urgency.ts"
import type { ProblemsPage } from "../queries/overview.ts"
import { AdminText, wordsOf } from "./adminText.tsx"
import { Badge, StoredText } from "./components.tsx"
import { button, type Controls } from "./controls.ts"
import { describeSubject } from "./links.tsx"
import { routeUrl } from "./route.ts"

/** The problems in which something is slow or waiting, and nothing has failed. */
const WARNINGS = new Set([
  "blockedVacuum",
  "overloaded",
  "oldMessage",
  "lateTimers",
  "overdueRemoval",
  "longLock",
  "slowJob",
  "slowActivity",
  "blocked",
  "laggingProjection",
  "pausedJobs",
  "pausedTenant",
  "overdueJobs"
])

export const toneOf = (tag: string) => WARNINGS.has(tag) ? "warn" : "bad"

/** Returns the tag of a problem in separate words, such as "dead letters". */
export const problemName = (tag: string): string => tag.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)

export const ProblemBadge = ({ tag }: { readonly tag: string }) => <Badge tone={toneOf(tag)}>{problemName(tag)}</Badge>

/** The views that list the subjects of a kind of problem, whatever contains them. */
const VIEW_OF_KIND: Readonly<Record<string, string>> = {
  blockedBackfill: "indexes",
  changedIndex: "indexes",
  failingProjection: "projections",
  laggingProjection: "projections",
  overdueSchedule: "schedules",
  unreadyProcess: "processes",
  blockedVacuum: "processes"
}

/** Returns the URL of the list that has all subjects of a kind of problem. */
export const problemListUrl = ({ _tag, owner }: ProblemsPage["totals"][number]): string => {
  if (_tag in VIEW_OF_KIND) return routeUrl(VIEW_OF_KIND[_tag]!)
  if (owner === undefined) return _tag === "deadJobs" ? routeUrl("work", { of: "deadJobs" }) : routeUrl("jobs")
  if (owner._tag === "Definition" && isStuckReason(_tag)) {
    return routeUrl("servers", { definition: owner.definition, problem: _tag })
  }
  if (_tag === "slowJob") return `${describeSubject(owner).url}&state=running`
  return `${describeSubject(owner).url}${_tag === "stoppedExecution" ? "&status=stopped" : ""}`
}

/** An action that blocks others is pending, and the button of a pending job has another name. */
const OF_BLOCKED_ACTION: Controls = { "jobs.requeue": button("Run now") }

const OF_OTHER_PROBLEMS: Controls = { "durableActions.requeueAll --tuid TUID": button("Requeue all actions") }

/** Says what to do, with the names of the page's controls. */
export const Remedy = ({ problem }: { readonly problem: { readonly _tag?: string; readonly remedy: string } }) => (
  <p class="muted remedy">
    <AdminText
      text={wordsOf(problem, "remedy")}
      controls={problem._tag === "blockedActions" ? OF_BLOCKED_ACTION : OF_OTHER_PROBLEMS}
    />
  </p>
)

/** An error in one line. It expands to the whole error. */
export const ErrorLine = ({ label, text }: { readonly label: string; readonly text: string }) => (
  <details class="error-line">
    <summary>{summarizeError(text)}</summary>
    <StoredText label={label} text={text} />
  </details>
)

/** An error with its stack. */
export const ErrorBlock = ({ label, text }: { readonly label: string; readonly text: string }) => {
  const line = text.trimStart().split("\n", 1)[0]!
  return (
    <pre class="stored error-block" tabIndex={0} role="group" aria-label={label}>
      <strong>{line}</strong>{text.trimStart().slice(line.length)}
    </pre>
  )
}
