/**
 * Reports a change of the state in place, which would be lost, as `StateChanged`.
 *
 * 1. The state is frozen (`state/freeze.ts`), so the statement that changes it throws. That error gets an explanation.
 * 2. Byte arrays and the instances of most classes cannot be frozen. Small byte arrays and URLs are compared after every
 *    handler (`state/unfrozenParts.ts`).
 * 3. A state with any part that cannot be frozen is also compared as a whole (`state/snapshot.ts`). Strict mode does that
 *    in every run. Otherwise a handler has a credit of bytes, which pays for its first runs and for a sample of the later
 *    ones, so the mean cost of a run does not grow with the state.
 * 4. A handler that was caught is compared in every run. Otherwise a retry of its message could escape the sample.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import { TransactionTooOld } from "../../../../BackendError.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { hasSecret } from "../../../base/redaction/deriveMask.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { StrictMode } from "../../../store/transaction/guards/strictMode.ts"
import { StateChanged } from "../../definition/errors/errors.ts"
import type { Definition } from "../../definition/model/model.ts"
import { isFrozenError } from "../../state/freeze.ts"
import { isUnchangeable } from "../../state/sharing.ts"
import { findChange, mayHaveUnfrozenParts, takeSnapshot } from "../../state/snapshot.ts"
import { undoChanges, type WatchedPart } from "../../state/unfrozenParts.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import type { ServerInstance } from "../instance/instance.ts"
import type { HandlerInvoker } from "./purity.ts"

/** A handler's first and highest credit, in bytes of encoded states. A comparison may overdraw it. */
const MAX_CREDIT_BYTES = 1_000_000

/** The credit that each run earns. A state of 50 kB is thus compared in one of 1,000 runs. */
const BYTES_PER_RUN = 50

/** Comparing a small state costs about as much as comparing this many bytes. */
const MIN_STATE_BYTES = 1_000

const MAX_FIELD_CHARS = 200

/** The credits of a definition's handlers and actions in this process, by their descriptions. */
const creditsOf = memoize((_definition: Definition) => new Map<string, number>())

/** The snapshot of each state when strict mode first passed it to a handler. It also shows a change between two runs. */
const firstSnapshots = new WeakMap<object, Uint8Array>()

const describeHandler = (tag: string): string => `the handler of "${tag}"`

/** Returns the snapshot with which to compare a state after a run of `handler`, if that run is to be checked. */
const snapshotFor = (definition: Definition, handler: string, state: unknown, isStrict: boolean) => {
  const credits = creditsOf(definition)
  let credit = credits.get(handler) ?? MAX_CREDIT_BYTES
  if (credit < MAX_CREDIT_BYTES) credits.set(handler, credit = Math.min(MAX_CREDIT_BYTES, credit + BYTES_PER_RUN))
  // The result of `init` can be invalid, and throw when it is read.
  if ((credit <= 0 && !isStrict) || tryOr(() => isUnchangeable(state), true)) return undefined
  const snapshot = (isStrict ? firstSnapshots.get(state as object) : undefined) ?? takeSnapshot(definition.state, state)
  if (snapshot === undefined) return undefined
  if (isStrict) firstSnapshots.set(state as object, snapshot)
  else credits.set(handler, credit - Math.max(snapshot.length, MIN_STATE_BYTES))
  return snapshot
}

/** Compares a state with its snapshot. After a change, drops the cached state, which differs from the stored one. */
const compare = (server: ServerInstance, handler: string, state: unknown, snapshot: Uint8Array) => {
  const { definition } = server
  const path = findChange(definition.state, state, snapshot)
  if (path === undefined) return undefined
  creditsOf(definition).set(handler, Infinity)
  server.cache.drop()
  // The keys of a record inside a secret are secret too.
  const field = sanitizeText(path.slice(0, hasSecret(definition.state) ? 1 : undefined).join("."), MAX_FIELD_CHARS)
  const problem = `${field === "" ? "its contents have" : `the field "${field}" has`} changed`
  return new StateChanged({ ...serverIdentity(server), handler, problem })
}

/** Replaces the cause of a handler's crash if the handler has tried to change a frozen value. */
export const explainFrozenError = (
  server: ServerInstance,
  tag: string,
  cause: Cause.Cause<unknown>
): Cause.Cause<unknown> => {
  const error = cause.reasons.filter(Cause.isDieReason).map(({ defect }) => defect).find(isFrozenError)
  if (error === undefined) return cause
  const handler = describeHandler(tag)
  return Cause.die(new StateChanged({ ...serverIdentity(server), handler, problem: error.message, cause: error }))
}

/** What the parts of a state that are not frozen contained before a handler ran. */
export interface StateWatch {
  readonly state: unknown
  readonly parts: ReadonlyArray<WatchedPart>
  readonly snapshot: Uint8Array | undefined
}

/** Call this before a handler starts. Returns `undefined` if there is nothing to check afterwards. */
export const watchState = (
  { codec, definition }: ServerInstance,
  { isStrict }: HandlerInvoker,
  tag: string,
  state: unknown
): StateWatch | undefined => {
  if (!isStrict && !mayHaveUnfrozenParts(definition.state)) return undefined
  const parts = codec.watchUnfrozen(state)
  const snapshot = snapshotFor(definition, describeHandler(tag), state, isStrict)
  return parts.length === 0 && snapshot === undefined ? undefined : { state, parts, snapshot }
}

/** Dies with `StateChanged` if the handler `run` has changed its state in place, whatever its own result is. */
export const checkState = <A, E>(
  server: ServerInstance,
  invoker: HandlerInvoker,
  tag: string,
  watch: StateWatch | undefined,
  run: Effect.Effect<A, E>
): Effect.Effect<A, E> =>
  watch === undefined ? run : Effect.flatMapEager(Effect.exit(run), (exit) => {
    const handler = describeHandler(tag)
    const wasUndone = undoChanges(watch.parts)
    const changed = watch.snapshot && compare(server, handler, watch.state, watch.snapshot)
    if (changed !== undefined) {
      // A look-ahead shares the state with the real attempt, which could no longer tell who has changed it. After this
      // failure, that attempt runs again with a new state and without a look-ahead.
      invoker.realAttempt?.fail(new TransactionTooOld({ message: "a look-ahead has changed the state in place" }))
      return Effect.die(changed)
    }
    const problem = "a Uint8Array or a URL has changed"
    return wasUndone ? Effect.die(new StateChanged({ ...serverIdentity(server), handler, problem })) : exit
  })

/**
 * Runs an action or a locked handler, whose copy of `state` shares the instances of the application's own classes. If it
 * changes one, strict mode dies with `StateChanged`. Production only warns, because a crash would repeat the side effect.
 * The state is then loaded again, so no later handler sees the change, and a locked handler's result is written whole.
 */
export const checkSideEffect = <A, E, R>(
  server: ServerInstance,
  handler: string,
  state: unknown,
  run: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R> =>
  Effect.withFiber((fiber) => {
    const isStrict = fiber.getRef(StrictMode)
    if (!isStrict && !mayHaveUnfrozenParts(server.definition.state)) return run
    const snapshot = snapshotFor(server.definition, handler, state, isStrict)
    if (snapshot === undefined) return run
    return Effect.flatMap(Effect.exit(run), (exit) => {
      const changed = compare(server, handler, state, snapshot)
      if (changed === undefined) return exit
      if (isStrict) return Effect.die(changed)
      return Effect.andThen(logWarning(`${server.name}: ${handler} has changed the state in place`, changed), exit)
    })
  })
