/**
 * The stored row of a schedule: its watermark, whether it is paused, and its requested runs. Times are in milliseconds
 * since the epoch.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { packValue, unpackZeroCopy } from "../../encoding/codec.ts"
import { isTime } from "../../tenant/limits.ts"
import type { JobScope } from "../definition/model.ts"

/** The format version, stored as the first field of every row. */
const FORMAT = 1

export interface Row {
  /**
   * The normalized cron expression for which the row was written. A process that starts with a different expression
   * restarts the schedule.
   */
  readonly identity: string
  readonly expression: string
  readonly timeZone: string
  /** All occurrences up to this time have been handled. */
  readonly watermarkMillis: number
  /** The last handled occurrence. It is `undefined` before the first. */
  readonly lastMillis: number | undefined
  /**
   * The first occurrence after `watermarkMillis`. It is `undefined` until a process that runs the schedule computes it.
   */
  readonly nextMillis: number | undefined
  /** The last heartbeat of a process that runs the schedule. It is written at least every 12 hours. */
  readonly heartbeatMillis: number
  readonly isPaused: boolean
  /** The runs that an operator requested. Each entry is the time that will be part of the id of the run's job. */
  readonly requestedRuns: ReadonlyArray<number>
}

const encode = (row: Row): Uint8Array =>
  packValue([
    FORMAT,
    row.identity,
    row.expression,
    row.timeZone,
    row.watermarkMillis,
    row.lastMillis ?? null,
    row.nextMillis ?? null,
    row.heartbeatMillis,
    row.isPaused,
    row.requestedRuns
  ])

const isString = (value: unknown): boolean => typeof value === "string"
const isTimeOrNull = (value: unknown): boolean => value === null || isTime(value)

/** The validator of each field, in stored order. */
const FIELD_CHECKS: ReadonlyArray<(value: any) => boolean> = [
  (format) => format === FORMAT,
  isString,
  isString,
  isString,
  isTime,
  isTimeOrNull,
  isTimeOrNull,
  isTime,
  (isPaused) => typeof isPaused === "boolean",
  (requests) => Array.isArray(requests) && requests.every(isTime)
]

export const decode = (bytes: Uint8Array): Row | "damaged" => {
  const unpacked = unpackZeroCopy(bytes)
  const fields: any = Result.isSuccess(unpacked) ? unpacked.success : undefined
  if (!Array.isArray(fields)) return "damaged"
  if (fields.length !== FIELD_CHECKS.length || !FIELD_CHECKS.every((isValid, i) => isValid(fields[i]))) return "damaged"
  return {
    identity: fields[1],
    expression: fields[2],
    timeZone: fields[3],
    watermarkMillis: fields[4],
    lastMillis: fields[5] ?? undefined,
    nextMillis: fields[6] ?? undefined,
    heartbeatMillis: fields[7],
    isPaused: fields[8],
    requestedRuns: fields[9]
  }
}

export const read = ({ keys, tx }: JobScope, name: string): Effect.Effect<Row | "damaged" | undefined> =>
  Effect.map(tx.get(keys.schedule(name)), (bytes) => bytes === undefined ? undefined : decode(bytes))

export const write = ({ keys, tx }: JobScope, name: string, row: Row): void => tx.set(keys.schedule(name), encode(row))
