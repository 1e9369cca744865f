/** The ways in which an admin operation refuses its input. Each fails with `InvalidOption`, before anything is written. */
import * as Effect from "effect/Effect"
import { RefusedByTarget } from "../../../base/diagnostics/invalidOption.ts"
import { InvalidOption } from "./errors.ts"

export const invalidOption = (option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ option, problem }))

/** Fails for a valid name whose object does not allow the operation, such as a requeue of a running durable action. */
export const refusedByTarget = (option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new RefusedByTarget({ option, problem }))

/** Fails because an object is no longer as the operator has confirmed it. `option` is the one that described it. */
export const refuseChanged = (option: string, change: string): Effect.Effect<never, InvalidOption> =>
  refusedByTarget(
    option,
    `is out of date, because ${change}. Nothing was changed. Check again, and repeat the operation`
  )
