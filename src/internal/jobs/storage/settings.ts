/** The stored settings of a job type: a lease timeout that overrides the definition's, and the paused flag. */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type { Transaction } from "../../../Transaction.ts"
import * as Table from "../../table/table.ts"
import * as Value from "../../table/value.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { JobType, STAMP_BYTES } from "../definition/layout.ts"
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

export const StoredSettings = Table.make(JobType, "settings", {
  key: [],
  // `read` validates the timeout, so that a damaged timeout does not resume a paused type.
  value: Value.fields({ leaseTimeoutMillis: Schema.Unknown, isPaused: Schema.Boolean }),
  about: "The stored lease timeout and the paused flag."
})

export const TimeoutChange = Table.make(JobType, "timeout-changed", {
  key: [],
  value: Value.bytes,
  about: "The versionstamp of the last change of the lease timeout."
})

export const StoredCheckpoint = Table.make(JobType, "checkpoint", {
  key: [],
  value: Value.fields({ stamp: Schema.Uint8Array, seenAtMillis: Schema.Finite }),
  about: "The newest heartbeat that `runUntilIdle` has seen, and when. It exists if that call has left jobs running."
})

const isLeaseTimeout = (millis: unknown): millis is number =>
  Number.isFinite(millis) && (millis as number) >= MIN_LEASE_TIMEOUT_MILLIS

/** Reads the effective settings. The lease timeout defaults to the definition's. */
export const read = ({ keys, model, tx }: JobScope): Effect.Effect<JobTypeSettings> =>
  Effect.mapEager(StoredSettings.of(keys).get(tx, []), (stored) => ({
    leaseTimeoutMillis: isLeaseTimeout(stored?.leaseTimeoutMillis)
      ? stored.leaseTimeoutMillis
      : model.leaseTimeoutMillis,
    isPaused: stored?.isPaused === true
  }))

const write = ({ keys, tx }: JobScope, change: Partial<JobTypeSettings>): Effect.Effect<void> => {
  const settings = StoredSettings.of(keys)
  return Effect.map(
    settings.get(tx, []),
    (stored) => settings.set(tx, [], { leaseTimeoutMillis: undefined, isPaused: false, ...stored, ...change })
  )
}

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
          return write(jobScope, parsed)
        }
      )
  )

const STAMP_PLACEHOLDER = new Uint8Array(STAMP_BYTES)

/**
 * Notifies lease owners that the timeout changed, and stores the versionstamp of the change. The rescuer compares
 * heartbeats with that versionstamp: an owner that has sent a later heartbeat knows the new timeout.
 */
const notifyTimeoutChange = ({ keys, tx }: JobScope): void => {
  tx.setVersionstampedValue(TimeoutChange.prefixOf(keys), STAMP_PLACEHOLDER, 0)
  deferredWrites(tx).notify(keys.revokedWatchKey)
  deferredWrites(tx).notify(keys.changedWatchKey)
}

export const getLeaseTimeout = (model: JobTypeModel): Effect.Effect<Duration.Duration, never, Transaction> =>
  withJobScope(
    model,
    (jobScope) => Effect.map(read(jobScope), ({ leaseTimeoutMillis }) => Duration.millis(leaseTimeoutMillis))
  )

export const pause = (model: JobTypeModel): Effect.Effect<void, never, Transaction> =>
  withJobScope(model, (jobScope) => write(jobScope, { isPaused: true }))

export const resume = (model: JobTypeModel): Effect.Effect<void, never, Transaction> =>
  withJobScope(model, (jobScope) => {
    deferredWrites(jobScope.tx).notify(jobScope.keys.pendingWatchKey)
    return write(jobScope, { isPaused: false })
  })

export const isPaused = (model: JobTypeModel): Effect.Effect<boolean, never, Transaction> =>
  withJobScope(model, (jobScope) => Effect.map(read(jobScope), (settings) => settings.isPaused))
