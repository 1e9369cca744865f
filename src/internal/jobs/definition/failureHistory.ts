/**
 * Stores the times and errors of a job's failed attempts, from which any process can rebuild the state of its retry
 * `Schedule` (`retry.ts`).
 *
 * The history is part of the job's row, so its size is bounded. One that is too large drops the failures that can best
 * be estimated from their neighbours, such as the middle one of three equal errors a minute apart. It always keeps the
 * first failure and the last two.
 */
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import { isBytes } from "../../base/platform/realms.ts"

/** The size above which a history drops failures, in bytes. Every change of the job's state writes it again. */
const MAX_HISTORY_BYTES = 3_000

export interface Failure {
  readonly attempt: number
  readonly millis: number
  /** The packed snapshot of the error, as a Latin-1 string. */
  readonly error: string
}

/** Each distinct error, and for each failure its attempt, its time since the previous failure, and the index of its error. */
const isStoredHistory = Schema.is(Schema.Tuple([
  Schema.Array(Schema.declare(isBytes)),
  Schema.Array(Schema.Tuple([Schema.Int, Schema.Finite, Schema.Int]))
]))

/** A damaged history is empty. */
export const decodeHistory = (bytes: Uint8Array | undefined): ReadonlyArray<Failure> => {
  const stored = bytes && Result.getOrUndefined(unpackValue(bytes))
  if (!isStoredHistory(stored)) return []
  const errors = stored[0].map(Bytes.toLatin1)
  let millis = 0
  return stored[1].map(([attempt, elapsed, index]) => {
    millis += elapsed
    return { attempt, millis, error: errors[index] ?? "" }
  })
}

const encode = (failures: ReadonlyArray<Failure>): Uint8Array => {
  const errors = [...new Set(failures.map(({ error }) => error))]
  return packValue([
    errors.map(Bytes.fromLatin1),
    failures.map(({ attempt, error, millis }, i) => [
      attempt,
      millis - (failures[i - 1]?.millis ?? 0),
      errors.indexOf(error)
    ])
  ])
}

/** Estimates a failure that is not in the history: it has the error of the next one, and the attempts are evenly spaced. */
export const estimateFailure = (attempt: number, before: Failure | undefined, after: Failure): Failure => {
  const share = before === undefined ? 0 : (after.attempt - attempt) / (after.attempt - before.attempt)
  const millis = Math.round(after.millis - share * (after.millis - (before?.millis ?? 0)))
  return { attempt, millis, error: after.error }
}

/** Returns the index of the failure whose estimate is best: first by its error, and then by its time. */
const findMostPredictable = (failures: ReadonlyArray<Failure>): number => {
  const losses = failures.slice(1, -2).map(({ attempt, error, millis }, i) => {
    const estimate = estimateFailure(attempt, failures[i], failures[i + 2]!)
    return { index: i + 1, ofError: Number(estimate.error !== error), ofTime: Math.abs(estimate.millis - millis) }
  })
  return losses.sort((a, b) => a.ofError - b.ofError || a.ofTime - b.ofTime || b.index - a.index)[0]!.index
}

export const encodeHistory = (failures: ReadonlyArray<Failure>): Uint8Array => {
  const bytes = encode(failures)
  if (bytes.length <= MAX_HISTORY_BYTES || failures.length <= 3) return bytes
  return encodeHistory(failures.toSpliced(findMostPredictable(failures), 1))
}
