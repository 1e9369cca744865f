/**
 * Seeded fault injection. Wraps a reliable backend so that it fails in the ways that real stores do.
 *
 * 1. Before an operation runs, the simulated process's own random generator decides which faults affect it. A seed
 *    therefore always produces the same history.
 * 2. Only faults that a real store can produce are injected. A commit is atomic, even if its response is lost. A commit
 *    that reports success was applied. A commit whose response was lost may still be applied later, unless it
 *    conflicts.
 * 3. Delays use the calling fiber's `Clock`, except for read and network delays. A read can run inside a handler, whose
 *    clock is frozen, so these use the process's clock.
 * 4. The wrapped backend is remote and supports speculative reads (values that are assumed first and validated later),
 *    so the library takes the same paths as it does on PostgreSQL and FoundationDB.
 * 5. A process detects that the store has gone back in time (a _rewind_, as after a restore) when it begins a
 *    transaction. Its earlier transactions can no longer commit, even late.
 */
import type * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type { Backend, CommitRequest, DriverTransaction, WatchRequest } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import { seedIds } from "../../../base/encoding/identity.ts"
import * as Options from "../../../base/options/options.ts"
import { backendError, type ReasonTag } from "../../shared/errors.ts"
import { StoreTimeline } from "../../shared/timeline.ts"
import type { SeededRandom } from "./random.ts"
import { SimulatedSpeculation } from "./speculativeReads.ts"

/**
 * The fault rates of a simulated store. Each rate is the probability, from 0 to 1, that the fault affects one
 * operation.
 *
 * @since 0.1.0
 * @category models
 */
export interface Faults {
  /** A commit fails with a spurious conflict. */
  readonly conflict?: number | undefined
  /**
   * A commit's response is lost. The commit may have been applied, may be applied shortly afterwards, or may never be
   * applied.
   */
  readonly commitUnknown?: number | undefined
  /** A read or a commit fails because its snapshot is too old. */
  readonly tooOld?: number | undefined
  /** The store becomes unavailable for up to two seconds. */
  readonly unavailable?: number | undefined
  /** A commit is delayed by up to one second, before or after it is applied. */
  readonly slowCommit?: number | undefined
  /** A read is delayed by up to 100 ms. */
  readonly slowRead?: number | undefined
  /** A watch never fires. */
  readonly lostWatch?: number | undefined
  /** A watch fires within one second, although its key did not change. */
  readonly spuriousWatch?: number | undefined
  /** Maximum network delay of every read and commit, in milliseconds. This is a duration, not a rate. Default: 0. */
  readonly latencyMillis?: number | undefined
}

const rate = Options.optional(
  Options.rule(Schema.Finite.check(Schema.isBetween({ minimum: 0, maximum: 1 })), "a probability from 0 to 1")
)

const nonNegative = Options.optional(
  Options.rule(Schema.Finite.check(Schema.isGreaterThanOrEqualTo(0)), "a finite number of at least 0")
)

export const FAULT_RULES = {
  conflict: rate,
  commitUnknown: rate,
  tooOld: rate,
  unavailable: rate,
  slowCommit: rate,
  slowRead: rate,
  lostWatch: rate,
  spuriousWatch: rate,
  latencyMillis: { ...nonNegative, option: "latencyMillis" }
}

const SLOW_COMMIT_MILLIS = 1_000
const SLOW_READ_MILLIS = 100
const OUTAGE_MILLIS = 2_000
const LATE_COMMIT_MILLIS = 3_000
const SPURIOUS_WATCH_MILLIS = 1_000

/** The parts of the simulation that fault injection needs. */
export interface FaultEnvironment {
  readonly random: SeededRandom
  readonly faults: Faults
  /** Returns the store's time, which has no clock skew. */
  readonly nowMillis: () => number
  /** Returns how often the store has gone back in time. */
  readonly rewindCount: () => number
  /** The clock of the simulated process. Reads wait on it, because the clock of a handler is frozen. */
  readonly clock: Clock.Clock
  /** Runs at each store operation. The simulation may kill or freeze the process here. */
  readonly step: (operation: string) => Effect.Effect<void>
  /** Forks an effect that continues even if the process is killed. */
  readonly detach: (effect: Effect.Effect<void>) => void
  /** Runs a callback in the process, unless the process has been killed. */
  readonly callback: (run: () => void) => void
}

const fault = (tag: ReasonTag, text: string) => Effect.suspend(() => backendError(tag, `simulated fault: ${text}`))

const CONFLICT = fault("Conflict", "another transaction changed a key that this transaction read")
const TOO_OLD = fault("TransactionTooOld", "the snapshot is too old")
const COMMIT_UNKNOWN = fault("CommitUnknown", "the response to the commit was lost")
const UNAVAILABLE = fault("Unavailable", "the store is unavailable")

/** Wraps `backend` with fault injection. */
export const withFaults = (
  backend: Backend["Service"],
  environment: FaultEnvironment,
  processId: Uint8Array
): Backend["Service"] => {
  seedIds(processId)
  let outageUntilMillis = -Infinity
  const { clock, nowMillis, random, rewindCount, step } = environment
  const timeline = new StoreTimeline()
  let detectedRewinds = rewindCount()
  const detectRewind = () => {
    if (detectedRewinds === rewindCount()) return
    detectedRewinds = rewindCount()
    timeline.advance()
  }
  /** Precedes each store operation. It may start an outage, and it fails during one. */
  const contactStore = (operation: string): Effect.Effect<void, BackendError> =>
    Effect.flatMap(step(operation), () => {
      if (random.chance(environment.faults.unavailable)) {
        outageUntilMillis = nowMillis() + random.between(1, OUTAGE_MILLIS)
      }
      return nowMillis() < outageUntilMillis ? UNAVAILABLE : Effect.void
    })

  /** The network delay in one direction. */
  const latency = Effect.suspend(() => {
    const { latencyMillis = 0 } = environment.faults
    return latencyMillis > 0 ? clock.sleep(Duration.millis(random.next() * latencyMillis / 2)) : Effect.void
  })
  const begin = Effect.andThen(
    contactStore("begin"),
    Effect.map(backend.begin, (begun): DriverTransaction => {
      detectRewind()
      const opened = failAfterRewind(begun, rewindCount)
      const driver = new LateCommitDriver(opened)
      const speculation = new SimulatedSpeculation(opened)
      const request = <A>(operation: string, run: () => Effect.Effect<A, BackendError>) =>
        latency.pipe(
          Effect.andThen(contactStore(operation)),
          Effect.andThen(() => speculation.validate()),
          Effect.andThen(run),
          Effect.tap(latency)
        )
      const read = <A>(run: () => Effect.Effect<A, BackendError>) =>
        request("read", () => {
          if (random.chance(environment.faults.tooOld)) return TOO_OLD
          if (!random.chance(environment.faults.slowRead)) return run()
          return Effect.andThen(clock.sleep(Duration.millis(random.between(1, SLOW_READ_MILLIS))), run)
        })
      return {
        readVersion: read(() => opened.readVersion),
        get: (key) => {
          const assumed = speculation.find(key)
          return assumed === undefined ? read(() => opened.get(key)) : Effect.succeed(assumed.value)
        },
        getRange: (from, to, options) =>
          speculation.isAssumedEmpty({ begin: from, end: to })
            ? Effect.succeed([])
            : read(() => opened.getRange(from, to, options)),
        commit: (writes, onPreCommit) =>
          speculation.withSnapshot(request("commit", () => commit(environment, driver, writes, onPreCommit))),
        close: () => driver.close(),
        speculativeReads: speculation
      }
    })
  )
  return { ...backend, processId, commitCanBeUnknown: true, isRemote: true, begin, timeline }
}

/** Makes the operations of a transaction fail once the store has gone back in time. */
const failAfterRewind = (driver: DriverTransaction, rewindCount: () => number): DriverTransaction => {
  const initialCount = rewindCount()
  const unlessRewound = <A>(run: () => Effect.Effect<A, BackendError>) =>
    Effect.suspend(() => rewindCount() === initialCount ? run() : TOO_OLD)
  return {
    readVersion: unlessRewound(() => driver.readVersion),
    get: (key) => unlessRewound(() => driver.get(key)),
    getRange: (begin, end, options) => unlessRewound(() => driver.getRange(begin, end, options)),
    commit: (request, onPreCommit) => unlessRewound(() => driver.commit(request, onPreCommit)),
    close: () => driver.close()
  }
}

/** Wraps a driver transaction so that it stays open until a late commit has arrived. */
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

  /** Commits after a delay, even if the caller has closed the transaction in the meantime. */
  commitLate(request: CommitRequest, millis: number): Effect.Effect<void> {
    this.#hasLateCommit = true
    // Take the snapshot now, so that a transaction without reads still conflicts with writes made during the delay.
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

/** Runs one commit with randomly chosen faults. */
const commit = (
  environment: FaultEnvironment,
  driver: LateCommitDriver,
  original: CommitRequest,
  onPreCommit: () => void
): Effect.Effect<Uint8Array, BackendError> => {
  const { detach, faults, random, step } = environment
  if (random.chance(faults.tooOld)) return TOO_OLD
  const request = { ...original, watches: original.watches.map((watch) => simulatedWatch(environment, watch)) }
  const run = Effect.tap(driver.commit(request, onPreCommit), () => step("applied"))
  if (request.mutations.length === 0) return run
  if (random.chance(faults.conflict)) return CONFLICT
  if (random.chance(faults.commitUnknown)) {
    const status = (["lost", "applied", "late"] as const)[random.between(0, 2)]
    if (status === "late") detach(driver.commitLate(request, random.between(1, LATE_COMMIT_MILLIS)))
    const unansweredCommit = status === "applied" ? Effect.ignore(driver.commit(request, () => {})) : Effect.void
    return Effect.andThen(unansweredCommit, COMMIT_UNKNOWN)
  }
  if (!random.chance(faults.slowCommit)) return run
  const wait = Effect.sleep(random.between(1, SLOW_COMMIT_MILLIS))
  return random.chance(0.5) ? Effect.andThen(wait, run) : Effect.tap(run, () => wait)
}

const simulatedWatch = ({ callback, detach, faults, random }: FaultEnvironment, watch: WatchRequest): WatchRequest => {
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
    detach(Effect.map(Effect.sleep(random.between(1, SPURIOUS_WATCH_MILLIS)), () => callback(watch.fire)))
  }
  return request
}
