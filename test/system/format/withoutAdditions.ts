/**
 * Removes from what the library writes the additions that keep the format's number: the rows of new tables, the entries
 * of a history that no replay reads, and the new fields of six kinds of value. What remains must equal the fixture.
 */
import { Effect, Result } from "effect"
import type { Backend } from "effect-dgen"
import { vi } from "vitest"
import { packValue, unpackValue } from "../../../src/internal/base/encoding/codec.ts"
import { addBytes } from "../../../src/internal/base/encoding/counters.ts"
import { MsgpackWriter } from "../../../src/internal/base/encoding/msgpack.ts"
import * as Dump from "./dump.ts"
import { read, readDumps } from "./fixtures.ts"

/** The least and the greatest number of fields in the format. Absent fields at the end are left out. */
const FIELDS = { header: [5, 8], message: [10, 13], job: [17, 17] } as const

const HEADER_VERSION_BYTES = 22

const unpack = (bytes: Uint8Array): any => Result.getOrUndefined(unpackValue(bytes))

/** Also drops the absent fields that were written only because an added one follows them. */
const dropTrailing = (fields: ReadonlyArray<unknown>, [least, greatest]: readonly [number, number]) => {
  if (fields.length <= greatest) return fields
  const kept = fields.slice(0, greatest)
  while (kept.length > least && (kept.at(-1) === null || kept.at(-1) === false)) kept.pop()
  return kept
}

/** Leaves the bytes of a value without additions as they are, so that a change of their encoding still shows. */
const rewrite = (bytes: Uint8Array, change: (value: any) => unknown): Uint8Array => {
  const value = unpack(bytes)
  if (value === undefined) return bytes
  const changed = packValue(change(value))
  return changed.length < packValue(value).length ? changed : bytes
}

/** A message begins with 1, its tag, its payload, its caller and its trace, each an array or null, and its time. */
const isMessage = (value: unknown): value is ReadonlyArray<unknown> =>
  Array.isArray(value) && value[0] === 1 && typeof value[1] === "string" && typeof value[5] === "number" &&
  value.slice(3, 5).every((field) => field === null || Array.isArray(field))

/** Timers, agendas, locks and dead letters contain messages, so their fields are dropped when they are encoded. */
export const withoutMessageAdditions = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.acquireUseRelease(
    Effect.sync(() => {
      const { finish } = MsgpackWriter.prototype
      return vi.spyOn(MsgpackWriter.prototype, "finish").mockImplementation(function(this: MsgpackWriter) {
        const bytes = finish.call(this)
        const value = unpack(bytes)
        return isMessage(value) && value.length > FIELDS.message[1]
          ? packValue(dropTrailing(value, FIELDS.message))
          : bytes
      })
    }),
    () => effect,
    (spy) => Effect.sync(() => spy.mockRestore())
  )

const tableNameOf = ({ key }: Backend.KeyValue) => {
  const table = Dump.tableOf(key)
  return table && Dump.nameOf(table)
}

const frozen = Map.groupBy(readDumps().flatMap(Dump.parse), tableNameOf)
const frozenValues = (table: string) => frozen.get(table)!.map(({ value }) => value)

const JOB_VECTOR = /(?<=^undecodable job\t).*/m

/** The last field of a job's row lists the names and the values of its optional fields. */
const optionalFields = (job: ReadonlyArray<any>): ReadonlyArray<unknown> => job[FIELDS.job[1] - 1] ?? []

const JOB_NAMES = new Set(
  [...frozenValues("j/job"), Dump.unescape(JOB_VECTOR.exec(read("vectors.txt"))![0])]
    .flatMap((job) => optionalFields(unpack(job)).filter((_, index) => index % 2 === 0))
)

/** For a table whose values are objects. Keeps the fields that some row of the fixture has. */
const dropNewNames = (table: string) => {
  const names = new Set(frozenValues(table).flatMap((value) => Object.keys(unpack(value) ?? {})))
  return (bytes: Uint8Array) =>
    rewrite(bytes, (value) => Object.fromEntries(Object.entries(value).filter(([name]) => names.has(name))))
}

const HISTORY_TABLES = [...frozen.keys()].filter((table) => table?.startsWith("history/")) as Array<string>

const DROP_FIELDS: Record<string, (bytes: Uint8Array) => Uint8Array> = {
  "s/header": (bytes) =>
    Buffer.concat([
      bytes.subarray(0, HEADER_VERSION_BYTES),
      rewrite(bytes.subarray(HEADER_VERSION_BYTES), (fields) => dropTrailing(fields, FIELDS.header))
    ]),
  "j/job": (bytes) =>
    rewrite(bytes, (job) => [
      ...job.slice(0, FIELDS.job[1] - 1),
      optionalFields(job).filter((_, index, all) => JOB_NAMES.has(all[index - index % 2]))
    ]),
  "f/state": dropNewNames("f/state"),
  "p/record": dropNewNames("p/record"),
  ...Object.fromEntries(HISTORY_TABLES.map((table) => [table, dropNewNames(table)]))
}

const isLastFailure = ({ key }: Backend.KeyValue): boolean => Dump.escape(key).includes("%02value%00%02lastFailure/")

/** These workflows and servers of `crashes.ts` exist only for an ending, places, mailboxes, calls and the keys of locks, which the first fixture cannot have. */
export const isOfLaterWorkflow = ({ key }: Backend.KeyValue): boolean =>
  /%02(Rental|Booking|Talk|Visit|Tour|Usher|Till)%00/.test(Dump.escape(key))

/** A sampler records a backlog also in a period without other activity. Its two counters are the bytes from 32 to 47. */
const isOnlyBacklog = (row: Backend.KeyValue): boolean =>
  tableNameOf(row) === "r/tenant" && row.value.every((byte, index) => byte === 0 || (index >= 32 && index < 48))

const EAGER_ACTIONS = /(?<=%02effect-dgen\/durable%00.*%02count%00)%02run%00%02none%00%02running%00$/

/**
 * The format has a counter for the jobs that start eagerly, which the fixture's durable actions did not do. This counts
 * them as added and then claimed.
 */
const countAsClaimed = (rows: ReadonlyArray<Backend.KeyValue>): Array<Backend.KeyValue> => {
  const values = new Map(rows.map(({ key, value }) => [Dump.escape(key), value]))
  for (const [key, count] of values.entries().filter(([key]) => EAGER_ACTIONS.test(key)).toArray()) {
    values.delete(key)
    for (const transition of ["%02other%00%02none%00%02pending%00", "%02run%00%02pending%00%02running%00"]) {
      const counter = key.replace(EAGER_ACTIONS, transition)
      values.set(counter, addBytes(values.get(counter), count))
    }
  }
  return Array.from(values, ([key, value]) => ({ key: Dump.unescape(key), value }))
}

export const withoutAdditions = (rows: ReadonlyArray<Backend.KeyValue>): Array<Backend.KeyValue> =>
  countAsClaimed(rows).filter((row) => !isLastFailure(row) && !isOnlyBacklog(row)).flatMap((row) => {
    const table = tableNameOf(row)
    if (table === undefined) return [row]
    return frozen.has(table) ? [{ key: row.key, value: DROP_FIELDS[table]?.(row.value) ?? row.value }] : []
  })

/** Also drops the vectors whose names the fixture does not have. */
export const vectorsWithoutAdditions = (vectors: string): string => {
  const names = new Set<string>(read("vectors.txt").match(/^.*\t/gm))
  return vectors
    .replace(JOB_VECTOR, (job) => Dump.escape(DROP_FIELDS["j/job"]!(Dump.unescape(job))))
    .replace(/^(.*\t).*\n/gm, (line, name) => names.has(name) ? line : "")
}
