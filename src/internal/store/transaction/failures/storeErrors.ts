/**
 * Remembers a store's last error. Transactions retry for longer than most callers wait, so without this record neither a
 * timeout nor the log would say why nothing succeeds.
 *
 * Owner: each backend has one record, which all its tenant layers share. Errors that concern one tenant are not recorded.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { Backend } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { monotonicMillis } from "../../../base/time/clock.ts"
import { observeWrites } from "../time/storeWaits.ts"
import { isPermanentFailure, isStoreFailure } from "./failures.ts"

/** Retries hide a shorter outage from callers, so it is not logged. */
const FIRST_WARNING_MILLIS = 1_000

const WARNING_INTERVAL_MILLIS = 60_000

/** Errors that are further apart belong to different outages, even if this process has written nothing in between. */
const MAX_GAP_MILLIS = 30_000

/** A store's last error. The times are monotonic. */
interface LastError {
  readonly error: BackendError
  readonly millis: number
  readonly hasWrittenSince: () => boolean
  nextWarningMillis: number
}

const recordOf = memoizeAcrossCopies("storeErrors", (_backend: Backend["Service"]): { last?: LastError } => ({}))

const isOngoing = (last: LastError, nowMillis: number): boolean =>
  !last.hasWrittenSince() && nowMillis - last.millis <= MAX_GAP_MILLIS

/** Records the error of an attempt, if the store is at fault, and logs it if the store keeps failing. */
export const recordStoreError = (backend: Backend["Service"], error: BackendError): Effect.Effect<void> => {
  if (!isStoreFailure(error) || isPermanentFailure(error)) return Effect.void
  return Clock.clockWith((clock) => {
    const record = recordOf(backend)
    const millis = monotonicMillis(clock)
    const previous = record.last
    const continuesOutage = previous !== undefined && isOngoing(previous, millis)
    const nextWarningMillis = continuesOutage ? previous.nextWarningMillis : millis + FIRST_WARNING_MILLIS
    record.last = { error, millis, hasWrittenSince: observeWrites(backend), nextWarningMillis }
    if (millis < nextWarningMillis) return Effect.void

    record.last.nextWarningMillis = millis + WARNING_INTERVAL_MILLIS
    return logWarning("the store keeps failing, so calls and background work wait for it", error.message)
  })
}

/** Returns the message of the store's last error, unless the store had recovered before a wait of `waitedMillis` began. */
export const lastStoreError = (
  backend: Backend["Service"],
  clock: Clock.Clock,
  waitedMillis: number
): string | undefined => {
  const { last } = recordOf(backend)
  if (last === undefined) return undefined
  const nowMillis = monotonicMillis(clock)
  const wasDuringWait = nowMillis - last.millis <= waitedMillis
  return wasDuringWait || isOngoing(last, nowMillis) ? sanitizeText(last.error.message) : undefined
}
