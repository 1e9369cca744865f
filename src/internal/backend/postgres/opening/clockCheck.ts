/**
 * Compares the system's clock with the database's (`ClockCheck` in `Backend.ts`).
 *
 * Due times and retention depend on the clock of the process. One that is a day ahead would fire timers and delete
 * records a day early. While the difference exceeds `maxClockSkew`, `problem` is set and the process starts no work.
 *
 * Owner: the backend layer. One measurement runs at a time, and the timer ends with the layer.
 *
 * 1. Only the part of a difference that the round trip cannot explain counts, so a slow query stops no process.
 * 2. After the wall clock has jumped against the monotonic one, no transaction begins until it has been measured again.
 *    The jump alone proves nothing, because the monotonic clock stands still while a machine is suspended.
 * 3. Otherwise, transactions cause a measurement once a minute and do not wait for it. An unused layer sends no query,
 *    unless its clock has jumped or is wrong.
 *
 * The pool detects something else: a gap in which the process has not run. A stopped process has such a gap without a jump,
 * because both clocks advance, and a clock that is set back jumps without a gap.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import { constVoid } from "effect/Function"
import type { ClockCheck } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import { systemClock } from "../../../base/platform/effectInternals.ts"
import type { DriverLog } from "../../shared/driverLog.ts"
import { toBackendError } from "../common/errors.ts"
import type { Pool } from "../connections/pool.ts"

const WARNING_MILLIS = 5_000
const MIN_JUMP_MILLIS = 1_000
const TICK_MILLIS = 1_000
const MEASUREMENT_INTERVAL_MILLIS = 60_000

const READ_TIME = { text: "SELECT extract(epoch FROM clock_timestamp()) * 1000", values: [] }

type Database = Pick<Pool, "execute">

interface Measurement {
  /** How far the system's clock is ahead. */
  readonly offsetMillis: number
  /** The least distance between the clocks that the measurement proves. */
  readonly skewMillis: number
  readonly originMillis: number
  readonly monotonicMillis: number
}

/** The wall-clock time at which the monotonic clock was zero. It changes when either of them jumps. */
const readOrigin = (): number => systemClock.currentTimeMillisUnsafe() - performance.now()

const hasJumpedSince = (originMillis: number): boolean => Math.abs(readOrigin() - originMillis) >= MIN_JUMP_MILLIS

const measureOnce = async (database: Database): Promise<Measurement> => {
  const originMillis = readOrigin()
  const monotonicMillis = performance.now()
  const [row] = await database.execute([READ_TIME])
  const halfTripMillis = (performance.now() - monotonicMillis) / 2
  const offsetMillis = Math.round(originMillis + monotonicMillis + halfTripMillis - Number(row![0]))
  return { offsetMillis, skewMillis: Math.abs(offsetMillis) - halfTripMillis, originMillis, monotonicMillis }
}

/** Measures again after a jump during the query, but only once, because a clock that stands still always seems to jump. */
export const measureClock = async (database: Database): Promise<Measurement> => {
  const first = await measureOnce(database)
  return hasJumpedSince(first.originMillis) ? measureOnce(database) : first
}

const describe = ({ offsetMillis }: Measurement): string => {
  const distance = Duration.format(Duration.seconds(Math.round(Math.abs(offsetMillis) / 1_000)))
  return `the clock of this process is ${distance} ${offsetMillis > 0 ? "ahead of" : "behind"} the database's`
}

export class PostgresClockCheck implements ClockCheck {
  problem: string | undefined
  offsetMillis = 0
  readonly #database: Database
  readonly #maxSkewMillis: number
  readonly #log: DriverLog
  readonly #listeners = new Set<() => void>()
  readonly #timer: NodeJS.Timeout
  #latest: Measurement
  #measuring: Promise<void> | undefined
  #hasWarned = false

  constructor(database: Database, first: Measurement, maxSkewMillis: number, log: DriverLog) {
    this.#database = database
    this.#maxSkewMillis = maxSkewMillis
    this.#log = log
    this.#latest = first
    this.#record(first)
    this.#timer = setInterval(() => {
      if (this.problem !== undefined || hasJumpedSince(this.#latest.originMillis)) this.#measure().catch(constVoid)
    }, TICK_MILLIS).unref()
  }

  listen(listener: () => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  confirm(): Effect.Effect<void, BackendError> | undefined {
    const { monotonicMillis, originMillis } = this.#latest
    if (hasJumpedSince(originMillis)) {
      return Effect.tryPromise({ try: () => this.#measure(), catch: (cause) => toBackendError(cause, "read") })
    }
    if (performance.now() - monotonicMillis >= MEASUREMENT_INTERVAL_MILLIS) this.#measure().catch(constVoid)
    return undefined
  }

  close(): void {
    clearInterval(this.#timer)
  }

  #measure(): Promise<void> {
    this.#measuring ??= measureClock(this.#database).then((result) => this.#record(result)).finally(() => {
      this.#measuring = undefined
    })
    return this.#measuring
  }

  #record(measurement: Measurement): void {
    const wasWrong = this.problem !== undefined
    const isWrong = measurement.skewMillis > this.#maxSkewMillis
    const deservesWarning = !isWrong && measurement.skewMillis >= WARNING_MILLIS
    this.#latest = measurement
    this.offsetMillis = isWrong ? measurement.offsetMillis : 0
    this.problem = isWrong
      ? `${describe(measurement)}, which exceeds maxClockSkew. The process starts no work until the clocks agree`
      : undefined
    if (deservesWarning && !this.#hasWarned) this.#log.warn(`${describe(measurement)}. Synchronize the clocks`)
    this.#hasWarned = deservesWarning
    if (isWrong === wasWrong) return
    this.#log.warn(this.problem ?? "the clock of this process is within maxClockSkew again, so its work continues")
    for (const listener of Array.from(this.#listeners)) listener()
  }
}
