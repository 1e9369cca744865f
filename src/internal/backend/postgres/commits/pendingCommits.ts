/**
 * Applies the pending commits of a _partition_ (normally one tenant), so that reads see them. A _pending commit_ holds
 * the writes of a `transactWith` at REPEATABLE READ or SERIALIZABLE, which cannot update rows that are newer than its
 * snapshot and so commits them to a side table (`pendingFunctions.ts`). Every commit applies them first, so this module
 * only submits a commit without writes.
 *
 * Owner: the backend layer.
 *
 * 1. When `apply` succeeds, every pending commit that was committed before the call has been applied.
 * 2. A process that only runs caller-managed transactions never reads or commits by itself. `limitBacklog` keeps its
 *    pending commits few enough for one commit to apply. At most one such check per partition is in flight.
 */
import { conflictError } from "../common/errors.ts"
import type { Partition } from "../common/partitions.ts"
import type { Pool } from "../connections/pool.ts"
import { bytea } from "../sql/parameters.ts"
import { isPendingIn } from "../sql/readFunctions.ts"
import type { IncarnationTracker } from "../timeline/incarnation.ts"
import type { GroupCommitter } from "./groupCommit.ts"

/** `limitBacklog` applies the pending commits of a partition that has more than this many. */
export const MAX_BACKLOG = 100

export interface PendingCommitsOptions {
  readonly schema: string
  readonly pool: Pool
  readonly committer: GroupCommitter
  readonly incarnations: IncarnationTracker
  readonly onBacklogError: (cause: unknown) => void
}

export class PendingCommits {
  readonly #options: PendingCommitsOptions
  readonly #checking = new Set<Partition>()

  constructor(options: PendingCommitsOptions) {
    this.#options = options
  }

  /** Applies all commits that are pending now. Repeating that is safe, so an unknown result is reported as a conflict. */
  apply(partition: Partition): Promise<void> {
    const { committer, incarnations } = this.#options
    const noWrites = { clears: [], points: new Map(), versionstampedKeys: [], bytes: 0 }
    return new Promise((resolve, reject) =>
      committer.submit({
        incarnation: incarnations.current,
        rwSet: { ...noWrites, readKeys: [], readRanges: [], partitions: [partition] },
        readVersion: undefined,
        isAwaited: true,
        onSuccess: () => resolve(),
        onFailure: (error) => reject(error.isMaybeCommitted ? conflictError() : error)
      })
    )
  }

  /** Applies the pending commits in the background if there are more than `limit`. */
  limitBacklog(partition: Partition, limit: number = MAX_BACKLOG): void {
    if (this.#checking.has(partition)) return
    this.#checking.add(partition)
    const { onBacklogError, pool, schema } = this.#options
    const text = `SELECT 1 FROM ${schema}.pending_commits r WHERE ${isPendingIn(schema, "$1")} OFFSET ${limit} LIMIT 1`
    void pool.execute([{ text, values: [bytea(partition)] }])
      .then((rows) => rows.length > 0 ? this.apply(partition) : undefined)
      .catch(onBacklogError)
      .finally(() => this.#checking.delete(partition))
  }
}
