// The parts of a problem that the overview, the server list and a server's page all show.
import { useContext } from "preact/hooks"
import { Badge, StoredText } from "./components.tsx"
import { CanWrite } from "./mutationButton.tsx"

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

/** The buttons and pages that replace the CLI commands in a remedy. */
const CONTROLS = new Map([
  ["messages retry", "Retry now"],
  ["messages dead-letter", "Dead-letter"],
  ["messages remove", "Remove"],
  ["jobs requeue", "Requeue"],
  ["jobs remove", "Remove"],
  ["servers clear-dropped-casts", "Clear"],
  ["servers unlock", "Unlock"],
  ["servers kill", "Kill and delete"],
  ["servers queue", "Queue"],
  ["jobs keys", "Keys and limits"],
  ["workflows keys", "Keys and limits"],
  ["processes list", "Processes"]
])

/** Says what to do. The words in backticks are CLI commands, and are replaced by the page's controls if it has them. */
export const Remedy = ({ tag, text }: { readonly tag?: string; readonly text: string }) => {
  const canWrite = useContext(CanWrite)
  const toCommand = (command: string, key: number) => {
    // An action that blocks others is pending, and the button of a pending job has another name.
    const control = tag === "blockedActions" && command === "jobs requeue" ? "Run now" : CONTROLS.get(command)
    return canWrite && control !== undefined ? <b key={key}>{control}</b> : <code key={key}>{command}</code>
  }
  return (
    <p class="muted remedy">{text.split("`").map((part, index) => index % 2 === 1 ? toCommand(part, index) : part)}</p>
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
