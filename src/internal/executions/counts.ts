/**
 * Counts a workflow's executions by status without reading them. Each change of status adds to one counter with the key
 * `[from, to]`, so the count of a status is what has entered it minus what has left it. The additions and the reads
 * cause no conflicts.
 *
 * The counters outlive all executions, so they are stored with the workflow's job type, like its other lasting rows.
 * That type's own counters cannot serve: a job does not say how its execution ended, and a suspended one may have none.
 */
import * as Effect from "effect/Effect"
import { JobType } from "../jobs/definition/layout.ts"
import type { JobScope } from "../jobs/definition/model.ts"
import * as Key from "../store/table/key.ts"
import * as Table from "../store/table/table.ts"
import * as Value from "../store/table/value.ts"
import { type State, STATUSES } from "./layout.ts"

type Status = State["status"]

export const StatusChanges = Table.make(JobType, "executions", {
  key: [Key.oneOf("from", [...STATUSES, "none"]), Key.oneOf("to", [...STATUSES, "none"])],
  value: Value.counter,
  about: "For a workflow, the number of changes between two statuses of its executions.",
  isHot: true
})

/** `undefined` means that the execution does not exist. */
export const countChange = ({ keys, tx }: JobScope, from: Status | undefined, to: Status | undefined): void =>
  StatusChanges.of(keys).add(tx, [from ?? "none", to ?? "none"], 1)

export const countExecutions = ({ keys, tx }: JobScope): Effect.Effect<Record<Status, number>> =>
  Effect.map(StatusChanges.of(keys).range(tx, { snapshot: true }), (rows) => {
    const counts = { running: 0, suspended: 0, stopped: 0, succeeded: 0, failed: 0, interrupted: 0 }
    for (const { key: [from, to], value } of rows.filter(Table.isIntact)) {
      if (from !== "none") counts[from] -= value
      if (to !== "none") counts[to] += value
    }
    return counts
  })
