/** The time that a process stores or compares with stored times. It differs from its clock only while that is wrong. */
import type * as Clock from "effect/Clock"
import type { Backend, ClockCheck } from "../../../Backend.ts"
import { systemClock } from "../../base/platform/effectInternals.ts"

/** A clock that the application has provided is exempt from the check. */
export const clockCheckOf = (backend: Backend["Service"], clock: Clock.Clock): ClockCheck | undefined =>
  clock === systemClock ? backend.clockCheck : undefined

export const storeTimeMillis = (backend: Backend["Service"], clock: Clock.Clock): number =>
  clock.currentTimeMillisUnsafe() - (clockCheckOf(backend, clock)?.offsetMillis ?? 0)
