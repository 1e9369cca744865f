/**
 * A backend that fails as stores do, at places that a seed chooses. It wraps a backend that does not fail.
 *
 * 1. A fault is decided before its step, from the node's own random numbers, so that one seed gives one history.
 * 2. Only what a store may do happens: a commit is refused or applied as a whole, also when its answer is lost; an answer
 *    "applied" is never wrong; a commit whose answer was lost may still arrive later, unless it conflicts.
 * 3. A delay uses the `Clock` of the calling fiber, except that of a read: a handler reads too, and its clock is frozen.
 */
import type * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type { Backend, CommitRequest, DriverTransaction, WatchRequest } from "../../Backend.ts"
import { BackendError, CommitUnknown, Conflict, TransactionTooOld, Unavailable } from "../../BackendError.ts"
import type { SeededRandom } from "./random.ts"

/**
 * How often a simulated store fails, as probabilities from 0 to 1: of a step, of a commit, or of a watch.
 *
 * @since 0.1.0
 * @category models
 */
export interface Faults {
  /** A commit is refused as a conflict, although there was none. */
  readonly conflict?: number | undefined
  /** A commit ends without an answer: it was applied, was not, or will be a little later. */
  readonly commitUnknown?: number | undefined
  /** A read or a commit is refused because its snapshot is too old. */
  readonly tooOld?: number | undefined
  /** From this step on, the store does not answer for up to two seconds. */
  readonly unavailable?: number | undefined
  /** A commit takes up to a second, before or after it is applied. */
  readonly slowCommit?: number | undefined
  /** A read takes up to a tenth of a second. */
  readonly slowRead?: number | undefined
  /** A watch never fires. */
  readonly lostWatch?: number | undefined
  /** A watch fires, within a second, although nothing changed. */
  readonly spuriousWatch?: number | undefined
}

const SLOW_COMMIT_MILLIS = 1_000
const SLOW_READ_MILLIS = 100
const OUTAGE_MILLIS = 2_000
const LATE_COMMIT_MILLIS = 3_000
const SPURIOUS_MILLIS = 1_000

/** What the wrapper needs of where it runs. */
export interface FaultEnvironment {
  readonly random: SeededRandom
  readonly faults: Faults
  /** The time of the store, which no node's clock has. */
  readonly nowMillis: () => number
  /** The clock of the node (3). */
  readonly clock: Clock.Clock
  /** Called at each step of the node: it may die here, or stand still. */
  readonly step: (operation: string) => Effect.Effect<void>
  /** Runs what goes on even if the node dies. */
  readonly detach: (effect: Effect.Effect<void>) => void
  /** Calls the node back, if it still lives. */
  readonly callback: (run: () => void) => void
}

const failure = {
  conflict: () =>
    new BackendError({ reason: new Conflict({ message: "simulated: another transaction wrote what this one read" }) }),
  tooOld: () => new BackendError({ reason: new TransactionTooOld({ message: "simulated: the snapshot is too old" }) }),
  unknown: () =>
    new BackendError({ reason: new CommitUnknown({ message: "simulated: the commit's answer was lost" }) }),
  unavailable: () => new BackendError({ reason: new Unavailable({ message: "simulated: the store does not answer" }) })
}

/** A backend that fails. */
export const withFaults = (
  backend: Backend["Service"],
  environment: FaultEnvironment,
  processId: Uint8Array
): Backend["Service"] => {
  let outageUntilMillis = -Infinity
  const { clock, faults, nowMillis, random, step } = environment
  /** A step of the node: the store may be gone, or go here. */
  const contactStore = (operation: string): Effect.Effect<void, BackendError> =>
    Effect.andThen(
      step(operation),
      Effect.suspend(() => {
        if (random.chance(faults.unavailable)) outageUntilMillis = nowMillis() + random.between(1, OUTAGE_MILLIS)
        return nowMillis() < outageUntilMillis ? Effect.fail(failure.unavailable()) : Effect.void
      })
    )
  const read = <A>(effect: Effect.Effect<A, BackendError>): Effect.Effect<A, BackendError> =>
    Effect.andThen(
      contactStore("read"),
      Effect.suspend(() => {
        if (random.chance(faults.tooOld)) return Effect.fail(failure.tooOld())
        return random.chance(faults.slowRead)
          ? Effect.andThen(clock.sleep(Duration.millis(random.between(1, SLOW_READ_MILLIS))), effect)
          : effect
      })
    )
  const begin = Effect.andThen(
    contactStore("begin"),
    Effect.map(backend.begin, (opened): DriverTransaction => {
      const driver = new LateCommitDriver(opened)
      return {
        readVersion: read(opened.readVersion),
        get: (key) => read(opened.get(key)),
        getRange: (from, to, options) => read(opened.getRange(from, to, options)),
        commit: (request, accepted) =>
          Effect.andThen(contactStore("commit"), Effect.suspend(() => commit(environment, driver, request, accepted))),
        close: () => driver.close()
      }
    })
  )
  return { ...backend, processId, commitCanBeUnknown: true, begin }
}

/** A transaction of the store that stays open for a commit that arrives late. */
class LateCommitDriver {
  readonly commit: DriverTransaction["commit"]
  readonly #driver: DriverTransaction
  #hasLateCommit = false
  #isClosed = false

  constructor(driver: DriverTransaction) {
    this.#driver = driver
    this.commit = driver.commit
  }

  close(): void {
    this.#isClosed = true
    if (!this.#hasLateCommit) this.#driver.close()
  }

  /** A commit that was sent now and arrives after a while, whatever became of the transaction. */
  commitLate(request: CommitRequest, millis: number): Effect.Effect<void> {
    this.#hasLateCommit = true
    // a commit that read nothing conflicts with what was written since it was sent
    return Effect.ignore(this.#driver.readVersion).pipe(
      Effect.andThen(Effect.sleep(millis)),
      Effect.andThen(Effect.ignore(this.#driver.commit(request, () => {}))),
      Effect.andThen(Effect.sync(() => {
        this.#hasLateCommit = false
        if (this.#isClosed) this.#driver.close()
      }))
    )
  }
}

/** One commit and its fate. */
const commit = (
  { callback, detach, faults, random, step }: FaultEnvironment,
  driver: LateCommitDriver,
  original: CommitRequest,
  accepted: () => void
): Effect.Effect<Uint8Array, BackendError> => {
  if (random.chance(faults.tooOld)) return Effect.fail(failure.tooOld())
  const request = {
    ...original,
    watches: original.watches.map((watch) => simulatedWatch(watch, random, faults, detach, callback))
  }
  const run = Effect.tap(driver.commit(request, accepted), () => step("applied"))
  if (request.mutations.length === 0) return run
  if (random.chance(faults.conflict)) return Effect.fail(failure.conflict())
  if (random.chance(faults.commitUnknown)) {
    switch (random.between(0, 2)) {
      case 0:
        return Effect.fail(failure.unknown())
      case 1:
        return Effect.andThen(Effect.ignore(driver.commit(request, () => {})), Effect.fail(failure.unknown()))
      default:
        detach(driver.commitLate(request, random.between(1, LATE_COMMIT_MILLIS)))
        return Effect.fail(failure.unknown())
    }
  }
  if (!random.chance(faults.slowCommit)) return run
  const wait = Effect.sleep(random.between(1, SLOW_COMMIT_MILLIS))
  return random.chance(0.5) ? Effect.andThen(wait, run) : Effect.tap(run, () => wait)
}

const simulatedWatch = (
  watch: WatchRequest,
  random: SeededRandom,
  faults: Faults,
  detach: FaultEnvironment["detach"],
  callback: FaultEnvironment["callback"]
): WatchRequest => {
  const isLost = random.chance(faults.lostWatch)
  const request: WatchRequest = {
    key: watch.key,
    fire: () => {
      if (!isLost) callback(watch.fire)
    },
    fail: (error) => callback(() => watch.fail(error)),
    onCancel: undefined
  }
  watch.onCancel = () => request.onCancel?.()
  if (random.chance(faults.spuriousWatch)) {
    detach(Effect.andThen(Effect.sleep(random.between(1, SPURIOUS_MILLIS)), Effect.sync(() => callback(watch.fire))))
  }
  return request
}
