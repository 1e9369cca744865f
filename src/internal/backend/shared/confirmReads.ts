/** A driver may deliver data that is not durable yet. Code that reports such data without a commit confirms it first. */
import type * as Effect from "effect/Effect"
import type { CommitRequest, DriverTransaction } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"

const EMPTY_COMMIT: CommitRequest = { mutations: [], readConflicts: [], writeConflicts: [], watches: [] }

/** Commits a transaction without writes, which succeeds once everything that it read is durable. */
export const confirmReads = (driver: DriverTransaction): Effect.Effect<Uint8Array, BackendError> =>
  driver.commit(EMPTY_COMMIT, () => {})
