/** Reads when the oldest ended job or execution of each type expires, for monitoring. It needs no definition. */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { NextRemoval, RemovalSource } from "../../store/monitoring/removalGauge.ts"
import { readWorkers } from "../../store/processes/registry.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { genericModel, getJobKeys } from "../definition/model.ts"
import { labelsOfType } from "../definition/typeNames.ts"
import { DeadRetention, readRetention } from "../storage/manifest.ts"
import { readTypes } from "../storage/typeFamilies.ts"
import { nextRemovalTime } from "./cleaner.ts"

const readType = Effect.fnUntraced(function*(tx: Attempt, owner: Tuple.Element) {
  const keys = getJobKeys(tx.prefix, owner)
  const [retentionMillis = Infinity, deadRetentionMillis = Infinity] = yield* allReads([
    readRetention(tx, owner),
    DeadRetention.of(keys).get(tx, [], "snapshot")
  ])
  const model = { ...genericModel(owner), retentionMillis, deadRetentionMillis }
  const data = labelsOfType(owner).kind === "workflow" ? "executions" : "finishedJobs"
  const finished: NextRemoval = { data, owner, dueMillis: yield* nextRemovalTime(tx, keys, model, "finished") }
  const dead: NextRemoval = { data: "deadJobs", owner, dueMillis: yield* nextRemovalTime(tx, keys, model, "dead") }
  // A type without a worker keeps its dead jobs.
  const areDeadKept = dead.dueMillis <= tx.timeMillis && (yield* readWorkers(tx, owner)).length === 0
  return areDeadKept ? [finished] : [finished, dead]
})

export const jobRemovals: RemovalSource = {
  data: ["finishedJobs", "deadJobs", "executions"],
  read: Effect.fnUntraced(function*(tx, page) {
    const { cursor, items } = yield* readTypes(tx, page)
    return { cursor, items: (yield* Effect.forEach(items, (type) => readType(tx, type), { concurrency: 8 })).flat() }
  })
}
