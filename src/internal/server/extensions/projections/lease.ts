/**
 * Chooses the one process that delivers events to a projection's handler (`docs/decisions/0047-projections.md`). Each
 * process that builds the projection has a _runner_. If all of them delivered, each event would be handled many times.
 * So one runner holds a lease, and the others are standbys that take over if it dies.
 *
 * The holder sends no heartbeats, so that an idle projection costs nothing. Instead a standby asks whether it is alive:
 * it writes a _probe_ to the projection's `signal` key, which all runners watch, and the holder answers by overwriting
 * it.
 *
 * Owner: one runner, whose fiber alternates between `acquire` and `hold`.
 *
 * 1. The holder does not renew the lease. A standby probes only when it sees unconsumed events and no progress. An idle
 *    projection therefore has no timer, and a lone runner writes no heartbeats.
 * 2. A standby takes the lease when one probe has stayed unanswered, without any progress, for the timeout in the
 *    lease. Only the time between its own successful checks counts, and each check counts for little more than one
 *    interval. An unavailable store, or a freeze of the standby, therefore causes no takeover.
 * 3. Every transaction that changes the holder also changes the signal.
 * 4. If the projection's row is missing, a runner writes it again, unless the signal says that an operator removed it.
 * 5. Killing a server erases its events. If a runner is waiting to retry one of them, it ends that wait. Otherwise it
 *    could wait forever for an event that an operator can neither see nor skip.
 * 6. A process that only works until it is idle (`runUntilIdle`) may end before its probe times out. It therefore
 *    writes the wall-clock time into its probe (`nextDueMillis`). A later call, in any process, takes the lease if that
 *    probe is older than the timeout and there was no progress.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { retryUntilSuccess } from "../../../base/background/backgroundLoop.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { MAX_CLOCK_SKEW_MILLIS } from "../../../base/recurrence/missed.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { monotonicTimeMillis } from "../../../base/time/clock.ts"
import { observeSilence, type Silence } from "../../../base/time/silence.ts"
import { MAX_AWAITED_RETRY_MILLIS, NOW } from "../../../store/tenant/idleChecks.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { runTransaction, transact } from "../../../store/transaction/retries/retryLoop.ts"
import { decodeSignal, type ProjectionRow, Projections, TimedProbe } from "../../features/events/projectionRows.ts"
import { type ProjectionCursor, register, type Registration } from "./cursor.ts"
import { readBacklog, readIsolated } from "./log.ts"

const CHECKS_PER_TIMEOUT = 6

/** Effects that complete when the projection's signal or the definition's log may have changed, and after a kill. */
export interface Changes {
  readonly signal: Effect.Effect<void>
  readonly log: Effect.Effect<void>
  readonly kill: Effect.Effect<void>
}

/** The time until which a runner whose batch has failed at `position` does not take the lease. */
export interface Backoff {
  readonly position: Uint8Array
  /** The number of retries that had been requested when the batch was read. A further request ends the backoff. */
  readonly retries: number
  readonly untilMillis: number
}

/**
 * The result of a check by a standby. `Idle` waits for a new event, and `Waiting` checks again after `millis`.
 * `silence` measures for how long the holder has shown no sign of life (2).
 */
type Step =
  | { readonly _tag: "Acquired" }
  | { readonly _tag: "Stopped"; readonly reason: string }
  | { readonly _tag: "Idle"; readonly intervalMillis: number }
  | { readonly _tag: "Waiting"; readonly millis: number; readonly oldestMillis: number; readonly silence?: Silence }

const CHECK_AGAIN: Step = { _tag: "Waiting", millis: 0, oldestMillis: Infinity }

const REMOVED: Step = { _tag: "Stopped", reason: "was removed. It starts again when a process builds its layer" }

const DAMAGED: Step = { _tag: "Stopped", reason: "has a damaged cursor. Reset or remove it with Admin.projections" }

/** Returns whether a backoff still applies. Progress, a reset, a skip and a requested retry end it. */
export const isBackingOff = (backoff: Backoff | undefined, position: Uint8Array, failure: ProjectionRow["failure"]) =>
  backoff !== undefined && failure?.retries === backoff.retries && Tuple.equalsBytes(backoff.position, position)

/** Returns the time for which a runner must still wait after its own failure. */
const remainingBackoffMillis = (
  { failure, position }: ProjectionRow,
  backoff: Backoff | undefined,
  nowMillis: number
) => isBackingOff(backoff, position, failure) ? backoff!.untilMillis - nowMillis : 0

export class Lease {
  readonly #cursor: ProjectionCursor
  readonly #changes: Changes
  readonly #registration: Registration
  /** Gives the lag metric the time of the oldest unconsumed event, or `Infinity` if there is none. */
  readonly #reportOldestEvent: (millis: number) => void

  constructor(
    cursor: ProjectionCursor,
    changes: Changes,
    registration: Registration,
    reportOldestEvent: (millis: number) => void
  ) {
    this.#cursor = cursor
    this.#changes = changes
    this.#registration = registration
    this.#reportOldestEvent = reportOldestEvent
  }

  /** Waits until this runner has the lease. */
  acquire(backoff: Backoff | undefined): Effect.Effect<void, BackendError> {
    return Effect.gen({ self: this }, function*() {
      const { label, tenant } = this.#cursor
      const { kill, signal } = this.#changes
      let previous: Step | undefined
      while (true) {
        const silence = previous?._tag === "Waiting" ? previous.silence : undefined
        const nowMillis = yield* monotonicTimeMillis
        const step: Step = yield* runTransaction(tenant, (tx) => this.#check(tx, nowMillis, backoff, silence))
        if (step._tag === "Acquired") return
        this.#reportOldestEvent(step._tag === "Waiting" ? step.oldestMillis : Infinity)
        if (step._tag === "Stopped" && step !== previous) yield* logWarning(`${label} ${step.reason}`)
        previous = step
        const changed = backoff === undefined ? signal : Effect.raceFirst(signal, kill)
        yield* Effect.raceFirst(changed, this.#untilNextCheck(step))
      }
    })
  }

  /** Answers probes, and completes when this runner no longer has the lease. */
  get hold(): Effect.Effect<void> {
    const cursor = this.#cursor
    const answer = withAttempt((tx) =>
      Effect.map(allReads([cursor.readOwnRow(tx, "snapshot"), tx.get(cursor.keys.signal)]), ([row, signal]) => {
        if (row !== undefined && decodeSignal(signal) === "probe") cursor.keys.notify(tx, "change")
        return row === undefined
      })
    )
    const isLost = retryUntilSuccess(
      { component: "projections", name: `${cursor.label}: checking the lease` },
      transact(cursor.tenant, answer, { workClass: "liveness" })
    )
    return Effect.asVoid(Effect.repeat(Effect.andThen(this.#changes.signal, isLost), { until: (lost) => lost }))
  }

  /** Returns whether events are waiting that this runner may deliver now. */
  hasDueEvents(backoff: Backoff | undefined): Effect.Effect<boolean, BackendError> {
    const { keys, lease, tenant } = this.#cursor
    const read = Effect.fnUntraced(function*(tx: Attempt) {
      const row = (yield* keys.read(tx, "snapshot"))?.value
      if (row === undefined || (row.lease !== null && row.lease.owner !== lease.owner)) return false
      if (remainingBackoffMillis(row, backoff, yield* monotonicTimeMillis) > 0) return false
      return (yield* readBacklog(tx, keys, row.position, 1)).count > 0
    })
    return runTransaction(tenant, read)
  }

  /** Returns the time at which this runner may deliver the waiting events. Takes an expired lease. */
  nextDueMillis(backoff: Backoff | undefined): Effect.Effect<number, BackendError> {
    const { keys, lease: own, tenant } = this.#cursor
    const read = (tx: Attempt) =>
      Effect.gen({ self: this }, function*() {
        const [stored, signal] = yield* allReads([keys.read(tx, "snapshot"), tx.get(keys.signal)])
        const row = stored?.value
        if (row === undefined || (yield* readBacklog(tx, keys, row.position, 1)).count === 0) return Infinity
        const { lease, position } = row
        const delayMillis = remainingBackoffMillis(row, backoff, yield* monotonicTimeMillis)
        const retryMillis = tx.timeMillis + delayMillis
        if (lease === null || lease.owner === own.owner) {
          return delayMillis > MAX_AWAITED_RETRY_MILLIS
            ? retryMillis
            : NOW
        }
        let probe = decodeSignal(signal) === "probe" ? TimedProbe.decode(signal!.subarray(1)) : undefined
        if (
          probe === undefined || !Tuple.equalsBytes(probe.position, position) ||
          probe.millis > tx.timeMillis + MAX_CLOCK_SKEW_MILLIS
        ) {
          probe = { millis: tx.timeMillis, position }
          keys.notify(tx, "probe", TimedProbe.encode(probe))
        }
        const dueMillis = Math.max(retryMillis, probe.millis + lease.timeoutMillis)
        if (dueMillis <= tx.timeMillis) this.#take(tx, row)
        return dueMillis
      })
    return runTransaction(tenant, read)
  }

  // --- internal ---

  #untilNextCheck(step: Step): Effect.Effect<void> {
    // The delay after an append gives the holder time to consume it, and limits the reads of a standby.
    if (step._tag === "Idle") return Effect.andThen(this.#changes.log, Effect.sleep(step.intervalMillis))
    if (step._tag === "Waiting" && step.millis < Infinity) return Effect.sleep(step.millis)
    return Effect.never
  }

  /** One check by a standby: takes the lease if it is free or has expired, and otherwise probes or waits. */
  #check(
    tx: Attempt,
    nowMillis: number,
    backoff: Backoff | undefined,
    earlierSilence: Silence | undefined
  ): Effect.Effect<Step> {
    return Effect.gen({ self: this }, function*(): Effect.fn.Return<Step> {
      const { keys, lease: own } = this.#cursor
      const [bytes, signal] = yield* allReads([tx.get(keys.row, "snapshot"), tx.get(keys.signal)])
      if (bytes === undefined) {
        if (decodeSignal(signal) === "removal") return REMOVED
        yield* register(tx, keys, this.#registration)
        return CHECK_AGAIN
      }
      const row = Projections.value.decode(bytes)
      if (row === undefined) return DAMAGED
      const { lease, position } = row
      const isFree = lease === null || lease.owner === own.owner
      const delayMillis = remainingBackoffMillis(row, backoff, nowMillis)
      if (isFree && delayMillis <= 0) return this.#take(tx, row)
      // `isolated` is the position of the failing event, once that event has failed in a batch of one.
      const waitsForOneEvent = delayMillis > 0 && row.failure !== null && row.failure.isolated.length > 0
      if (waitsForOneEvent && (yield* readIsolated(tx, keys, row)) === undefined) {
        // The failing event was erased with its server, so the delay has no purpose any more.
        keys.retry(tx, (yield* keys.read(tx))?.value)
        return CHECK_AGAIN
      }

      const { count, oldestMillis = Infinity } = yield* readBacklog(tx, keys, position, 1)
      if (isFree) return { _tag: "Waiting", millis: delayMillis, oldestMillis }
      const intervalMillis = lease.timeoutMillis / CHECKS_PER_TIMEOUT
      if (count === 0) return { _tag: "Idle", intervalMillis }

      // Progress changes the row, and an answer changes the signal. Either restarts the silence.
      const fingerprint = Bytes.toLatin1(signal === undefined ? bytes : Bytes.concat(bytes, signal))
      const silence = observeSilence(earlierSilence, fingerprint, nowMillis, intervalMillis)
      if (decodeSignal(signal) !== "probe") {
        if (silence.countedMillis >= intervalMillis / 2) keys.notify(tx, "probe")
      } else if (silence.countedMillis >= lease.timeoutMillis && delayMillis <= 0) return this.#take(tx, row)
      return { _tag: "Waiting", millis: intervalMillis, oldestMillis, silence }
    })
  }

  #take(tx: Attempt, row: ProjectionRow): Step {
    const { keys, lease } = this.#cursor
    tx.addReadConflict(singleKeyRange(keys.row))
    keys.write(tx, { ...row, lease })
    keys.notify(tx, "change")
    return { _tag: "Acquired" }
  }
}
