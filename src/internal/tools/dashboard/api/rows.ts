/** Converts the results of `Admin` to the rows that several pages share. In a row, a stored value is a string. */
import type * as Admin from "../../../../Admin.ts"
import type { JobRef, Problem, ProblemKind, ServerRow } from "./types.ts"

/** Maximum number of job types that a page lists. */
export const MAX_JOB_TYPES = 200

/** Maximum number of stuck servers per definition, and of other subjects per kind. */
export const MAX_SUBJECTS = 25

/** The problems in which something is slow or waiting, and nothing has failed. */
const WARNINGS: ReadonlySet<string> = new Set([
  "blockedVacuum",
  "oldMessage",
  "longLock",
  "paused",
  "laggingProjection",
  "pausedJobs",
  "overdueJobs"
])

/** The label of a problem is its tag in separate words, such as "dead letters". */
const toProblemKind = (name: string): ProblemKind => ({
  name,
  label: name.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`),
  isError: !WARNINGS.has(name)
})

export const toJobRef = ({ id, type }: Pick<Admin.JobRow, "type" | "id">): JobRef => ({ type: type.text, id: id.text })

export const toProblem = (
  { _tag, description, error, job, messageId, remedy, startedAt }: Admin.Problem<string>
): Problem => ({
  kind: toProblemKind(_tag),
  description,
  remedy,
  error,
  messageId,
  startedAt: startedAt?.epochMilliseconds,
  job: job && toJobRef(job)
})

export const toServerRow = (row: Admin.ServerRow): ServerRow => ({
  tuid: row.tuid.text,
  definition: row.definition,
  waiting: row.queueLength,
  oldestAt: row.oldestAt?.epochMilliseconds,
  attempts: row.attempts,
  lockedAt: row.lock?.acquiredAt.epochMilliseconds,
  dead: row.deadLetters,
  timers: row.timers,
  problems: row.stuck.map(toProblemKind)
})

const formatJson = (value: unknown): string =>
  JSON.stringify(value, (_key, item) => typeof item === "bigint" ? String(item) : item, 2) ?? "undefined"

/** Formats a stored value, or the reason why it is not shown. */
export const formatValue = (value: Admin.Value): string => {
  switch (value._tag) {
    case "Shown":
      return `${formatJson(value.value)}${value.isTruncated ? `\n… truncated from ${value.bytes} bytes` : ""}`
    case "Hidden":
      return `hidden, ${value.bytes} bytes: ${value.reason}`
    case "Unreadable":
      return `unreadable, ${value.bytes} bytes: ${value.problem}`
    case "TooLarge":
      return `too large to show: ${value.bytes} bytes`
  }
}
