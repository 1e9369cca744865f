/**
 * The part of `Admin.tenants.problems` that shows projections which fail or lag. A projection consumes a definition's events, and
 * its deletions, which say that a server was killed.
 */
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { plural } from "../display/format.ts"
import { wordingOf } from "../display/publish.ts"
import { command, join, run, say, type Wording } from "../display/wording.ts"
import type { ProjectionRow } from "../servers/projections.ts"
import type { ProblemDraft, Subject } from "../shared/problem.ts"

type Found = ProblemDraft<"failingProjection" | "laggingProjection"> & { readonly subject: Subject }

/** Returns the end of a description, which says whether a process is working on the projection. */
const describeProcess = ({ isActive, obstacle, process }: ProjectionRow): string => {
  if (obstacle === "not running") return ", and no live process runs it"
  if (obstacle === "process late") return `, and its process ${process?.name} may have crashed`
  return isActive && obstacle === undefined && process ? `, while the process ${process.name} is working on it` : ""
}

const adviseOnFailure = (row: ProjectionRow, { attempts, event }: NonNullable<ProjectionRow["lastError"]>): Wording => {
  // A damaged cursor is the only failure without attempts.
  if (attempts === 0) {
    return say`Delete the data that the projection has derived, and ${run("projections.reset")}, which delivers the
      events again. If the projection is no longer needed, ${run("projections.remove")} instead.`
  }
  const resume = row.obstacle === "not running" ? "start a process that provides its layer" : run("projections.retry")
  return join([
    say`Fix the cause of the error, and ${resume}.`,
    row.obstacle !== "not running" && wordingOf(row, "explanation"),
    event && say`To continue without the ${event.isDeletion ? "deletion" : "event"}, ${run("projections.skip")} with
      the cursor ${event.cursor}.`
  ])
}

/** An event that was emitted until `cutoffMillis` should have been consumed by now. */
export const projectionProblems = (row: ProjectionRow, cutoffMillis: number): ReadonlyArray<Found> => {
  const { definition, lastError, name, obstacle, oldestPendingAt: startedAt } = row
  const subject = { _tag: "Projection", definition, name } as const
  if (lastError !== undefined) {
    const { attempts, event, hasStopped, message } = lastError
    const kind = event?.isDeletion ? "deletion" : "event"
    const source = event && `${definition} ${event.tuid.text}: the ${kind} ${event.cursor} failed: `
    const progress = hasStopped ? "has stopped" : "does not advance"
    return [{
      _tag: "failingProjection",
      subject,
      description: `The projection has ${plural(attempts, "failed attempt")} and ${progress}${describeProcess(row)}.`,
      startedAt: startedAt ?? lastError.at,
      remedy: adviseOnFailure(row, lastError),
      error: sanitizeText((source ?? "") + message)
    }]
  }
  if (startedAt === undefined || startedAt.epochMilliseconds > cutoffMillis) return []
  return [{
    _tag: "laggingProjection",
    subject,
    description: `The projection has old events to consume${describeProcess(row)}.`,
    startedAt,
    remedy: obstacle === "not running"
      ? say`Start a process that provides its layer. If it is no longer needed, ${run("projections.remove")}.`
      : join([
        say`Watch its lag with ${command("projections.list")}.`,
        wordingOf(row, "explanation") ?? "If the lag grows, its handler hangs or is too slow."
      ])
  }]
}
