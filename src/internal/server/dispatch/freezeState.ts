/**
 * States in strict mode: what is handed to handlers, actions and locked handlers is frozen, so that one that is changed in
 * place is found. The cache takes the same object to be unchanged, so such a change would be lost without a word.
 *
 * 1. Plain objects and arrays are frozen, as deep as they go: the line that changes one throws.
 * 2. What cannot be frozen (a map, bytes, an instance of a class) is compared with what it said when it was handed over
 *    first.
 */
import type * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { packData, strictCodecOf } from "../../encoding/codec.ts"
import { StateChanged, StrictMode } from "../../transaction/strictMode.ts"
import { serverIdentity } from "../storage/layout.ts"
import type { ServerInstance } from "./instance.ts"

/** Runs what gets a state, and dies with `StateChanged` where it, or somebody before it, changed the state in place. */
export const guardState = <A, E, R>(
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

/** What the engine says of a change of what is frozen (1). */
const FROZEN_ERROR_PATTERN = /read only property|not extensible|Cannot (delete|redefine|define|add) property/

const findFrozenError = (cause: Cause.Cause<unknown>): string | undefined => {
  try {
    for (const reason of cause.reasons) {
      const defect = reason._tag === "Die" ? reason.defect : undefined
      if (defect instanceof TypeError && FROZEN_ERROR_PATTERN.test(defect.message)) return defect.message
    }
  } catch {
    // what was thrown cannot be looked at: it is none of ours
  }
  return undefined
}

/** What states said when they were handed over first (2). */
const snapshots = new WeakMap<object, string>()

/** What is wrong with a state that is, or was, handed over. */
const findMutation = (server: ServerInstance, state: unknown): string | undefined => {
  if (typeof state !== "object" || state === null || deepFreeze(state)) return undefined
  const encoded = Result.flatMap(strictCodecOf(server.definition.state).encode(state), packData)
  const snapshot = Result.isSuccess(encoded) ? Buffer.from(encoded.success).toString("latin1") : encoded.failure.problem
  const previous = snapshots.get(state)
  if (previous === undefined) snapshots.set(state, snapshot)
  return previous === undefined || previous === snapshot ? undefined : "it does not say what it said when it was handed over"
}

const frozen = new WeakMap<object, boolean>()

/** Freezes plain objects and arrays (1). Gives whether that was all there is. */
const deepFreeze = (value: unknown): boolean => {
  if (typeof value !== "object" || value === null) return true
  const cached = frozen.get(value)
  if (cached !== undefined) return cached
  const prototype: unknown = Object.getPrototypeOf(value)
  const isPlain = Array.isArray(value) || prototype === Object.prototype || prototype === null
  frozen.set(value, isPlain)
  if (!isPlain) return false
  const isFullyFrozen = Object.values(Object.freeze(value)).map(deepFreeze).every(Boolean)
  frozen.set(value, isFullyFrozen)
  return isFullyFrozen
}
