/** The stored settings of a job type: a lease timeout that overrides the definition's, and the paused flag. */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { STAMP_BYTES } from "../definition/layout.ts"
import {
  type JobScope,
  type JobTypeModel,
  LEASE_TIMEOUT,
  MIN_LEASE_TIMEOUT_MILLIS,
  parseOptions,
  withJobScope
} from "../definition/model.ts"
import { deferredWrites } from "./deferredWrites.ts"

export interface JobTypeSettings {
  readonly leaseTimeoutMillis: number
  readonly isPaused: boolean
}

interface StoredSettings {
  readonly leaseTimeoutMillis: number | null
  readonly isPaused: boolean
}

const readStored = ({ keys, tx }: JobScope): Effect.Effect<StoredSettings> =>
  Effect.mapEager(tx.get(keys.settings), (bytes) => {
    const unpacked = bytes === undefined ? undefined : unpackValue(bytes)
    const fields = unpacked !== undefined && Result.isSuccess(unpacked) ? unpacked.success : undefined
    if (!Array.isArray(fields)) return { leaseTimeoutMillis: null, isPaused: false }
    const [leaseTimeoutMillis, isPaused] = fields
    const isValidTimeout = typeof leaseTimeoutMillis === "number" &&
      Number.isFinite(leaseTimeoutMillis) && leaseTimeoutMillis >= MIN_LEASE_TIMEOUT_MILLIS
    return { leaseTimeoutMillis: isValidTimeout ? leaseTimeoutMillis : null, isPaused: isPaused === true }
  })

/** Reads the effective settings. The lease timeout defaults to the definition's. */
export const read = (jobScope: JobScope): Effect.Effect<JobTypeSettings> =>
  Effect.mapEager(readStored(jobScope), ({ isPaused, leaseTimeoutMillis }) => ({
    leaseTimeoutMillis: leaseTimeoutMillis ?? jobScope.model.leaseTimeoutMillis,
    isPaused
  }))

const write = (jobScope: JobScope, update: (stored: StoredSettings) => StoredSettings): Effect.Effect<void> =>
  Effect.map(readStored(jobScope), (stored) => {
    const { isPaused, leaseTimeoutMillis } = update(stored)
    jobScope.tx.set(jobScope.keys.settings, packValue([leaseTimeoutMillis, isPaused]))
  })

export const setLeaseTimeout = (
  model: JobTypeModel,
  timeout: Duration.Input
): Effect.Effect<void, InvalidOption, Transaction> =>
  withJobScope(
    model,
    (jobScope) =>
      Effect.flatMap(
        parseOptions(model, { leaseTimeoutMillis: LEASE_TIMEOUT }, { leaseTimeout: timeout }),
        (parsed) => {
          notifyTimeoutChange(jobScope)
          return write(jobScope, (stored) => ({ ...stored, ...parsed }))
        }
      )
  )

const STAMP_PLACEHOLDER = new Uint8Array(STAMP_BYTES)

/**
 * Notifies lease owners that the timeout changed, and stores the versionstamp of the change. The rescuer compares
 * heartbeats with that versionstamp: an owner that has sent a later heartbeat knows the new timeout.
 */
const notifyTimeoutChange = ({ keys, tx }: JobScope): void => {
  tx.setVersionstampedValue(keys.timeoutChanged, STAMP_PLACEHOLDER, 0)
  deferredWrites(tx).notify(keys.revokedWatchKey)
  deferredWrites(tx).notify(keys.changedWatchKey)
}

export const getLeaseTimeout = (model: JobTypeModel): Effect.Effect<Duration.Duration, never, Transaction> =>
  withJobScope(
    model,
    (jobScope) => Effect.map(read(jobScope), ({ leaseTimeoutMillis }) => Duration.millis(leaseTimeoutMillis))
  )

export const pause = (model: JobTypeModel): Effect.Effect<void, never, Transaction> =>
  withJobScope(model, (jobScope) => write(jobScope, (stored) => ({ ...stored, isPaused: true })))

export const resume = (model: JobTypeModel): Effect.Effect<void, never, Transaction> =>
  withJobScope(model, (jobScope) => {
    deferredWrites(jobScope.tx).notify(jobScope.keys.pendingWatchKey)
    return write(jobScope, (stored) => ({ ...stored, isPaused: false }))
  })

export const isPaused = (model: JobTypeModel): Effect.Effect<boolean, never, Transaction> =>
  withJobScope(model, (jobScope) => Effect.map(read(jobScope), (settings) => settings.isPaused))
