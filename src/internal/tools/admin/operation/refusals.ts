/** The ways in which an admin operation refuses its input. Each fails before anything is written. */
import * as Effect from "effect/Effect"
import { RefusedByTarget } from "../../../base/diagnostics/invalidOption.ts"
import { OperationRefused } from "../../../base/diagnostics/operationRefused.ts"
import { type Draft, keepWording } from "../display/publish.ts"
import { guard, say, type Text } from "../display/wording.ts"
import { InvalidOption } from "./errors.ts"

export const invalidOption = (option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ option, problem }))

/** The refusal of an object whose stored row is damaged. The dashboard then offers only its removal. */
export class TargetDamaged extends RefusedByTarget {}

const refuse = (Refusal: typeof RefusedByTarget, option: string, subject: Text, problem: Text) =>
  Effect.fail(keepWording(new Refusal({ option, problem: String(problem) }), { message: say`${subject} ${problem}` }))

/** Fails for a valid name whose object does not allow the operation, such as a requeue of a running durable action. */
export const refusedByTarget = (option: string, problem: Text): Effect.Effect<never, InvalidOption> =>
  refuse(RefusedByTarget, option, `"${option}"`, problem)

export const refuseDamaged = (option: string, problem: Text): Effect.Effect<never, InvalidOption> =>
  refuse(TargetDamaged, option, `"${option}"`, problem)

/** Fails because an object is no longer as the operator has confirmed it. `option` is the one that described it. */
export const refusedByGuard = (option: string, problem: Text): Effect.Effect<never, InvalidOption> =>
  refuse(RefusedByTarget, option, guard(option), problem)

/** Like `refusedByGuard`, with the usual words around what has changed. */
export const refuseChanged = (option: string, change: string): Effect.Effect<never, InvalidOption> =>
  refusedByGuard(
    option,
    `is out of date, because ${change}. Nothing was changed. Check again, and repeat the operation`
  )

/** Creates the error for an object whose state does not allow the operation. */
export const operationRefused = (
  fields: Draft<ConstructorParameters<typeof OperationRefused>[0], "message">
): OperationRefused =>
  keepWording(new OperationRefused({ ...fields, message: String(fields.message) }), { message: say`${fields.message}` })
