/**
 * Reads, for each job type, when its oldest ended job or execution is due to be deleted. A metric reports how far that
 * time is in the past (`store/monitoring/removalGauge.ts`), so that operators notice if the cleanup is stuck or nobody
 * runs it. The retention periods are read from the store, so this needs none of the application's definitions.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { NextRemoval, RemovalSource } from "../../store/monitoring/removalGauge.ts"
import { readWorkers } from "../../store/roles/registry.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { genericModel, getJobKeys } from "../definition/model.ts"
import { labelsOfType } from "../definition/typeNames.ts"
import { DeadRetention, readRetention } from "../storage/manifest.ts"
import { readTypes } from "../storage/typeFamilies.ts"
import { nextRemovalTime } from "./cleaner.ts"

const readNextRemovals = Effect.fnUntraced(function*(tx: Attempt, jobType: Tuple.Element) {
  const keys = getJobKeys(tx.prefix, jobType)
  const [retentionMillis = Infinity, deadRetentionMillis = Infinity] = yield* allReads([
    readRetention(tx, jobType),
    DeadRetention.of(keys).get(tx, [], "snapshot")
  ])
  const model = { ...genericModel(jobType), retentionMillis, deadRetentionMillis }
  const finishedLabel = labelsOfType(jobType).kind === "workflow" ? "executions" : "finishedJobs"
  const finished: NextRemoval = {
    data: finishedLabel,
    owner: jobType,
    dueMillis: yield* nextRemovalTime(tx, keys, model, "finished")
  }
  const dead: NextRemoval = {
    data: "deadJobs",
    owner: jobType,
    dueMillis: yield* nextRemovalTime(tx, keys, model, "dead")
  }
  // A type without a worker keeps its dead jobs on purpose, so they do not count as overdue.
  const areDeadKept = dead.dueMillis <= tx.timeMillis && (yield* readWorkers(tx, jobType)).length === 0
  return areDeadKept ? [finished] : [finished, dead]
})

export const jobRemovals: RemovalSource = {
  data: ["finishedJobs", "deadJobs", "executions"],
  read: Effect.fnUntraced(function*(tx, page) {
    const { cursor, items } = yield* readTypes(tx, page)
    return {
      cursor,
      items: (yield* Effect.forEach(items, (type) => readNextRemovals(tx, type), { concurrency: 8 })).flat()
    }
  })
}
