/**
 * Loads the rows of jobs. The functions differ in what a damaged row does, and in which concurrent changes make the
 * caller conflict.
 *
 * Every write by the owner of a lease first reads the job's row and compares the fencing token (`isLeasedWith`). An owner
 * that has lost the lease writes nothing.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { readExistence } from "../../store/transaction/reads/existence.ts"
import { damagedRowError, Halt, JobNotFound } from "../definition/errors.ts"
import type { JobKeys } from "../definition/layout.ts"
import { checkId, type JobScope } from "../definition/model.ts"
import { hasOwnLease, leaseRecords, ownLease } from "./leaseRecords.ts"
import { chunkKeys, JobRows, sizeOf, type StoredJobRow } from "./row.ts"

/**
 * Loads a job's row, and the lease record that the end of its run deletes. Returns `"unreadable"` for a damaged row, so that bulk
 * operations can skip the job without modifying it.
 */
export const tryLoad = (
  { keys, tx }: JobScope,
  id: Tuple.Element
): Effect.Effect<StoredJobRow | undefined | "unreadable"> =>
  Effect.flatMapEager(tx.get(keys.job(id)), (bytes): Effect.Effect<StoredJobRow | undefined | "unreadable"> => {
    if (bytes === undefined) return Effect.undefined
    const row = JobRows.value.decode(bytes)
    if (row === undefined) return Effect.succeed("unreadable" as const)
    return hasOwnLease(row.token)
      ? Effect.mapEager(leaseRecords(tx).load(keys, ownLease(id)), () => row)
      : Effect.succeed(row)
  })

/**
 * Prefetches the rows of jobs that will be loaded one by one. This saves round trips to a remote store. It leaves out the
 * rows that the transaction has written, such as that of a server's next durable action, because loading those reads nothing.
 */
export const prefetchRows = ({ keys, tx }: JobScope, ids: () => ReadonlyArray<Tuple.Element>): Effect.Effect<void> =>
  tx.prefetch(() => ids().map((id) => keys.job(id)).filter((key) => !tx.hasSet(key)))

/** Returns the keys that a lease owner's operation reads. Without a token, the job is taken to have its own lease record. */
export const leasedKeys = (keys: JobKeys, id: Tuple.Element, token?: Uint8Array): ReadonlyArray<Uint8Array> =>
  token === undefined || hasOwnLease(token) ? [keys.job(id), keys.ownLease(id)] : [keys.job(id)]

/**
 * Prefetches the rows of jobs, and then the separately stored large data of as many as fit in `maxBytes`. That should be
 * the amount at which the caller stops reading, because each further job costs a round trip.
 */
export const prefetchData = (
  jobScope: JobScope,
  ids: () => ReadonlyArray<Tuple.Element>,
  maxBytes: number
): Effect.Effect<void> => {
  const { keys, tx } = jobScope
  if (!tx.keyspace.backend.isRemote) return Effect.void
  const all = ids()
  return Effect.flatMap(allReads(all.map((id) => tx.getCommitted(keys.job(id)))), (rows) => {
    let bytesLeft = tx.pageSize(maxBytes)
    return tx.prefetch(() =>
      rows.flatMap((bytes, index) => {
        const body = bytes && JobRows.value.decode(bytes)?.body
        if (body === undefined) return []
        bytesLeft -= sizeOf(body)
        return bytesLeft < 0 ? [] : chunkKeys(keys, all[index]!, body)
      })
    )
  })
}

/** Loads the row of a job that the caller asked for by id. A damaged row is a defect. */
export const load = (jobScope: JobScope, id: Tuple.Element): Effect.Effect<StoredJobRow | undefined> =>
  Effect.flatMapEager(
    tryLoad(jobScope, id),
    (row) => row === "unreadable" ? Effect.die(damagedRowError(jobScope.model.type, id)) : Effect.succeed(row)
  )

/**
 * Like `load`, for a caller that does not end the job's run, and so needs no conflict with the renewals of its lease. With
 * `"existence"`, the caller conflicts only with the job's removal, and must depend on nothing in the row.
 */
export const loadWithoutLease = ({ keys, model, tx }: JobScope, id: Tuple.Element, dependsOn: "existence" | "row") =>
  Effect.flatMapEager(dependsOn === "row" ? tx.get(keys.job(id)) : readExistence(tx, keys.job(id)), (bytes) => {
    const row = bytes && JobRows.value.decode(bytes)
    return bytes !== undefined && row === undefined ? Effect.die(damagedRowError(model.type, id)) : Effect.succeed(row)
  })

/** Like `loadWithoutLease`, for an id that has not been validated and a job that must exist. */
export const requireRow = (jobScope: JobScope, id: Tuple.Element) =>
  Effect.filterOrFail(
    Effect.andThen(checkId(jobScope.model, id), loadWithoutLease(jobScope, id, "row")),
    (row) => row !== undefined,
    () => new JobNotFound({ type: jobScope.model.type, id })
  )

/** Returns whether the job is running under the given fencing token. */
export const isLeasedWith = (row: StoredJobRow | undefined | "unreadable", token: Uint8Array): row is StoredJobRow => {
  if (typeof row !== "object" || row.state !== "running") return false
  return row.token !== undefined && Tuple.equalsBytes(row.token, token)
}

/** Loads a job's row, or fails with `Halt` if the job is not running under the given fencing token. */
export const loadLeased = (
  jobScope: JobScope,
  id: Tuple.Element,
  token: Uint8Array
): Effect.Effect<StoredJobRow, Halt> =>
  Effect.flatMapEager(
    tryLoad(jobScope, id),
    (row) => isLeasedWith(row, token) ? Effect.succeed(row) : Effect.fail(new Halt({ type: jobScope.model.type, id }))
  )
