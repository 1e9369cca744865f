/**
 * Records which jobs keep failing without progress, so that the admin tools can report them. Nothing else would show
 * such a job: by default it is retried forever, so it never becomes dead, and each of its retries starts on time.
 *
 * A job is _failing_ if an attempt fails an hour or more after an earlier one, and both have left the same data. A job
 * that saves "10 %" in every attempt is therefore failing, and an import that saves a later page each time is not.
 *
 * 1. Each failed attempt decides anew whether its job is failing. Only a failing job has a row in `FailingJobs`, so
 *    finding one does not read the other jobs that wait for a retry.
 * 2. The job's row remembers the data of its failed attempts in `failedData`. `writeJob` deletes the row in
 *    `FailingJobs` together with that field, as when the job ends.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import { hashString } from "../../base/encoding/hashString.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { ID, JobType } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"
import { countOnCommit } from "./metrics.ts"
import { readData, type StoredJobRow, truncateError } from "./row.ts"

const FAILING_AFTER_MILLIS = 3_600_000

/** The number of different values of its data that a job remembers. One job may fail at 10 % and at 20 % in turn. */
const MAX_REMEMBERED = 16

export const FailingJobs = Table.make(JobType, "failing", {
  key: [ID],
  value: Value.fields({ sinceMillis: Value.Time, error: Schema.String }),
  about: "The jobs that have been failing for an hour with the same data, each with its last error."
})

/** Pairs of the hash of some data and the time of the first failure that left it. The data left last comes last. */
const isFailedData = Schema.is(Schema.Array(Schema.Tuple([Schema.Int, Value.Time])))

const decodeFailedData = (bytes: Uint8Array | undefined) => {
  const stored = bytes && Result.getOrUndefined(unpackValue(bytes))
  return isFailedData(stored) ? stored : []
}

/** Hashes the stored bytes. A hash of the decoded data would let a reader of the store guess an encrypted field. */
const hashData = ({ keys, tx }: JobScope, id: Tuple.Element, row: StoredJobRow): Effect.Effect<number> =>
  Effect.map(readData(tx, keys, id, row), ({ data }) => hashString(Bytes.toLatin1(data)))

/** Returns whether a job has data that none of its failed attempts has left. Without any, that is unknown, and false. */
export const hasNewData = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow): Effect.Effect<boolean> =>
  row.failedData === undefined
    ? Effect.succeed(false)
    : Effect.map(hashData(jobScope, id, row), (hash) => decodeFailedData(row.failedData).every(([old]) => old !== hash))

/**
 * Returns the `failedData` of a running job whose data is about to be replaced. If the loss of this lease would make
 * the job dead, and no failure has left data to compare with, it remembers the present data for `hasNewData`.
 */
export const rememberReplacedData = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow
): Effect.Effect<Uint8Array | undefined> =>
  row.failedData !== undefined || row.expiredLeases + 1 < jobScope.model.maxLostRuns
    ? Effect.succeed(row.failedData)
    : Effect.map(hashData(jobScope, id, row), (hash) => packValue([[hash, jobScope.tx.timeMillis]]))

/** Records a failed attempt of a job that will run again, and returns the job's new `failedData`. */
export const recordFailedData = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  error: string
) {
  const { keys, model, tx } = jobScope
  // The job of a workflow (`isResumable`) keeps its progress in the execution's history, and its data never changes.
  if (model.isResumable) return undefined
  const hash = yield* hashData(jobScope, id, row)
  const earlier = decodeFailedData(row.failedData)
  const sinceMillis = earlier.find(([other]) => other === hash)?.[1] ?? tx.timeMillis
  if (tx.timeMillis - sinceMillis >= FAILING_AFTER_MILLIS) {
    FailingJobs.of(keys).set(tx, [id], { sinceMillis, error: truncateError(error) })
    yield* countOnCommit(tx, model.type, "failing", 1)
  } else if (earlier.some(([, millis]) => tx.timeMillis - millis >= FAILING_AFTER_MILLIS)) {
    FailingJobs.of(keys).clear(tx, [id])
  }
  return packValue([...earlier.filter(([other]) => other !== hash), [hash, sinceMillis]].slice(-MAX_REMEMBERED))
})
