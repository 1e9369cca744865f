/** Reads the hints that count cancelled jobs, and writes like a release that does not know them. */
import { Effect } from "effect"
import { type Jobs, Tenant, type Transaction } from "effect-dgen"
import { getModel, withJobScope } from "../../src/internal/jobs/definition/model.ts"
import { CancelCounts, CancelledJobs } from "../../src/internal/jobs/storage/cancelHints.ts"

const scopeOf = (type: Jobs.JobType<any>) => withJobScope(getModel(type)!, Effect.succeed)

export const readHints = (type: Jobs.JobType<any>) =>
  Effect.flatMap(
    scopeOf(type),
    ({ keys, tx }) => Effect.all([CancelledJobs.of(keys).range(tx, {}), CancelCounts.of(keys).range(tx, {})])
  )

/** Runs an operation, and undoes its changes of the hints. */
export const asOlderRelease = <E>(
  type: Jobs.JobType<any>,
  operation: Effect.Effect<unknown, E, Transaction.Transaction>
) =>
  Tenant.transact(Effect.gen(function*() {
    const [entries, counts] = yield* readHints(type)
    yield* operation
    const { keys, tx } = yield* scopeOf(type)
    CancelCounts.of(keys).clear(tx, [])
    for (const { key } of entries) CancelledJobs.of(keys).set(tx, key!, null)
    for (const { key, value } of counts) CancelCounts.of(keys).set(tx, key!, value!)
  }))
