/** Deletions that require confirmation. If the target does not exist, the command fails without prompting. */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import * as Tenant from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import type { NotConfirmed } from "./errors.ts"
import { confirm, type Output } from "./output.ts"

const ROLLBACK = Symbol("effect-dgen/cli/rollback")

/**
 * Runs the deletion as a dry run that is rolled back, so that a missing target fails before the prompt. Then prompts
 * for confirmation, and runs and commits the deletion.
 */
export const deleteWithConfirmation = <A, E>(
  question: string,
  yes: boolean,
  deletion: Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E | BackendError | NotConfirmed, Tenant.Tenant | Output> =>
  Tenant.transact(Effect.andThen(deletion, Effect.fail(ROLLBACK))).pipe(
    Effect.catch((error) => error === ROLLBACK ? Effect.void : Effect.fail(error as E | BackendError)),
    Effect.andThen(confirm(question, yes)),
    Effect.andThen(Tenant.transact(deletion))
  )
