/**
 * What is stored for a type as a whole: its timeout where it differs from the definition's, and whether it is paused.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { InvalidOption } from "../definition/errors.ts"
import { STAMP_BYTES } from "../definition/layout.ts"
import { type JobScope, type JobTypeModel, parseDurationMillis, validateLeaseTimeout, withJobScope } from "../definition/model.ts"
import { touchedOf } from "./deferredWrites.ts"

export interface Settings {
  readonly timeoutMillis: number
  readonly isPaused: boolean
}

interface Stored {
  readonly timeoutMillis: number | null
  readonly isPaused: boolean
}

const readStored = ({ keys, tx }: JobScope): Effect.Effect<Stored> =>
  Effect.mapEager(tx.get(keys.settings), (bytes) => {
    const unpacked = bytes === undefined ? undefined : unpackValue(bytes)
    const fields = unpacked !== undefined && Result.isSuccess(unpacked) ? unpacked.success : undefined
    if (!Array.isArray(fields)) return { timeoutMillis: null, isPaused: false }
    const [timeoutMillis, isPaused] = fields
    const isTimeout = typeof timeoutMillis === "number" && validateLeaseTimeout(timeoutMillis) === undefined
    return { timeoutMillis: isTimeout ? timeoutMillis : null, isPaused: isPaused === true }
  })

/** The settings that hold now. */
export const read = (jobScope: JobScope): Effect.Effect<Settings> =>
  Effect.mapEager(readStored(jobScope), ({ isPaused, timeoutMillis }) => ({
    timeoutMillis: timeoutMillis ?? jobScope.model.leaseTimeoutMillis,
    isPaused
  }))

const write = (jobScope: JobScope, update: (stored: Stored) => Stored): Effect.Effect<void> =>
  Effect.map(readStored(jobScope), (stored) => {
    const { isPaused, timeoutMillis } = update(stored)
    jobScope.tx.set(jobScope.keys.settings, packValue([timeoutMillis, isPaused]))
  })

export const setLeaseTimeout = (
  model: JobTypeModel,
  timeout: Duration.Input
): Effect.Effect<void, InvalidOption, Transaction> =>
  withJobScope(model, (jobScope) => {
    const millis = parseDurationMillis(timeout)
    const problem = validateLeaseTimeout(millis)
    if (problem !== undefined) {
      return Effect.fail(new InvalidOption({ type: model.type, option: "leaseTimeout", problem }))
    }
    return Effect.andThen(
      Effect.sync(() => tellOfTimeout(jobScope)),
      write(jobScope, (stored) => ({ ...stored, timeoutMillis: millis! }))
    )
  })

const NO_STAMP = new Uint8Array(STAMP_BYTES)

/** Holders hear of another timeout, and the monitor can tell who has shown a sign of life since, and so has heard of it. */
const tellOfTimeout = ({ keys, tx }: JobScope): void => {
  tx.setVersionstampedValue(keys.timeoutChanged, NO_STAMP, 0)
  touchedOf(tx).ring(keys.revokedWatchKey)
  touchedOf(tx).ring(keys.changedWatchKey)
}

export const getLeaseTimeout = (model: JobTypeModel): Effect.Effect<Duration.Duration, never, Transaction> =>
  withJobScope(model, (jobScope) => Effect.map(read(jobScope), ({ timeoutMillis }) => Duration.millis(timeoutMillis)))

export const pause = (model: JobTypeModel): Effect.Effect<void, never, Transaction> =>
  withJobScope(model, (jobScope) => write(jobScope, (stored) => ({ ...stored, isPaused: true })))

export const resume = (model: JobTypeModel): Effect.Effect<void, never, Transaction> =>
  withJobScope(model, (jobScope) => {
    touchedOf(jobScope.tx).ring(jobScope.keys.pendingWatchKey)
    return write(jobScope, (stored) => ({ ...stored, isPaused: false }))
  })

export const isPaused = (model: JobTypeModel): Effect.Effect<boolean, never, Transaction> =>
  withJobScope(model, (jobScope) => Effect.map(read(jobScope), (settings) => settings.isPaused))
