/**
 * Waits until what a transaction has read is durable. A driver may deliver the writes of a commit that a crash can
 * still undo. Code that reports a result without committing, such as the error of a failed transaction body, therefore
 * calls `confirmReads` first.
 */
import type * as Effect from "effect/Effect"
import type { CommitRequest, DriverTransaction } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"

const EMPTY_COMMIT: CommitRequest = { mutations: [], readConflicts: [], writeConflicts: [], watches: [] }

/** Commits a transaction without writes, which succeeds once everything that it read is durable. */
export const confirmReads = (driver: DriverTransaction): Effect.Effect<Uint8Array, BackendError> =>
  driver.commit(EMPTY_COMMIT, () => {})
