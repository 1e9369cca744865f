/**
 * Ends one attempt of the retry loop, and runs its hooks. If the body has succeeded, the attempt commits. If it has
 * failed, the failure is returned once the data that caused it is durable. If the response to an earlier commit was
 * lost, the _commit marker_, a key that was part of that commit, shows whether it was applied. Its result is then
 * returned, so that the body does not take effect twice.
 *
 * 1. An attempt with a store failure commits nothing, even if the body caught the failure.
 * 2. `onPreCommitted` hooks run once, when the writes become visible to later transactions of this process. `onCommit`
 *    hooks run once, when the commit is durable. A read-only attempt also commits, so the data it read is durable when
 *    it succeeds. A hook that throws is reported as an internal error, and affects neither the other hooks nor the
 *    transaction.
 * 3. On stores where a commit result can be unknown, every attempt after the first commit reads the commit marker
 *    before it runs the body (`commitMarkers.ts`). If an earlier attempt was applied, its watches fire, because the
 *    driver has discarded them.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { BackendError } from "../../../../BackendError.ts"
import { confirmReads } from "../../../backend/shared/confirmReads.ts"
import { speculationConflictError } from "../../../backend/shared/speculation.ts"
import { evaluateEager, isResolved } from "../../../base/runtime/eager.ts"
import { trackStackDepth } from "../../../base/runtime/stackDepth.ts"
import { reportInternalError } from "../../../base/telemetry/defects.ts"
import type { Attempt } from "../attempt/attempt.ts"
import { recordWrite, type Restore } from "../time/storeWaits.ts"
import type { CommitMarker } from "./commitMarkers.ts"

export interface BodyResult<A> {
  readonly value: A
  readonly tx: Attempt
}

export interface FailedAttempt {
  readonly _tag: "Failed"
  readonly error: BackendError
  readonly inCommit: boolean
}

/** An attempt is done if its body has a final result, which may be a failure. */
export type AttemptOutcome<A, E> = { readonly _tag: "Done"; readonly exit: Exit.Exit<A, E> } | FailedAttempt

export const failedBeforeCommit = (error: BackendError): Effect.Effect<FailedAttempt> =>
  Effect.succeed({ _tag: "Failed", error, inCommit: false })

/** What the end of an attempt needs from its transaction. */
interface CommitState<A> {
  readonly options: { readonly onPreCommitted?: (value: A) => void }
  readonly commitMarker: CommitMarker | undefined
  /** The results of the attempts whose commits may have been applied, indexed by attempt number. */
  readonly results: Array<BodyResult<A>>
  readonly attempts: number
}

/**
 * Returns the result of an earlier attempt if the commit marker shows that it was applied. Otherwise runs this attempt.
 */
export const recoverOrRun = <A, E>(
  tx: Attempt,
  commitMarker: CommitMarker,
  restore: Restore,
  run: Effect.Effect<AttemptOutcome<A, E>>,
  { options, results }: CommitState<A>
): Effect.Effect<AttemptOutcome<A, E>> =>
  Effect.flatMap(
    Effect.exit(restore(commitMarker.readAppliedAttempt(tx))),
    (appliedAttempt): Effect.Effect<AttemptOutcome<A, E>> => {
      if (tx.failure !== undefined) return failedBeforeCommit(tx.failure)
      if (Exit.isFailure(appliedAttempt)) return Effect.failCause(appliedAttempt.cause)
      const result = results[appliedAttempt.value]
      if (result === undefined) return run
      // The earlier commit is visible, but it may not be durable yet.
      return Effect.matchEffect(restore(confirmReads(tx.driver)), {
        onFailure: failedBeforeCommit,
        onSuccess: () => {
          commitMarker.hasUnknownCommit = false
          const hookErrors: Array<unknown> = []
          runPreCommittedHooks(result, options, hookErrors)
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
  options: CommitState<A>["options"],
  hookErrors: Array<unknown>
): void => {
  // Run the hooks first, so that fibers woken by the callback see the updated caches.
  for (const hook of result.tx.onPreCommitted) runHook(hook, hookErrors)
  if (options.onPreCommitted !== undefined) runHook(() => options.onPreCommitted!(result.value), hookErrors)
}

const runCommitHooks = (tx: Attempt, hookErrors: Array<unknown>): void => {
  for (const hook of tx.onResult) runHook(hook, hookErrors)
  for (const hook of tx.onCommit) runHook(hook, hookErrors)
}

/** Runs a hook and collects any exception, to be reported later. */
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
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (hookErrors.length === 0) return Effect.succeed(outcome)
  const report = (error: unknown) =>
    reportInternalError("commit_hook", "a commit hook threw an exception", Cause.die(error))
  return Effect.as(Effect.forEach(hookErrors, report, { discard: true }), outcome)
}

/**
 * Ends an attempt whose body failed, and discards its writes. The failure depends on what the body read, so it is
 * returned only after that data is durable. If an earlier commit had an unknown result, this writes the commit marker,
 * so that the earlier commit can no longer be applied.
 */
export const finishFailedBody = <A, E>(
  tx: Attempt,
  cause: Cause.Cause<E>,
  commitMarker: CommitMarker | undefined
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (tx.failure !== undefined) return failedBeforeCommit(tx.failure)
  const exit = Exit.failCause(cause)
  // The body may have interrupted itself because a read was answered with a wrongly predicted value, so retry.
  if (tx.hasSpeculated && Cause.hasInterrupts(cause)) return failedBeforeCommit(speculationConflictError())
  const blocker = commitMarker?.hasUnknownCommit === true ? commitMarker.lateCommitBlocker(tx.attemptId) : undefined
  return Effect.matchEffect(blocker === undefined ? confirmReads(tx.driver) : tx.driver.commit(blocker, () => {}), {
    onSuccess: () => {
      if (commitMarker !== undefined) commitMarker.hasUnknownCommit = false
      const hookErrors: Array<unknown> = []
      for (const hook of tx.onResult) runHook(hook, hookErrors)
      return reportHookErrors<A, E>(hookErrors, { _tag: "Done", exit })
    },
    onFailure: (error) => Effect.succeed({ _tag: "Failed", error, inCommit: blocker !== undefined } as const)
  })
}

export const commitAttempt = <A, E>(
  tx: Attempt,
  value: A,
  { results, options, commitMarker, attempts }: CommitState<A>
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (tx.failure !== undefined) return failedBeforeCommit(tx.failure)
  for (const hook of tx.beforeCommit) hook()
  if (tx.hasWrites || commitMarker?.hasUnknownCommit === true) commitMarker?.write(tx)
  if (tx.failure !== undefined) return failedBeforeCommit(tx.failure)
  const result: BodyResult<A> = { value, tx }
  if (commitMarker !== undefined) results[attempts] = result
  let isPreCommitted = false
  const hookErrors: Array<unknown> = []
  const onPreCommitted = () => {
    if (isPreCommitted) return
    isPreCommitted = true
    runPreCommittedHooks(result, options, hookErrors)
  }
  const onSuccess = (versionstamp: Uint8Array) => {
    tx.versionstamp = versionstamp
    if (commitMarker !== undefined) commitMarker.hasUnknownCommit = false
    if (tx.hasWrites) recordWrite(tx.keyspace.backend)
    onPreCommitted()
    runCommitHooks(tx, hookErrors)
    return reportHookErrors<A, E>(hookErrors, { _tag: "Done", exit: Exit.succeed(value) })
  }
  const commit = evaluateEager(tx.driver.commit(tx.toCommitRequest(), onPreCommitted))
  return isResolved(commit)
    ? onSuccess(commit.value)
    : Effect.matchEffect(commit, {
      onSuccess,
      onFailure: (error) => reportHookErrors<A, E>(hookErrors, { _tag: "Failed", error, inCommit: true })
    })
}
