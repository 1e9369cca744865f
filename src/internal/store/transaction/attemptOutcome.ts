/**
 * Ends one attempt of the retry loop: commits it, confirms the reads of a failed body, or recovers the result of an
 * earlier attempt. The numbered invariants are those of `retryLoop.ts`.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { BackendError } from "../../../BackendError.ts"
import { confirmReads } from "../../backend/shared/confirmReads.ts"
import { speculationConflictError } from "../../backend/shared/speculation.ts"
import { evaluateEager, isResolved } from "../../base/runtime/eager.ts"
import { trackStackDepth } from "../../base/runtime/stackDepth.ts"
import { reportInternalError } from "../../base/telemetry/defects.ts"
import type { Attempt } from "./attempt.ts"
import type { CommitMarker } from "./commitMarkers.ts"
import { recordWrite, type Restore } from "./storeWaits.ts"

export interface BodyResult<A> {
  readonly value: A
  readonly tx: Attempt
}

export type AttemptOutcome<A, E> =
  | { readonly _tag: "Done"; readonly exit: Exit.Exit<A, E> }
  | { readonly _tag: "Failed"; readonly error: BackendError; readonly inCommit: boolean }

export const failed = (error: BackendError, inCommit: boolean): AttemptOutcome<never, never> => ({
  _tag: "Failed",
  error,
  inCommit
})

/** What the end of an attempt needs from its transaction. */
interface CommitState<A> {
  readonly observer: { readonly onPreCommitted?: (value: A) => void }
  readonly marker: CommitMarker | undefined
  readonly results: Array<BodyResult<A>>
  readonly attempts: number
}

/**
 * Returns the result of an earlier attempt if the commit marker shows that it was applied. Otherwise runs this attempt
 * (invariant 4).
 */
export const recoverOrRun = <A, E>(
  tx: Attempt,
  marker: CommitMarker,
  restore: Restore,
  run: Effect.Effect<AttemptOutcome<A, E>>,
  observer: CommitState<A>["observer"],
  results: ReadonlyArray<BodyResult<A>>
): Effect.Effect<AttemptOutcome<A, E>> =>
  Effect.flatMap(
    Effect.exit(restore(marker.readAppliedAttempt(tx, tx.attemptId))),
    (appliedAttempt): Effect.Effect<AttemptOutcome<A, E>> => {
      if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
      if (Exit.isFailure(appliedAttempt)) return Effect.failCause(appliedAttempt.cause)
      const result = results[appliedAttempt.value]
      if (result === undefined) return run
      // The earlier commit is visible, but it may not be durable yet.
      return Effect.matchEffect(restore(confirmReads(tx.driver)), {
        onFailure: (error) => Effect.succeed(failed(error, false)),
        onSuccess: () => {
          marker.hasUnknownCommit = false
          const hookErrors: Array<unknown> = []
          runPreCommittedHooks(result, observer, hookErrors)
          runCommitHooks(result.tx, hookErrors)
          for (const watch of result.tx.watches) {
            watch.onCancel?.()
            runHook(watch.fire, hookErrors)
          }
          return reportHookErrors(hookErrors, { _tag: "Done", exit: Exit.succeed(result.value) })
        }
      })
    }
  )

const runPreCommittedHooks = <A>(
  result: BodyResult<A>,
  observer: CommitState<A>["observer"],
  hookErrors: Array<unknown>
): void => {
  // Run the hooks first, so that fibers woken by the observer see the updated caches.
  for (const hook of result.tx.onPreCommitted) runHook(hook, hookErrors)
  if (observer.onPreCommitted !== undefined) runHook(() => observer.onPreCommitted!(result.value), hookErrors)
}

const runCommitHooks = (tx: Attempt, hookErrors: Array<unknown>): void => {
  for (const hook of tx.onResult) runHook(hook, hookErrors)
  for (const hook of tx.onCommit) runHook(hook, hookErrors)
}

/** Runs a hook and collects any exception, to be reported later (invariant 3). */
const runHook = (hook: () => void, hookErrors: Array<unknown>): void => {
  try {
    trackStackDepth(hook)
  } catch (error) {
    hookErrors.push(error)
  }
}

/** Reports the exceptions of hooks as internal errors, then returns `outcome`. */
const reportHookErrors = <A, E>(
  hookErrors: ReadonlyArray<unknown>,
  outcome: AttemptOutcome<A, E>
): Effect.Effect<AttemptOutcome<A, E>> =>
  hookErrors.length === 0 ? Effect.succeed(outcome) : Effect.as(
    Effect.forEach(hookErrors, (error) =>
      reportInternalError("commit_hook", "a commit hook threw an exception", Cause.die(error)), { discard: true }),
    outcome
  )

/**
 * Ends an attempt whose body failed, and discards its writes. The failure depends on what the body read, so it is
 * returned only after that data is durable. If an earlier commit had an unknown result, this writes the commit marker,
 * so that the earlier commit can no longer be applied (invariant 4).
 */
export const finishFailedBody = <A, E>(
  tx: Attempt,
  cause: Cause.Cause<E>,
  marker: CommitMarker | undefined
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  const exit = Exit.failCause(cause)
  // The body may have interrupted itself because of a wrong speculative read, so retry.
  if (tx.hasSpeculated && Cause.hasInterrupts(cause)) return Effect.succeed(failed(speculationConflictError(), false))
  const fence = marker?.hasUnknownCommit === true ? marker.fence(tx.attemptId) : undefined
  return Effect.matchEffect(fence === undefined ? confirmReads(tx.driver) : tx.driver.commit(fence, () => {}), {
    onSuccess: () => {
      if (marker !== undefined) marker.hasUnknownCommit = false
      const hookErrors: Array<unknown> = []
      for (const hook of tx.onResult) runHook(hook, hookErrors)
      return reportHookErrors<A, E>(hookErrors, { _tag: "Done", exit })
    },
    onFailure: (error) => Effect.succeed(failed(error, fence !== undefined))
  })
}

export const commitAttempt = <A, E>(
  tx: Attempt,
  value: A,
  { results, observer, marker, attempts }: CommitState<A>
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  for (const hook of tx.beforeCommit) hook()
  if (tx.hasWrites || marker?.hasUnknownCommit === true) marker?.write(tx)
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  const result: BodyResult<A> = { value, tx }
  if (marker !== undefined) results[attempts] = result
  let isPreCommitted = false
  const hookErrors: Array<unknown> = []
  const onPreCommitted = () => {
    if (isPreCommitted) return
    isPreCommitted = true
    runPreCommittedHooks(result, observer, hookErrors)
  }
  const onSuccess = (versionstamp: Uint8Array) => {
    tx.versionstamp = versionstamp
    if (marker !== undefined) marker.hasUnknownCommit = false
    if (tx.hasWrites) recordWrite(tx.keyspace.backend)
    onPreCommitted()
    runCommitHooks(tx, hookErrors)
    return reportHookErrors<A, E>(hookErrors, { _tag: "Done", exit: Exit.succeed(value) })
  }
  const commit = evaluateEager(tx.driver.commit(tx.toCommitRequest(), onPreCommitted))
  return isResolved(commit)
    ? onSuccess(commit.value)
    : Effect.matchEffect(commit, { onSuccess, onFailure: (error) => reportHookErrors(hookErrors, failed(error, true)) })
}
