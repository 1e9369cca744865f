/**
 * The time that a process stores or compares with stored times. It is normally that of the process's clock. While the
 * backend finds that clock too far from the database's, the offset is subtracted, so that a wrong clock fires no timer
 * early.
 */
import type * as Clock from "effect/Clock"
import type { Backend, ClockCheck } from "../../../../Backend.ts"
import { systemClock } from "../../../base/platform/effectInternals.ts"

/** A clock that the application has provided is exempt from the check. */
export const clockCheckOf = (backend: Backend["Service"], clock: Clock.Clock): ClockCheck | undefined =>
  clock === systemClock ? backend.clockCheck : undefined

export const storeTimeMillis = (backend: Backend["Service"], clock: Clock.Clock): number =>
  clock.currentTimeMillisUnsafe() - (clockCheckOf(backend, clock)?.offsetMillis ?? 0)
