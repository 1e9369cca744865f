/**
 * A worker's side of the leases of its running jobs: renewing them, and deleting them when the jobs have ended. Leases
 * are stored in _lease records_. Each is a row with a list of job ids and one heartbeat, so that one write renews many
 * jobs (`storage/leaseRecords.ts`). When a heartbeat stops, the rescuer finds the jobs through that list. A running job
 * that no record lists would therefore never be rescued.
 *
 * So a job is dropped from a record only if the job's own row shows that it no longer runs under that lease. What the
 * worker remembers is not enough: it may have finished the job in a commit that the store then lost in a failover.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { elementToMapKey, type JobScope } from "../definition/model.ts"
import {
  abandonedLease,
  coversRun,
  type LeaseName,
  leaseNameOf,
  leaseRecords,
  Leases
} from "../storage/leaseRecords.ts"
import { isLeasedWith } from "../storage/load.ts"
import { JobRows, type StoredJobRow } from "../storage/row.ts"

/** A job that this worker runs, with the fencing token that it got for this attempt. */
interface HeldJob {
  readonly job: { readonly id: Tuple.Element }
  readonly token: Uint8Array
}

/** A lease record, and those of its jobs that the worker holds. */
export interface HeldRecord<J extends HeldJob> {
  readonly name: LeaseName
  /** The jobs that the record has named at the claim. */
  readonly jobIds: Array<Tuple.Element>
  readonly jobs: Set<J>
}

/**
 * Returns the key of a job's record in a worker's map. A token alone does not, because the jobs that one transaction
 * starts without a claim all have the same token.
 */
export const recordKeyOf = ({ job, token }: HeldJob): string => {
  const [kind, name] = leaseNameOf(job.id, token)
  return kind === "job" ? Bytes.toLatin1(token) + elementToMapKey(job.id) : Bytes.toLatin1(name as Uint8Array)
}

/** Returns the keys that the transactions below read. */
export const keysOfRecord = (
  { keys }: JobScope,
  { jobIds, name }: Omit<HeldRecord<HeldJob>, "jobs">
): ReadonlyArray<Uint8Array> => [
  Leases.of(keys).pack(name),
  ...jobIds.map((id) => keys.job(id))
]

/**
 * Reads without a conflict. A job that has stopped running never continues under the same token, and it is harmless if
 * a record still lists a job that stops during this transaction.
 */
const readRow = ({ keys, tx }: JobScope, id: Tuple.Element) => JobRows.of(keys).read(tx, [id], "snapshot")

/**
 * Returns the jobs among `jobIds` that, according to their rows, still run under this record. A job with a damaged row
 * is included, without a token.
 */
const findStillRunning = Effect.fnUntraced(function*(jobScope: JobScope, name: LeaseName, jobIds: Tuple.Tuple) {
  const stillRunning: Array<{ readonly id: Tuple.Element; readonly token: Uint8Array | undefined }> = []
  for (const id of jobIds) {
    const row = yield* readRow(jobScope, id)
    const token = row?.value?.token
    if (row?.damage !== undefined || coversRun(name, token)) stillRunning.push({ id, token })
  }
  return stillRunning
})

/**
 * Renews a record for those of `jobs` that are still leased, and returns the row of each, or `undefined` if its lease is lost.
 * A job that still runs in the store but that the worker has given up moves to a record that nobody renews.
 */
export const renewRecord = Effect.fnUntraced(
  function*(jobScope: JobScope, name: LeaseName, jobs: ReadonlyArray<HeldJob>) {
    const { keys, tx } = jobScope
    const records = leaseRecords(tx)
    const { jobIds } = yield* records.load(keys, name)
    const rows = yield* checkLeases(jobScope, jobs)
    const leasedIds = jobs.flatMap(({ job }, index) => rows[index] === undefined ? [] : [job.id])
    if (leasedIds.length === 0) return rows
    const leased = new Set(leasedIds.map(elementToMapKey))
    const others = yield* findStillRunning(jobScope, name, jobIds.filter((id) => !leased.has(elementToMapKey(id))))
    for (const { id, token } of others) {
      if (token === undefined) leasedIds.push(id)
      else records.renew(keys, abandonedLease(token), [id])
    }
    records.renew(keys, name, leasedIds)
    return rows
  }
)

/** Returns the row of each job, or `undefined` if its lease is lost. */
export const checkLeases = (
  jobScope: JobScope,
  jobs: ReadonlyArray<HeldJob>
): Effect.Effect<ReadonlyArray<StoredJobRow | undefined>> =>
  Effect.forEach(
    jobs,
    ({ job, token }) =>
      Effect.mapEager(readRow(jobScope, job.id), (row) => isLeasedWith(row?.value, token) ? row.value : undefined)
  )

/**
 * Deletes a shared record whose jobs the worker no longer holds. Those that still run in the store stay in it, and expire.
 */
export const closeRecord = Effect.fnUntraced(function*(jobScope: JobScope, name: LeaseName) {
  const records = leaseRecords(jobScope.tx)
  const { jobIds } = yield* records.load(jobScope.keys, name)
  const stillRunning = yield* findStillRunning(jobScope, name, jobIds)
  if (stillRunning.length < jobIds.length) records.keepOnly(jobScope.keys, name, stillRunning.map(({ id }) => id))
})
