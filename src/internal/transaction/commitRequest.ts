/**
 * The request that a transaction attempt passes to the driver's `commit`.
 *
 * Owner: the attempt. The driver reads the request once.
 */
import type { CommitRequest, KeyRange, Mutation, WatchRequest } from "../../Backend.ts"
import * as Bytes from "../encoding/bytes.ts"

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
    isAwaited: boolean,
    mayHaveSubscribers = false
  ) {
    this.mutations = mutations
    this.readConflicts = readConflicts
    this.watches = watches
    this.isAwaited = isAwaited
    this.mayHaveSubscribers = mayHaveSubscribers
  }

  get writeConflicts(): ReadonlyArray<KeyRange> {
    return this.mutations.flatMap(writeConflict)
  }
}

/**
 * Returns the range that a mutation writes. A versionstamped key has none here, because only the driver knows the final
 * key.
 */
const writeConflict = (mutation: Mutation): ReadonlyArray<KeyRange> => {
  if (mutation.op === "clearRange") return [{ begin: mutation.begin, end: mutation.end }]
  return mutation.op === "versionstampedKey" ? [] : [Bytes.singleKeyRange(mutation.key)]
}
