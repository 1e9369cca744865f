/**
 * Decides who is at fault when a batch fails. Either one message has crashed (`HandlerCrash`), or the stored state is
 * unusable (`UnreadableState`). The difference matters because a crash can end in a dead letter
 * (`core/deadLetters/policy.ts`): if messages were blamed for a bad migration, one valid message after another would be
 * set aside.
 *
 * The three subclasses of `HandlerCrash` here are refusals, and no handler has crashed. They extend that class because
 * they must abort the transaction in the same way, after the handler has run.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { StateError } from "../../../../StateCodec.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { isResolved } from "../../../base/runtime/eager.ts"
import { OutdatedState } from "../../storage/state/state.ts"
import { isImpure, recallImpure, rememberImpure } from "../deadLetters/impureMessages.ts"
import { HandlerCrash, type IncomingMessage } from "../handlers/invoke.ts"
import { type ServerInstance, UnreadableState } from "../instance/instance.ts"
import type { Limit } from "../instance/limit.ts"
import type { BatchProgress } from "./model.ts"
import { type Batch } from "./model.ts"
import { rejectIfSlow } from "./slowEncoding.ts"

/**
 * Aborts the transaction of an out-of-band message (priority or info) that would lock or terminate a server that is
 * already locked. The sender gets `Locked`.
 */
export class AlreadyLockedCrash extends HandlerCrash {
  constructor(tag: string) {
    super(tag, Cause.empty)
  }
}

/** Aborts the transaction of an inline call or an out-of-band message that would exceed `maxLocked` or `maxActions`. */
export class LimitCrash extends HandlerCrash {
  readonly limit: Limit
  constructor(tag: string, limit: Limit) {
    super(tag, Cause.empty)
    this.limit = limit
  }
}

/**
 * Aborts a transaction in a process that is not the server's host (a guest), because the message takes a lock or
 * requests an action that is not durable. Only the host runs those, so the message goes there.
 */
export class GuestCrash extends HandlerCrash {
  constructor(tag: string) {
    super(tag, Cause.empty)
  }
}

/** Reports a defect as a crash of the message that the attempt started last. */
export const crashOnDefect = <A, E, R>(
  progress: BatchProgress,
  effect: Effect.Effect<A, E, R>
): Effect.Effect<A, E | HandlerCrash, R> =>
  isResolved(effect as Effect.Effect<A, E>)
    ? effect
    : Effect.catchDefect(effect, (defect) => Effect.fail(new HandlerCrash(progress.tag, Cause.die(defect))))

/**
 * Remembers a message whose handler has tried a side effect. Its next attempt then fails in `recallCrash`, without
 * repeating that side effect.
 */
export const rememberingImpure = <A, R>(
  server: ServerInstance,
  progress: BatchProgress,
  effect: Effect.Effect<A, HandlerCrash | UnreadableState, R>
): Effect.Effect<A, HandlerCrash | UnreadableState, R> => {
  if (isResolved(effect as Effect.Effect<A>)) return effect
  return Effect.mapError(effect, (error) => {
    if (error._tag === "Crash" && isImpure(error.cause)) rememberImpure(server, progress.input!, error.cause)
    return error
  })
}

/** Returns the crash of a message that must not run again: its handler was impure, or its state was too slow to encode. */
export const recallCrash = (batch: Batch, input: IncomingMessage): HandlerCrash | undefined =>
  (batch.source.kind === "lock" ? undefined : recallImpure(batch.server, input)) ?? rejectIfSlow(batch, input)

/**
 * Attributes a failed write of the state. If the loaded state cannot be written either, for example because a migration
 * produced an oversized key, no message is at fault.
 */
export const toSaveFailure = (batch: Batch, error: unknown): HandlerCrash | UnreadableState => {
  // A migration that does not fit beside the writes of several messages can fit in a shorter batch.
  if (error instanceof UnreadableState && batch.applied.length === 1) return error
  if (isInstanceOf(error, StateError) && isCausedByLoadedState(batch, error)) return new UnreadableState(error)
  return new HandlerCrash(batch.progress.tag, Cause.die(error))
}

const isCausedByLoadedState = ({ loaded: { state, stored }, server }: Batch, error: StateError): boolean => {
  if (error.reason !== "Rejected" || stored === undefined) return false
  // Encoding the loaded state is tried only if that state is suspect. A state that has just been migrated is, unless
  // it has been encoded already (`draft`). Any other is if the error names a field. `preview` is a trial write.
  const mayBeUnstorable = stored instanceof OutdatedState ? stored.draft === undefined : error.field !== ""
  return mayBeUnstorable && server.codec.preview(server.keys.state, undefined, state) === undefined
}
