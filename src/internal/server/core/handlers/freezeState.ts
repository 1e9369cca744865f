/**
 * Detects in-place mutation of the state in strict mode. The state cache treats an identical object as unchanged, so
 * such a mutation would be lost silently. The check applies to message handlers, actions and locked handlers.
 *
 * 1. Plain objects and arrays are deeply frozen, so the mutating statement throws.
 * 2. A state with parts that cannot be frozen (maps, byte arrays, class instances) is compared with a snapshot taken
 *    when it was first passed to a handler.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { tryOr } from "../../../base/diagnostics/formatValue.ts"
import { getStrictCodec, tryPackValue } from "../../../base/encoding/codec.ts"
import { isPlainObject } from "../../../base/platform/realms.ts"
import { StateChanged, StrictMode } from "../../../store/transaction/strictMode.ts"
import { serverIdentity } from "../../storage/layout.ts"
import type { ServerInstance } from "../instance/instance.ts"

/**
 * Runs a handler that receives `state`. In strict mode, dies with `StateChanged` if this handler or an earlier handler
 * mutated the state in place.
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
      const problem = findFrozenError(cause) ?? findMutation(server, state)
      return problem === undefined ? Effect.failCause(cause) : dieMutated(problem)
    },
    onSuccess: (value) => {
      const problem = findMutation(server, state)
      return problem === undefined ? Effect.succeed(value) : dieMutated(problem)
    }
  })
}

/** Matches the JavaScript engine's errors for writes to a frozen object. */
const FROZEN_ERROR_PATTERN = /read only property|not extensible|Cannot (delete|redefine|define|add) property/

const isFrozenError = (defect: unknown): defect is TypeError =>
  // A defect that throws when it is inspected is not an error of the engine.
  tryOr(() => defect instanceof TypeError && FROZEN_ERROR_PATTERN.test(defect.message), false)

const findFrozenError = (cause: Cause.Cause<unknown>): string | undefined =>
  cause.reasons.filter(Cause.isDieReason).map(({ defect }) => defect).find(isFrozenError)?.message

/** The encoded form of each state when it was first passed to a handler. */
const snapshots = new WeakMap<object, string>()

/** Freezes a state and compares it with its snapshot. Returns a description if it was mutated. */
const findMutation = (server: ServerInstance, state: unknown): string | undefined => {
  if (typeof state !== "object" || state === null) return undefined
  const isFullyFrozen = deepFreeze(state)
  if (isFullyFrozen) return undefined
  const encoded = Result.flatMap(getStrictCodec(server.definition.state).encode(state), tryPackValue)
  const snapshot = Result.isSuccess(encoded) ? Buffer.from(encoded.success).toString("latin1") : encoded.failure.problem
  const previous = snapshots.get(state)
  if (previous === undefined) snapshots.set(state, snapshot)
  return previous === undefined || previous === snapshot
    ? undefined
    : "its contents changed after it was first passed to a handler"
}

const frozen = new WeakMap<object, boolean>()

/** Deeply freezes plain objects and arrays. Returns whether the whole value could be frozen. */
const deepFreeze = (value: unknown): boolean => {
  if (typeof value !== "object" || value === null) return true
  const cached = frozen.get(value)
  if (cached !== undefined) return cached
  const isPlain = Array.isArray(value) || isPlainObject(value)
  frozen.set(value, isPlain)
  if (!isPlain) return false
  Object.freeze(value)
  // `every` alone would stop at the first part that cannot be frozen.
  const isFullyFrozen = Object.values(value).map(deepFreeze).every(Boolean)
  frozen.set(value, isFullyFrozen)
  return isFullyFrozen
}
