/**
 * The request that a transaction attempt passes to the driver's `commit`: its writes, the ranges that must not have
 * changed since it read them, and the keys to watch afterwards. It is a class so that `writeConflicts`, the ranges that
 * it writes, are computed only for a driver that needs them.
 *
 * Owner: the attempt. The driver reads the request once.
 */
import type { CommitRequest, KeyRange, Mutation, WatchRequest } from "../../../../Backend.ts"
import { writeConflictsOf } from "../../../backend/shared/directory.ts"

export class AttemptCommitRequest implements CommitRequest {
  readonly mutations: ReadonlyArray<Mutation>
  readonly readConflicts: ReadonlyArray<KeyRange>
  readonly watches: ReadonlyArray<WatchRequest>
  /** Whether another process probably watches a written key, so that the driver must notify it without delay. */
  readonly isAwaited: boolean
  /** Whether a subscription, such as one to a server's state, may be watching a written key. */
  readonly mayHaveSubscribers: boolean

  constructor(
    mutations: ReadonlyArray<Mutation>,
    readConflicts: ReadonlyArray<KeyRange>,
    watches: ReadonlyArray<WatchRequest>,
    isAwaited = false,
    mayHaveSubscribers = false
  ) {
    this.mutations = mutations
    this.readConflicts = readConflicts
    this.watches = watches
    this.isAwaited = isAwaited
    this.mayHaveSubscribers = mayHaveSubscribers
  }

  get writeConflicts(): ReadonlyArray<KeyRange> {
    return writeConflictsOf(this.mutations)
  }
}
