/**
 * An eager start adds a job that is already leased to a worker of this process. That saves the transaction of a claim,
 * so a new workflow execution or a durable action can begin right after its commit. It is allowed only while the worker has
 * a free slot and its latest claim has left no due job behind, so it cannot starve the queue.
 *
 * Owner: the transaction attempt owns the worker's slot until it ends. After the commit, the worker owns the job.
 *
 * 1. The job has an ordinary lease. If this process is killed, or never learns the commit's result, the lease expires.
 * 2. The queue had no due job, so a job that loses its lease goes to the head of the queue.
 * 3. The start knows what it has written, so it can predict what the job's end will read (`predictedEnds.ts`).
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import type { Prediction } from "../../store/transaction/reads/speculation.ts"
import type { JobScope } from "../definition/model.ts"
import { FIRST_ORDER } from "../storage/commitOrder.ts"
import { writeJob } from "../storage/indexes.ts"
import { type Job, makeJob } from "../storage/job.ts"
import { leaseRecords, makeFencingToken, ownLease } from "../storage/leaseRecords.ts"
import { countOnCommit } from "../storage/metrics.ts"
import type { StoredJobRow } from "../storage/row.ts"
import * as Settings from "../storage/settings.ts"
import type { Worker } from "./worker.ts"

export interface EagerJob {
  /** The decoded form of the row's data. */
  readonly data: unknown
  /** What the job's type will read at the job's end. Without it, the end is not predicted. */
  readonly endReads?: ReadonlyArray<Prediction> | undefined
  /**
   * Whether the handler lets other fibers run before it starts. Otherwise it starts within the commit's hooks, and
   * whoever waits for that commit also waits while the handler computes.
   */
  readonly yieldsFirst?: boolean
}

/** Returns what the end of a job will read, if the store can make use of that. For `onCommit` hooks. */
const predictEnd = (
  { keys, tx }: JobScope,
  id: Tuple.Element,
  endReads: EagerJob["endReads"]
): ReadonlyArray<Prediction> | undefined => {
  if (endReads === undefined || tx.driver.speculativeReads === undefined) return undefined
  const lease = leaseRecords(tx).committedValue(keys, ownLease(id))
  return lease && [
    { range: singleKeyRange(keys.job(id)), value: tx.applyWrites(keys.job(id), undefined) },
    { range: singleKeyRange(keys.ownLease(id)), value: lease },
    ...endReads
  ]
}

/**
 * Adds a job that does not exist. Writes nothing and returns `undefined` if it must go through the
 * queue. `onDone` is called when the handler has ended, or the worker has given up the job.
 */
export const startEagerly = Effect.fnUntraced(function*(
  worker: Worker<unknown>,
  jobScope: JobScope,
  id: Tuple.Element,
  pending: StoredJobRow,
  onDone: (() => void) | undefined,
  { data, endReads, yieldsFirst = false }: EagerJob = { data: null }
): Effect.fn.Return<Job<unknown> | undefined> {
  const { model, tx } = jobScope
  const settings = yield* Settings.read(jobScope)
  // Only a claim checks limits.
  const mayBeLimited = Settings.mayBeLimited(model, settings, pending.concurrencyKey !== undefined)
  if (settings.isPaused || mayBeLimited || !worker.canStartEagerly) return undefined
  const run = worker.reserveSlot(tx)
  const token = makeFencingToken(tx, 0)
  const row: StoredJobRow = {
    ...pending,
    state: "running",
    token,
    attempts: 1,
    revision: 1,
    order: FIRST_ORDER,
    progressAt: tx.timeMillis
  }
  const job = makeJob(model.type, id, token, row, data)
  writeJob(jobScope, id, undefined, row)
  tx.onCommit.push(() => {
    const options = { endReads: predictEnd(jobScope, id, endReads), yieldsFirst }
    run({ job, row, isRoundRobin: false }, settings.leaseTimeoutMillis, onDone, options)
  })
  yield* countOnCommit(tx, model.type, "claimed", 1)
  return job
})
