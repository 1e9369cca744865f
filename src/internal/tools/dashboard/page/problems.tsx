// The parts of a problem that the overview, the server list and a server's page all show.
import type { Operation } from "../api/types.ts"
import { AdminText } from "./adminText.tsx"
import { Badge, StoredText } from "./components.tsx"
import { useIsAllowed } from "./permissions.ts"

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

/** Shows the tag of a problem in separate words, such as "dead letters". */
export const ProblemBadge = ({ tag }: { readonly tag: string }) => (
  <Badge tone={toneOf(tag)}>{tag.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)}</Badge>
)

/** The buttons and pages that replace the CLI commands in a remedy. A button has the operation that it needs. */
const CONTROLS = new Map<string, readonly [label: string, operation?: Operation]>([
  ["messages retry", ["Retry now", "messages.retry"]],
  ["messages dead-letter", ["Dead-letter", "messages.deadLetter"]],
  ["messages remove", ["Remove", "messages.remove"]],
  ["jobs requeue", ["Requeue", "jobs.requeue"]],
  ["jobs remove", ["Remove", "jobs.remove"]],
  ["servers clear-dropped-casts", ["Clear", "servers.clearDroppedCasts"]],
  ["servers unlock", ["Unlock", "servers.unlock"]],
  ["servers kill", ["Kill and delete", "servers.kill"]],
  ["servers cancel-timer", ["Cancel timer", "servers.cancelTimer"]],
  ["servers queue", ["Queue"]],
  ["servers durable-actions", ["Durable actions"]],
  ["jobs keys", ["Keys and limits"]],
  ["workflows keys", ["Keys and limits"]],
  ["processes list", ["Processes"]]
])

/** Says what to do. The words in backticks are CLI commands, and are replaced by the page's controls if it has them. */
export const Remedy = ({ tag, text }: { readonly tag?: string; readonly text: string }) => {
  const isAllowed = useIsAllowed()
  const toControl = (command: string) => {
    const [label, operation] = CONTROLS.get(command) ?? []
    if (label === undefined || (operation !== undefined && !isAllowed(operation))) return undefined
    // An action that blocks others is pending, and the button of a pending job has another name.
    return <b>{tag === "blockedActions" && command === "jobs requeue" ? "Run now" : label}</b>
  }
  return (
    <p class="muted remedy">
      <AdminText text={text} toControl={toControl} />
    </p>
  )
}

const firstLine = (text: string): string => text.trimStart().split("\n", 1)[0]!

/** The first line of an error. It expands to the whole error. */
export const ErrorLine = ({ label, text }: { readonly label: string; readonly text: string }) => (
  <details class="error-line">
    <summary>{firstLine(text)}</summary>
    <StoredText label={label} text={text} />
  </details>
)

/** An error with its stack. */
export const ErrorBlock = ({ label, text }: { readonly label: string; readonly text: string }) => {
  const line = firstLine(text)
  return (
    <pre class="stored error-block" tabIndex={0} role="group" aria-label={label}>
      <strong>{line}</strong>{text.trimStart().slice(line.length)}
    </pre>
  )
}
