/**
 * The loop that every transaction of the library runs in, above all drivers: begin, body, commit, and again when the
 * store says that again can help.
 *
 * Owner: the calling fiber owns its try; the driver's transaction is closed on every way out.
 *
 * 1. A try whose store failed commits nothing, whatever its body made of the failure (rule R3).
 * 2. A commit that began is waited for, also by an interrupted fiber: whoever saw it applied runs its hooks.
 * 3. `onAccepted` hooks run once, when later transactions of this process read the writes; `onCommit` hooks run once,
 *    when the commit is durable. A try that only read commits too: what it read is durable when it succeeds. A hook that
 *    throws keeps no other from running and fails nothing: it is reported.
 * 4. Where a commit can be unknown, a try after the first looks at the slot before it runs (rule R1, `commitMarkers.ts`).
 * 5. The loop ends: at the first success, at an error that again cannot help, or when it has spent `RETRY_LIMIT_MILLIS`.
 *    While the fate of a try is unknown it goes on whatever the observer's limit is, and if it must end then, it ends as
 *    unknown. A process that stood still has not spent that time: it goes on, and learns the fate of its try.
 * 6. No try begins when the turn of the event loop has lasted too long: timers and sockets come first (`../runtime/timeSlice.ts`). Nor does
 *    one on a deep stack (`runtime/stackDepth.ts`).
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import { type CommitRequest, type DriverTransaction, TRANSACTION_LIMIT_MILLIS } from "../../Backend.ts"
import type { BackendError } from "../../BackendError.ts"
import { badGuess } from "../backend/shared/speculation.ts"
import * as Bytes from "../encoding/bytes.ts"
import { isAnswered, takeStep } from "../runtime/eager.ts"
import { isDeep, nested } from "../runtime/stackDepth.ts"
import { isTurnOver, nextTurn } from "../runtime/timeSlice.ts"
import { report } from "../telemetry/defects.ts"
import { Attempt, type Keyspace } from "./attempt.ts"
import type { Slot, Slots } from "./commitMarkers.ts"
import { refusalIn } from "./handlerGuard.ts"
import { Transaction } from "./service.ts"
import { difference, rehearse, StrictMode, written } from "./strictMode.ts"

/** Longer than any store's own timeout, shorter than a person's patience. */
const RETRY_LIMIT_MILLIS = 30_000

/** What one try can spend: longer ones have stood still. */
const TRY_LIMIT_MILLIS = 2 * TRANSACTION_LIMIT_MILLIS

/** So many conflicts in a row are met by letting other fibers run: who conflicted lost to one that won. */
const IMMEDIATE_RETRIES = 16

const BACKOFF_FIRST_MILLIS = 1
const BACKOFF_LIMIT_MILLIS = 200

/** Where transactions run, with the slots that make them idempotent where a commit can be unknown. */
export interface Target extends Keyspace {
  readonly slots: Slots | undefined
}

/** What the loop tells whoever runs a transaction on behalf of a server. */
export interface Observer<A> {
  /** The writes are visible to later transactions of this process; the commit may still fail. */
  readonly accepted?: (value: A) => void
  /** A try failed and another one begins. */
  readonly retried?: (error: BackendError, tries: number) => void
  /** How many tries there may be at all: the inline path has one. */
  readonly tries?: number
}

/** Operations are numbered for each process id, which no other backend has. */
const operations = new WeakMap<object, { next: number }>()

const nextOperation = (processId: Uint8Array): number => {
  let counter = operations.get(processId)
  if (counter === undefined) operations.set(processId, counter = { next: 0 })
  return counter.next++
}

/** Bytes no other try has: the process, the operation's number, and the try's. */
const operationId = (processId: Uint8Array, operation: number, tries: number): Uint8Array => {
  const id = new Uint8Array(22)
  id.set(processId)
  Bytes.writeUint32(id, 16, operation)
  id[20] = Math.min(tries, 0xffff) >>> 8
  id[21] = Math.min(tries, 0xffff)
  return id
}

/** Runs a body as one transaction. */
export const transact = <A, E>(
  target: Target,
  body: Effect.Effect<A, E, Transaction>,
  observer: Observer<A> = {}
): Effect.Effect<A, E | BackendError> =>
  Effect.withFiber((fiber) => refusalIn(fiber, "a transaction of its own") ?? transactIn(fiber, target, body, observer))

/** The same, for a fiber that runs it next, and in no callback. */
export const transactIn = <A, E>(
  fiber: Fiber.Fiber<unknown, unknown>,
  target: Target,
  body: Effect.Effect<A, E, Transaction>,
  observer: Observer<A> = {}
): Effect.Effect<A, E | BackendError> => {
  const clock = fiber.getRef(Clock.Clock)
  const begin = (slot: Slot | undefined) =>
    nextTry({
      target,
      body,
      observer,
      slot,
      clock,
      isStrict: fiber.getRef(StrictMode),
      number: nextOperation(target.backend.processId),
      computed: [],
      tries: 0,
      startedMillis: 0,
      spentMillis: 0,
      unknown: undefined,
      wasUnknown: false,
      hasGuessed: false,
      mayGuess: true
    })
  return target.slots === undefined ? begin(undefined) : target.slots.withSlot(target, clock, begin)
}

/** A transaction through all its tries. */
interface Operation<A, E> {
  readonly target: Target
  readonly body: Effect.Effect<A, E, Transaction>
  readonly observer: Observer<A>
  readonly slot: Slot | undefined
  readonly clock: Clock.Clock
  readonly isStrict: boolean
  readonly number: number
  /** What tries came to whose commits may have been applied, by their numbers. */
  readonly computed: Array<Done<A>>
  tries: number
  /** When the last try began. */
  startedMillis: number
  spentMillis: number
  /** The error of a try that may have been applied, until a later one has looked. */
  unknown: BackendError | undefined
  wasUnknown: boolean
  /** Whether the last try has guessed, and whether the next one may (`speculation.ts`). */
  hasGuessed: boolean
  mayGuess: boolean
}

const nextTry = <A, E>(operation: Operation<A, E>): Effect.Effect<A, E | BackendError> => {
  const run = runTry(operation)
  const pause = isTurnOver(operation.clock) ? nextTurn : isDeep() ? Effect.yieldNow : undefined
  return Effect.flatMap(
    pause === undefined ? run : Effect.andThen(pause, run),
    (outcome) => outcome._tag === "Done" ? outcome.exit : afterFailure(operation, outcome)
  )
}

/** The next try, or the end (5). */
const afterFailure = <A, E>(
  operation: Operation<A, E>,
  { error, hasLooked, inCommit }: Extract<Try<A, E>, { readonly _tag: "Failed" }>
): Effect.Effect<A, E | BackendError> => {
  const { clock, observer, slot, tries } = operation
  const isVoid = operation.hasGuessed && !error.isMaybeCommitted
  operation.mayGuess = operation.hasGuessed = false
  if (isVoid) {
    operation.tries--
    return nextTry(operation)
  }
  if (hasLooked) operation.unknown = undefined
  if (inCommit && error.isMaybeCommitted) {
    operation.unknown = error
    operation.wasUnknown = true
    if (slot !== undefined) slot.isAwaited = true
  }
  operation.spentMillis += Math.min(TRY_LIMIT_MILLIS, clock.currentTimeMillisUnsafe() - operation.startedMillis)
  const over = operation.spentMillis > RETRY_LIMIT_MILLIS ||
    (!operation.wasUnknown && tries >= (observer.tries ?? Infinity))
  const retryable = error.isRetryable || (error.isMaybeCommitted && slot !== undefined && inCommit)
  if (over || !retryable) {
    // what may have been applied must not be answered "failed" with an error that says it was not
    if (slot !== undefined && inCommit) slot.retire()
    return Effect.fail(operation.unknown ?? error)
  }
  observer.retried?.(error, tries)
  const waitMillis = backoffMillis(error, tries)
  operation.spentMillis += waitMillis
  return Effect.flatMap(waitMillis === 0 ? Effect.yieldNow : Effect.sleep(waitMillis), () => nextTry(operation))
}

const backoffMillis = (error: BackendError, tries: number): number => {
  const waits = error.reason._tag === "Unavailable" ? tries : tries - IMMEDIATE_RETRIES
  return waits <= 0 ? 0 : Math.min(BACKOFF_LIMIT_MILLIS, BACKOFF_FIRST_MILLIS * 2 ** Math.min(waits, 16))
}

interface Done<A> {
  readonly value: A
  readonly tx: Attempt
}

type Try<A, E> =
  | { readonly _tag: "Done"; readonly exit: Exit.Exit<A, E> }
  | {
    readonly _tag: "Failed"
    readonly error: BackendError
    readonly inCommit: boolean
    /** Whether it found that no earlier try had been applied. */
    readonly hasLooked: boolean
  }

const failed = (error: BackendError, inCommit: boolean): Try<never, never> => ({
  _tag: "Failed",
  error,
  inCommit,
  hasLooked: false
})

const runTry = <A, E>(operation: Operation<A, E>): Effect.Effect<Try<A, E>> =>
  Effect.uninterruptibleMask((restore) => {
    operation.tries++
    operation.startedMillis = operation.clock.currentTimeMillisUnsafe()
    const begun = takeStep(operation.target.backend.begin)
    return isAnswered(begun) ?
      runOn(begun.value, operation, operation.startedMillis, restore) :
      Effect.matchEffect(begun, {
        onFailure: (error) => Effect.succeed(failed(error, false)),
        onSuccess: (driver) => runOn(driver, operation, operation.clock.currentTimeMillisUnsafe(), restore)
      })
  })

/** A try from its driver's transaction on; `restore` lets it be interrupted where its caller may be. */
const runOn = <A, E>(
  driver: DriverTransaction,
  operation: Operation<A, E>,
  timeMillis: number,
  restore: <B, F>(effect: Effect.Effect<B, F>) => Effect.Effect<B, F>
): Effect.Effect<Try<A, E>> => {
  const { body, computed, isStrict, observer, slot, target, tries } = operation
  const id = operationId(target.backend.processId, operation.number, tries)
  const options = { target, operationId: id, attempt: tries, timeMillis }
  const tx = new Attempt(driver, options)
  tx.mayGuess = operation.mayGuess && !isStrict
  const counted = inTry(body, tx)
  const run = Effect.matchCauseEffect(restore(isStrict ? twice(driver, options, tx, body, counted) : counted), {
    onSuccess: (value) => finish(tx, value, operation),
    onFailure: (cause) => settleFailure<A, E>(tx, cause, slot)
  })
  return Effect.onExitPrimitive(
    slot === undefined || tries === 1
      ? run
      : lookBack(tx, slot, restore(slot.applied(tx, id)), run, observer, computed),
    () => {
      operation.hasGuessed = tx.hasGuessed
      return void tx.close()
    }
  )
}

const inTry = <A, E>(body: Effect.Effect<A, E, Transaction>, tx: Attempt): Effect.Effect<A, E> =>
  Effect.updateContext(body, (context: Context.Context<never>) => Context.add(context, Transaction, tx))

/**
 * Runs a body once, as a part of what somebody else commits or not: nothing is told of it, and no hook runs. The driver's
 * commit hands over what there is to commit.
 */
export const runOnce = <A, E>(
  target: Keyspace,
  driver: DriverTransaction,
  body: Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E | BackendError> =>
  Effect.uninterruptibleMask((restore) =>
    Effect.flatMap(Effect.all([Clock.currentTimeMillis, StrictMode]), ([timeMillis, isStrict]) => {
      const id = operationId(target.backend.processId, nextOperation(target.backend.processId), 1)
      const options = { target, operationId: id, attempt: 1, timeMillis }
      const tx = new Attempt(driver, options)
      const counted = inTry(body, tx)
      const run = Effect.exit(restore(isStrict ? twice(driver, options, tx, body, counted) : counted))
      const finished = Effect.flatMap(run, (exit): Effect.Effect<A, E | BackendError> => {
        if (tx.failure !== undefined) return Effect.fail(tx.failure)
        if (Exit.isFailure(exit)) return exit
        for (const hook of tx.beforeCommit) hook()
        if (tx.failure !== undefined) return Effect.fail(tx.failure)
        return Effect.as(driver.commit(tx.request(), () => {}), exit.value)
      })
      return Effect.ensuring(finished, Effect.sync(() => tx.close()))
    })
  )

/** Runs a body after a rehearsal, and holds what they wrote against each other. */
const twice = <A, E>(
  driver: DriverTransaction,
  options: ConstructorParameters<typeof Attempt>[1],
  tx: Attempt,
  body: Effect.Effect<A, E, Transaction>,
  run: Effect.Effect<A, E>
): Effect.Effect<A, E> =>
  Effect.flatMap(rehearse(driver, options, body), (first) =>
    Effect.tap(run, () => {
      const impure = difference(first, written(tx))
      return impure === undefined ? Effect.void : Effect.die(impure)
    }))

/** What an earlier try computed, if it was applied after all; else the next one runs (4). */
const lookBack = <A, E>(
  tx: Attempt,
  slot: Slot,
  applied: Effect.Effect<number>,
  run: Effect.Effect<Try<A, E>>,
  observer: Observer<A>,
  computed: ReadonlyArray<Done<A>>
): Effect.Effect<Try<A, E>> =>
  Effect.flatMap(Effect.exit(applied), (found): Effect.Effect<Try<A, E>> => {
    if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
    if (Exit.isFailure(found)) return Effect.failCause(found.cause)
    const done = computed[found.value]
    if (done === undefined) {
      return Effect.map(run, (outcome) => outcome._tag === "Failed" ? { ...outcome, hasLooked: true } : outcome)
    }
    slot.isAwaited = false
    const thrown: Array<unknown> = []
    accepted(done, observer, thrown)
    committed(done.tx, thrown)
    return told(thrown, { _tag: "Done", exit: Exit.succeed(done.value) })
  })

const accepted = <A>(done: Done<A>, observer: Observer<A>, thrown: Array<unknown>): void => {
  // whom the observer lets go finds the caches filled
  for (const hook of done.tx.onAccepted) runHook(hook, thrown)
  if (observer.accepted !== undefined) runHook(() => observer.accepted!(done.value), thrown)
}

const committed = (tx: Attempt, thrown: Array<unknown>): void => {
  for (const hook of tx.onCommit) runHook(hook, thrown)
}

/** A hook is nobody else's fault: what it throws is kept for the report (3). */
const runHook = (hook: () => void, thrown: Array<unknown>): void => {
  try {
    nested(hook)
  } catch (error) {
    thrown.push(error)
  }
}

/** The outcome of a try, once its hooks that threw are reported. */
const told = <A, E>(thrown: ReadonlyArray<unknown>, outcome: Try<A, E>): Effect.Effect<Try<A, E>> =>
  thrown.length === 0 ? Effect.succeed(outcome) : Effect.as(
    Effect.forEach(thrown, (error) => report("hook", "a hook of a commit threw", Cause.die(error)), { discard: true }),
    outcome
  )

/**
 * A failure is an answer too: it is given when what the body read is durable, and nothing else is written, by this try or
 * by an earlier one (4).
 */
const settleFailure = <A, E>(
  tx: Attempt,
  cause: Cause.Cause<E>,
  slot: Slot | undefined
): Effect.Effect<Try<A, E>> => {
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  const exit = Exit.failCause(cause)
  if (Cause.hasInterrupts(cause)) {
    // a body may have interrupted itself for a wrong guess; a fiber that another one interrupts ends before its next try
    return Effect.succeed(tx.hasGuessed ? failed(badGuess(), false) : { _tag: "Done", exit })
  }
  const fence = slot?.isAwaited === true ? slot.fence(tx.operationId) : undefined
  return Effect.match(tx.driver.commit(fence ?? EMPTY, () => {}), {
    onSuccess: (): Try<A, E> => {
      if (slot !== undefined) slot.isAwaited = false
      return { _tag: "Done", exit }
    },
    onFailure: (error): Try<A, E> => failed(error, fence !== undefined)
  })
}

const EMPTY: CommitRequest = { mutations: [], readConflicts: [], writeConflicts: [], watches: [] }

const finish = <A, E>(
  tx: Attempt,
  value: A,
  { computed, observer, slot, tries }: Operation<A, E>
): Effect.Effect<Try<A, E>> => {
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  for (const hook of tx.beforeCommit) hook()
  if (tx.hasWrites || slot?.isAwaited === true) slot?.write(tx)
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  const done: Done<A> = { value, tx }
  if (slot !== undefined) computed[tries] = done
  let isAccepted = false
  const thrown: Array<unknown> = []
  const accept = () => {
    if (isAccepted) return
    isAccepted = true
    accepted(done, observer, thrown)
  }
  const onSuccess = () => {
    if (slot !== undefined) slot.isAwaited = false
    accept()
    committed(tx, thrown)
    return told<A, E>(thrown, { _tag: "Done", exit: Exit.succeed(value) })
  }
  const commit = takeStep(tx.driver.commit(tx.request(), accept))
  return isAnswered(commit)
    ? onSuccess()
    : Effect.matchEffect(commit, { onSuccess, onFailure: (error) => told(thrown, failed(error, true)) })
}
