/**
 * The request that a transaction attempt passes to the driver's `commit`: its writes, the ranges that must not have
 * changed since it read them, and the watches to arm. `Backend.ts` documents the fields.
 *
 * Owner: the attempt. The driver reads the request once.
 */
import type { CommitRequest, KeyRange, Mutation, WatchRequest } from "../../../../Backend.ts"
import { writeConflictsOf } from "../../../backend/shared/directory.ts"

/** A commit request that computes its write conflicts on demand, because not every driver needs them. */
export class AttemptCommitRequest implements CommitRequest {
  readonly mutations: ReadonlyArray<Mutation>
  readonly readConflicts: ReadonlyArray<KeyRange>
  readonly watches: ReadonlyArray<WatchRequest>
  readonly isAwaited: boolean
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
