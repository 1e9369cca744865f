/**
 * Refuses to add a job to a type whose jobs the same transaction has counted or listed. Those reads cause no conflict,
 * so "add a job if there are fewer than five" would let 30 concurrent transactions add one each. A read conflict is no
 * remedy, because the workers of a busy type would then keep the transaction from ever committing.
 *
 * The refusal depends only on the transaction's own code, and never on the load, so the first test meets it.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { elementToMapKey, type JobScope, type JobTypeModel } from "../definition/model.ts"
import { formatJobs } from "../definition/typeNames.ts"

const COUNTED_TYPES = Symbol.for("effect-dgen/jobs/countedTypes")

type CountingRead = "counts" | "list"

/** The latest such read of each type. */
type CountedTypes = Map<string, CountingRead>

const SNAPSHOT_READS: Record<CountingRead, string> = { counts: "snapshotCounts", list: "list({ snapshot: true })" }

/** Runs a read after which the transaction may add no job of the type. */
export const forbiddingAdd = <A, E>(
  { type }: JobTypeModel,
  name: CountingRead,
  read: Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E, Transaction> =>
  withAttempt((tx) => {
    tx.getOrCreateLocal<CountedTypes>(COUNTED_TYPES, () => new Map()).set(elementToMapKey(type), name)
    return read
  })

/** Forgets the reads so far. Messages share a transaction only by chance, so one must not refuse the job of the next. */
export const forgetCountedTypes = (tx: Attempt): void => tx.getLocal<CountedTypes>(COUNTED_TYPES)?.clear()

/** Returns the defect of an `add` if the transaction has counted or listed the jobs of its type. */
export const refuseIfCounted = ({ model, tx }: JobScope): Effect.Effect<never> | undefined => {
  const read = tx.getLocal<CountedTypes>(COUNTED_TYPES)?.get(elementToMapKey(model.type))
  return read && Effect.die(
    new Error(
      `${formatJobs(model.type)}: a transaction that has read ${read} cannot add a job of the same type. ` +
        "No job was added. That read causes no conflict, so concurrent transactions would together exceed a limit " +
        "that relies on it. To enforce a limit, follow the recipe \"Limit a customer's unfinished jobs\" in " +
        `docs/how-to/job-recipes.md. If the result may be out of date, read the type's ${SNAPSHOT_READS[read]} instead`
    )
  )
}
