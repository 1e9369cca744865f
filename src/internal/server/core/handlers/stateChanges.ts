/**
 * Reports a change of the state in place, which would be lost, as `StateChanged`.
 *
 * 1. The state is frozen (`state/freeze.ts`), so the statement that changes it throws. That error gets an explanation.
 * 2. Byte arrays and the instances of most classes cannot be frozen. Some are compared with a snapshot after each handler
 *    (`state/unfrozenParts.ts`).
 * 3. In strict mode, a whole state with such parts is compared with a snapshot taken when it was first passed to a
 *    handler, an action or a locked handler.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { getStrictCodec, tryPackValue } from "../../../base/encoding/codec.ts"
import { StrictMode } from "../../../store/transaction/strictMode.ts"
import { StateChanged } from "../../definition/errors/errors.ts"
import { isFrozenError } from "../../state/freeze.ts"
import { isUnchangeable } from "../../state/sharing.ts"
import { undoChanges, type WatchedPart } from "../../state/unfrozenParts.ts"
import { serverIdentity } from "../../storage/layout.ts"
import type { ServerInstance } from "../instance/instance.ts"

/** Replaces the cause of a handler's crash if the handler has tried to change a frozen value. */
export const explainFrozenError = (
  server: ServerInstance,
  tag: string,
  cause: Cause.Cause<unknown>
): Cause.Cause<unknown> => {
  const error = cause.reasons.filter(Cause.isDieReason).map(({ defect }) => defect).find(isFrozenError)
  if (error === undefined) return cause
  const handler = `the handler of "${tag}"`
  return Cause.die(new StateChanged({ ...serverIdentity(server), handler, problem: error.message, cause: error }))
}

/** Dies with `StateChanged` if `run` has changed one of the `watched` parts, whatever its own result is. */
export const checkWatchedParts = <A, E>(
  server: ServerInstance,
  tag: string,
  watched: ReadonlyArray<WatchedPart>,
  run: Effect.Effect<A, E>
): Effect.Effect<A, E> => {
  if (watched.length === 0) return run
  const handler = `the handler of "${tag}"`
  const problem = "a Uint8Array or a URL has changed"
  return Effect.flatMapEager(
    Effect.exit(run),
    (exit) =>
      undoChanges(watched) ? Effect.die(new StateChanged({ ...serverIdentity(server), handler, problem })) : exit
  )
}

/**
 * Runs a handler that receives `state`. In strict mode, dies with `StateChanged` if this handler or an earlier handler
 * mutated a part that is not frozen.
 */
export const detectStateMutation = <A, E, R>(
  server: ServerInstance,
  handler: string,
  state: unknown,
  run: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R> =>
  Effect.withFiber((fiber) => fiber.getRef(StrictMode) ? detectMutation(server, handler, state, run) : run)

const detectMutation = <A, E, R>(
  server: ServerInstance,
  handler: string,
  state: unknown,
  run: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R> => {
  const dieMutated = (problem: string) => Effect.die(new StateChanged({ ...serverIdentity(server), handler, problem }))
  const priorProblem = findMutation(server, state)
  if (priorProblem !== undefined) return dieMutated(priorProblem)
  return Effect.matchCauseEffect(run, {
    onFailure: (cause) => {
      const problem = findMutation(server, state)
      return problem === undefined ? Effect.failCause(cause) : dieMutated(problem)
    },
    onSuccess: (value) => {
      const problem = findMutation(server, state)
      return problem === undefined ? Effect.succeed(value) : dieMutated(problem)
    }
  })
}

/** The encoded form of each state when it was first passed to a handler. */
const snapshots = new WeakMap<object, string>()

/** Compares a state with its snapshot. Returns a description if it was mutated. */
const findMutation = (server: ServerInstance, state: unknown): string | undefined => {
  if (typeof state !== "object" || state === null) return undefined
  if (isUnchangeable(state)) return undefined
  const encoded = Result.flatMap(getStrictCodec(server.definition.state).encode(state), tryPackValue)
  const snapshot = Result.isSuccess(encoded) ? Buffer.from(encoded.success).toString("latin1") : encoded.failure.problem
  const previous = snapshots.get(state)
  if (previous === undefined) snapshots.set(state, snapshot)
  return previous === undefined || previous === snapshot
    ? undefined
    : "its contents changed after it was first passed to a handler"
}
