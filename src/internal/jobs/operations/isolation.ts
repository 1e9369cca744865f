/**
 * Runs the public operations on jobs, except a plain `add`, one at a time within a transaction. Conflicts protect only
 * against other transactions: two fibers of the same one could both read a job's row, and the second write would undo
 * the first. A change of one job also writes its parents, its dependents and the rows of its concurrency key, so
 * operations on different jobs must not interleave either.
 *
 * Each operation prefetches its row before it waits, so that concurrent ones still share a round trip.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { oneAtATime } from "../../store/transaction/operations/oneAtATime.ts"
import { getJobKeys, type JobTypeModel, validateElement } from "../definition/model.ts"
import { getFencingToken, type Job } from "../storage/job.ts"
import { leasedKeys } from "../storage/load.ts"
import type { AddOptions } from "./operations.ts"

type Operation<A, E> = Effect.Effect<A, E, Transaction>

export const isolateById = <A, E>({ type }: JobTypeModel, id: Tuple.Element, operation: Operation<A, E>) =>
  oneAtATime(operation, (tx) => {
    // The operation reports an invalid id.
    if (validateElement(id) !== undefined) return Effect.void
    return tx.prefetch(() => [getJobKeys(tx.prefix, type).job(id)])
  })

export const isolateLeased = <A, E>({ type }: JobTypeModel, job: Job<unknown>, operation: Operation<A, E>) =>
  oneAtATime(operation, (tx) => {
    const token = getFencingToken(job)
    if (token === undefined) return Effect.void
    return tx.prefetch(() => leasedKeys(getJobKeys(tx.prefix, type), job.id, token))
  })

/** The usual `add` needs no isolation: it changes no existing row, and checks its id again in the step that writes. */
export const isolateAdd = <A, E>(
  model: JobTypeModel,
  id: Tuple.Element,
  options: AddOptions | undefined,
  add: Operation<A, E>
) => {
  const changesJob = options?.ifExists === "resubmit" || options?.ifExists === "replaceIfEnded"
  return changesJob || options?.dependsOn !== undefined ? isolateById(model, id, add) : add
}
