/** A store of limited capacity, for simulations. All processes that use it wait in one queue, in simulated time. */
import { Clock, Duration, Effect, Exit } from "effect"
// The benchmarks load this file too, and run without the condition that resolves "effect-dgen" to the sources.
import { Backend, type BackendError } from "../../../src/index.ts"
import { backendError } from "../../../src/internal/backend/shared/errors.ts"
import { monotonicMillis } from "../../../src/internal/base/time/clock.ts"

/** The function of this name in `support/commits.ts` needs Vitest, which the benchmarks do not load. */
const createsCommitMarker = ({ mutations: [first] }: Backend.CommitRequest): boolean =>
  first?.op === "set" && first.value.length === 0 && Buffer.from(first.key).includes("\x02commit\0")

/** The cost of a read, in written keys. */
const READ_COST = 0.25

/** A large value counts as several keys. */
const costOf = (mutation: Backend.Mutation) => mutation.op === "set" ? 1 + Math.floor(mutation.value.length / 250) : 1

/** A test may change the fields at any time. */
export class LimitedStore {
  keysPerSecond: number
  roundTripMillis = 0
  isAway = false
  requestCount = 0
  /** The time for which the store has worked. */
  workMillis = 0
  /**
   * Speculative reads count, because the commit checks them. A round trip carries the requests of one instant. The
   * creation of a commit marker does not count, because it depends on which transactions happen to overlap.
   */
  readonly counts = { reads: 0, writes: 0, commits: 0, roundTrips: 0 }
  #lastRequestMillis = NaN
  #busyUntilMillis = 0
  #stallMillis = 0

  constructor(keysPerSecond: number) {
    this.keysPerSecond = keysPerSecond
  }

  /** Runs the program of a simulated process on this store. */
  readonly provide = <A, E, R>(program: Effect.Effect<A, E, R>) =>
    Effect.flatMap(Clock.Clock, (clock) =>
      Effect.updateService(program, Backend.Backend, (backend) => ({
        ...backend,
        begin: Effect.map(backend.begin, (driver) => this.#limit(driver, clock))
      })))

  /** Delays the next request, and thereby all later ones. */
  stall(millis: number): Effect.Effect<void> {
    return Effect.sync(() => void (this.#stallMillis = millis))
  }

  #count(writes: number, nowMillis: number): void {
    if (writes > 0) this.counts.commits++
    this.counts.writes += writes
    if (nowMillis !== this.#lastRequestMillis) this.counts.roundTrips++
    this.#lastRequestMillis = nowMillis
  }

  #limit(driver: Backend.DriverTransaction, clock: Clock.Clock): Backend.DriverTransaction {
    const request = <A>(
      mutations: ReadonlyArray<Backend.Mutation>,
      run: () => Effect.Effect<A, BackendError.BackendError>,
      isCounted = true
    ) =>
      Effect.suspend(() => {
        if (this.isAway) return Effect.fail(backendError("Unavailable", "the store is away"))
        this.requestCount++
        const now = monotonicMillis(clock)
        if (isCounted) this.#count(mutations.length, now)
        if (this.keysPerSecond === Infinity && this.roundTripMillis === 0) return run()
        const cost = mutations.length === 0 ? READ_COST : mutations.reduce((sum, mutation) => sum + costOf(mutation), 0)
        this.#busyUntilMillis = Math.max(now, this.#busyUntilMillis) + this.#stallMillis +
          1_000 * cost / this.keysPerSecond
        this.#stallMillis = 0
        this.workMillis += 1_000 * cost / this.keysPerSecond
        return Effect.flatMap(clock.sleep(Duration.millis(this.#busyUntilMillis - now + this.roundTripMillis)), run)
      })
    // A speculative read has its result at once, and does not reach the store.
    const read = <A>(result: Effect.Effect<A, BackendError.BackendError>) => {
      this.counts.reads++
      return Exit.isExit(result) ? result : request([], () => result)
    }
    return {
      ...driver,
      get: (key) => read(driver.get(key)),
      getRange: (...range) => read(driver.getRange(...range)),
      commit: (writes, onPreCommit) =>
        writes.mutations.length === 0
          ? driver.commit(writes, onPreCommit)
          : request(writes.mutations, () => driver.commit(writes, onPreCommit), !createsCommitMarker(writes))
    }
  }
}
