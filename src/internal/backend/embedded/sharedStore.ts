/**
 * The interface through which `optimisticStore.ts` learns of the commits of other processes. SQLite implements it,
 * because several processes can write to its file (the _base store_). The in-memory store does not need it.
 *
 * Reads of the base store are synchronous and must not block the thread. One that has to wait, as for a locked file,
 * throws `BaseStoreBusy`, and `retryBusy` repeats it later.
 */
import * as Effect from "effect/Effect"
import { BackendError } from "../../../BackendError.ts"
import { isInstanceOf } from "../../base/diagnostics/safeInspection.ts"
import { recognizeCopies } from "../../base/platform/acrossCopies.ts"
import { suspendEager } from "../../base/runtime/eager.ts"
import type { ChangeSet } from "./changeSet.ts"
import type { StringRange } from "./stringRanges.ts"

export interface SharedStore {
  /**
   * Returns the external changes since the last call, if any. Later reads see exactly that state of the base store for
   * as long as `hasSnapshot` returns true. May throw `BackendError` or `BaseStoreBusy`.
   */
  readonly checkExternal: () => ExternalChanges | undefined
  readonly hasSnapshot: () => boolean
  /**
   * Returns an effect that waits until the commits up to `version` that changed `ranges` are durable, or `undefined` if
   * they already are.
   */
  readonly awaitDurable: (
    ranges: ReadonlyArray<StringRange>,
    version: number
  ) => Effect.Effect<void, BackendError> | undefined
  /** Called when the first watch is added, and when the last one is removed. */
  readonly onWatchingChange: (state: "watching" | "idle") => void
}

/** The changes with which other processes brought the base store to `version`. */
export interface ExternalChanges {
  readonly version: number
  readonly changes: ReadonlyArray<ChangeSet>
  /** Whether the base store may have lost commits. */
  readonly isRewind: boolean
}

/** Thrown when an operation cannot run yet. The caller runs `wait` and retries. */
export class BaseStoreBusy {
  static {
    recognizeCopies(this, "BaseStoreBusy")
  }

  readonly error: BackendError
  readonly wait: Effect.Effect<void>
  constructor(error: BackendError, wait: Effect.Effect<void>) {
    this.error = error
    this.wait = wait
  }
}

/** Maximum number of retries before the error of a busy base store is returned. */
const MAX_BUSY_RETRIES = 50

/** Runs `step`, converts a thrown `BackendError` to a failure, and retries while the base store is busy. */
export const retryBusy = <A>(
  step: () => Effect.Effect<A, BackendError>,
  retries = MAX_BUSY_RETRIES
): Effect.Effect<A, BackendError> =>
  suspendEager(() => {
    try {
      return step()
    } catch (cause) {
      if (isInstanceOf(cause, BackendError)) return Effect.fail(cause)
      if (!(cause instanceof BaseStoreBusy)) throw cause
      return retries === 0 ? Effect.fail(cause.error) : Effect.andThen(cause.wait, retryBusy(step, retries - 1))
    }
  })
