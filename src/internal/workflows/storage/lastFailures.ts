/**
 * Keeps the latest error of an activity that the engine repeats within one attempt, such as a refund that keeps crashing.
 * Such a failure leaves no step, so tools would otherwise show only the steps that have succeeded. The record is an entry of
 * the history that no replay reads. It stays after the activity has ended or was given up.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import { type Address, decodeEntry, keyOf, type Path } from "./layout.ts"

const LastFailure = Schema.Struct({
  name: Schema.String,
  attempt: Schema.Int,
  failures: Schema.Int,
  /** The times of the first and of the latest failure, and the time at which the activity is due again. */
  since: Schema.Finite,
  at: Schema.Finite,
  nextAt: Schema.Finite,
  /** The text of the latest error, without its redacted parts. */
  error: Schema.String
})

export type LastFailure = typeof LastFailure.Type

const PREFIX = "lastFailure/"

export const lastFailureOf = (activity: string): Path => ["value", `${PREFIX}${activity}`]

/** Reads up to `limit` records of an execution, in order of name. It causes no conflicts, and leaves out a damaged one. */
export const readLastFailures = (
  tx: Attempt,
  address: Address,
  limit: number
): Effect.Effect<ReadonlyArray<LastFailure>> => {
  // Without the byte that ends a packed string, this is the start of the keys of all records.
  const begin = keyOf(tx, address, "history", lastFailureOf("")).slice(0, -1)
  return Effect.map(
    Chunks.peek(tx, { begin, end: Ranges.endOf(begin) }, limit),
    (values) => values.map((value) => decodeEntry(value)?.value).filter(Schema.is(LastFailure))
  )
}
