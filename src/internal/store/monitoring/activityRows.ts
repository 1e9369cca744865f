/**
 * The stored roll-ups of a tenant's activity (`docs/decisions/0028-administration.md`). A _roll-up_ is a row that sums
 * up the messages, jobs and workflows of all processes in one interval, so that tools can show recent activity from the
 * store alone. Hours and minutes are counted from the Unix epoch.
 *
 * 1. A row has one 64-bit counter per field, and is changed only by atomic addition. A write conflicts with another
 *    only if it raises a maximum or begins an hour, and never with a transaction that does other work.
 * 2. The first write of an hour _begins_ it: it appends the hour to a list, and deletes the rows of all but the last
 *    `MAX_HOURS` in that list. No clock is compared with another, so a wrong clock neither deletes recent rows nor
 *    leaves rows forever.
 * 3. Nothing is written to a tenant that has no definition and no job type, because it may have been removed.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { libraryPrefix } from "../keys/layout.ts"
import * as Key from "../table/key.ts"
import * as Table from "../table/table.ts"
import * as Value from "../table/value.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"

/** The fields in their stored order. A field whose name begins with `max` is a maximum, and any other is a sum. */
export const FIELDS = [
  "messages",
  "crashes",
  "deadLetters",
  "expired",
  "maxQueueLength",
  "maxQueueWaitMillis",
  "jobsFinished",
  "jobsFailed",
  "jobsDead",
  "maxPendingJobs",
  "maxJobWaitMillis",
  "workflowsSucceeded",
  "workflowsFailed"
] as const

export type Field = typeof FIELDS[number]

/** Non-negative integers. */
export type Values = Record<Field, number>

const MAXIMA: ReadonlySet<Field> = new Set(FIELDS.filter((field) => field.startsWith("max")))

export const emptyValues = (): Values => Object.fromEntries(FIELDS.map((field) => [field, 0])) as Values

export const accumulate = (values: Values, field: Field, value: number): void => {
  values[field] = MAXIMA.has(field) ? Math.max(values[field], value) : values[field] + value
}

export const accumulateAll = (values: Values, other: Values): void =>
  FIELDS.forEach((field) => accumulate(values, field, other[field]))

/** What a row describes. */
export type ActivitySubject = readonly ["tenant"] | readonly ["server" | "job", Tuple.Element]

/** Returns the number of minutes that one row of a subject covers. */
export const minutesPerRow = ([kind]: ActivitySubject): number => kind === "tenant" ? 1 : 5

/** A day touches 25 hours. Twice that keeps a whole day even while one process has a wrong clock. */
const MAX_HOURS = 50

const FIELD_BYTES = 8

const Counts = Value.custom<Values>(
  (values) => Bytes.concatAll(FIELDS.map((field) => Counters.encode(values[field]))),
  (bytes) =>
    Object.fromEntries(FIELDS.map((field, index) => [
      field,
      Math.max(0, Counters.decode(bytes.subarray(index * FIELD_BYTES, (index + 1) * FIELD_BYTES)))
    ])) as Values
)

export const Hours = Table.make(Table.Library, ["r", "hours"], {
  key: [],
  value: Value.schema(Schema.Array(Schema.Int)),
  about: "The hours that have roll-ups of the activity, in the order of their first write."
})

export const Hour = Table.space(Table.Library, "r", [Key.integer("hour")], "The roll-ups of one hour's activity")

export const TenantActivity = Table.make(Hour, "tenant", {
  key: [Key.integer("minute")],
  value: Counts,
  about: "The whole tenant, per minute."
})

export const SubjectActivity = Table.make(Hour, [], {
  key: [Key.oneOf("kind", ["server", "job"]), Key.element("name"), Key.integer("minute")],
  value: Counts,
  about: "One definition or job type, per five minutes."
})

const rowKey = (tx: Attempt, hour: number, subject: ActivitySubject, minute: number): Uint8Array =>
  subject[0] === "tenant"
    ? TenantActivity.in(tx.prefix, [hour]).pack([minute])
    : SubjectActivity.in(tx.prefix, [hour]).pack([...subject, minute])

/** Returns whether the tenant has a definition ("d") or a job type ("j"). If not, it may have been removed. */
const isInUse = (tx: Attempt): Effect.Effect<boolean> => {
  const ranges = ["d", "j"].map((kind) => Tuple.range([kind], libraryPrefix(tx.prefix)))
  const reads = ranges.map(({ begin, end }) => tx.getRange(begin, end, { limit: 1, snapshot: true }))
  return Effect.map(allReads(reads), (found) => found.some((rows) => rows.length > 0))
}

/** Adds an hour and deletes those beyond `MAX_HOURS`. It counts hours, so a wrong clock deletes no recent rows. */
const beginHour = (tx: Attempt, hours: ReadonlyArray<number> | undefined, hour: number): void => {
  const all = [...hours ?? [], hour]
  if (hours === undefined) Hour.clear(tx, [])
  for (const old of all.slice(0, -MAX_HOURS)) Hour.clear(tx, [old])
  Hours.in(tx.prefix, []).set(tx, [], all.slice(-MAX_HOURS))
}

/** Adds values to the rows of the minute that contains `millis`. */
export const writeActivity = Effect.fnUntraced(function*(
  tx: Attempt,
  millis: number,
  rows: ReadonlyArray<readonly [ActivitySubject, Values]>
) {
  const minute = Math.floor(millis / 60_000)
  const hour = Math.floor(minute / 60)
  const keys = rows.map(([subject]) => {
    const size = minutesPerRow(subject)
    return rowKey(tx, hour, subject, Math.floor(minute / size) * size)
  })
  // The read conflict on the hours also detects a concurrent removal of the tenant.
  const [hours, isUsed, storedRows] = yield* allReads([
    Hours.in(tx.prefix, []).get(tx, []),
    isInUse(tx),
    allReads(keys.map((key) => tx.get(key, "snapshot")))
  ])
  if (!isUsed) return
  if (hours?.includes(hour) !== true) beginHour(tx, hours, hour)
  rows.forEach(([, values], index) => {
    const stored = Counts.decode(storedRows[index] ?? new Uint8Array(0))!
    const amounts = { ...values }
    // A maximum is raised by adding the difference, which is right only if the row has not changed since the read.
    for (const field of MAXIMA) {
      amounts[field] = Math.max(0, values[field] - stored[field])
      if (amounts[field] > 0) tx.addReadConflict(singleKeyRange(keys[index]!))
    }
    tx.add(keys[index]!, Counts.encode(amounts))
  })
})

/** Reads a subject's rows from the minute `first` to the minute `last`, with one snapshot read per hour. */
export const readActivity = Effect.fnUntraced(function*(
  tx: Attempt,
  subject: ActivitySubject,
  first: number,
  last: number
): Effect.fn.Return<ReadonlyArray<readonly [minute: number, Values]>> {
  const firstHour = Math.floor(first / 60)
  const readHour = (hour: number): Effect.Effect<ReadonlyArray<Table.Row<Tuple.Tuple, Values>>> =>
    (subject[0] === "tenant" ? TenantActivity : SubjectActivity).in(tx.prefix, [hour]).range(tx, {
      begin: rowKey(tx, hour, subject, first),
      end: rowKey(tx, hour, subject, last + 1),
      limit: 60,
      snapshot: true
    })
  const count = Math.floor(last / 60) - firstHour + 1
  const hours = yield* allReads(Array.from({ length: count }, (_, index) => readHour(firstHour + index)))
  return hours.flat().filter(Table.isIntact).map(({ key, value }) => [key.at(-1) as number, value])
})
