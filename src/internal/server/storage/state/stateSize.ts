/**
 * Limits the size of a server's state. A transaction can write only 10 MB, so a larger state could never be rewritten
 * as a whole, which a migration may need. A state within the limit can (`server/state/packs.ts`), although loading it
 * can take several attempts (`state.ts`).
 */
import * as Effect from "effect/Effect"
import { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import type * as StateCodec from "../../state/codec.ts"
import type { OutdatedState } from "./state.ts"

/**
 * Maximum size of a server's state in bytes: 8,000,000. The size counts the state's stored keys and values, but
 * the id of a list item only once. A message that would grow the state beyond the limit is dead-lettered. A message
 * that does not grow the state is accepted at any size.
 *
 * @since 0.1.0
 * @category limits
 */
export const STATE_LIMIT_BYTES = 8_000_000

/** A migration's result or a message's writes are blamed for overfilling a transaction if they alone exceed this. */
const FILLS_TRANSACTION_BYTES = 9_500_000

const groupDigits = (bytes: number): string => bytes.toLocaleString("en")

/** Returns the error for a valid state that cannot be stored. */
export const rejectedState = (problem: string): StateError =>
  new StateError({ operation: "encode", reason: "Rejected", field: "", problem })

const tooLarge = (size: number): StateError =>
  rejectedState(
    `it would grow to ${groupDigits(size)} bytes, and the limit is ${groupDigits(STATE_LIMIT_BYTES)}. ` +
      "Remove data from the state, or divide it among several servers"
  )

const tooManyWrites = (size: number): StateError =>
  rejectedState(
    `the message writes ${groupDigits(size)} bytes, which is too much for one transaction. Split the message`
  )

/** Returns the error for a write that changes the size of a state, if the write must be rejected. */
export const checkGrowth = (size: number, previousSize: number): StateError | undefined =>
  size > STATE_LIMIT_BYTES && size > previousSize ? tooLarge(size) : undefined

/**
 * Writes a state for the first time after a migration from the version `from` to `to`. `migrated` is the migration's
 * result, `draft` its encoding if there is one, and `state` what a handler has made of it.
 *
 * If the write is too large, either the message or the migration is to blame. The error's reason is `Rejected` for the
 * message, and `MigrationFailed` for the migration, so that no message becomes a dead letter because of it.
 */
export const writeMigrated = Effect.fnUntraced(function*(
  codec: StateCodec.StateCodec<unknown>,
  prefix: Uint8Array,
  { draft, migrated, state }: OutdatedState & { readonly migrated: unknown; readonly state: unknown },
  [from, to]: readonly [from: number, to: number]
): Effect.fn.Return<StateCodec.Stored<unknown>, StateError, Transaction> {
  const tx = yield* CurrentAttempt
  // Returns an error only if the message is to blame. Any other write that does not fit is blamed on the migration.
  const findMessageFault = (size: number, fitsTransaction: boolean) => {
    if (fitsTransaction && size <= STATE_LIMIT_BYTES) return undefined
    const migratedSize = (draft ?? codec.preview(prefix, undefined, migrated))?.size ?? Infinity
    const isMigrationAtFault = !fitsTransaction && migratedSize > FILLS_TRANSACTION_BYTES
    if (isMigrationAtFault) return undefined
    const growthError = checkGrowth(size, migratedSize)
    if (growthError !== undefined) return growthError
    const messageBytes = tx.size + Math.max(0, size - migratedSize)
    return !fitsTransaction && messageBytes > FILLS_TRANSACTION_BYTES ? tooManyWrites(messageBytes) : undefined
  }
  const stored = yield* codec.replaceIn(tx, prefix, state, findMessageFault, draft)
  if (stored !== undefined) return stored
  return yield* new StateError({
    operation: "encode",
    reason: "MigrationFailed",
    field: "",
    problem: `the migration from version ${from} to ${to} changes more data than fits in one transaction. Its result ` +
      `should have at most ${groupDigits(STATE_LIMIT_BYTES)} bytes`
  })
})
