/**
 * Whether the jobs of a tenant and their indexes fit each other: each row has its entry and its data, each entry its row,
 * and the counters say how many entries there are. Page by page, each a transaction of its own; the counters of a type in one.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import * as Counters from "../../../encoding/counters.ts"
import * as Ranges from "../../../encoding/tuple/ranges.ts"
import { STAMP_BYTES } from "../../../jobs/definition/layout.ts"
import { genericModel, elementToMapKey, getJobKeys } from "../../../jobs/definition/model.ts"
import { counts } from "../../../jobs/operations/list.ts"
import { decode as decodeSchedule } from "../../../jobs/schedules/row.ts"
import { indexKey, isCurrentIndexKey } from "../../../jobs/storage/indexes.ts"
import { decodeRow, readData, type StoredJobRow } from "../../../jobs/storage/row.ts"
import { libraryPrefix } from "../../../tenant/layout.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { CurrentAttempt } from "../../../transaction/service.ts"
import { parseJobTypeKey } from "../jobs.ts"
import { formatElement } from "../tupleSyntax.ts"
import type { Paged } from "./definitions.ts"
import { type Finding, Findings } from "./finding.ts"
import { checkFirst } from "./outbox.ts"

/** Entries of a type that are counted in one transaction. */
const COUNT_LIMIT = 100_000

/** Running jobs whose rows are read to see by which key they count. */
const RUNNING_LIMIT = 2_000

/** Kinds of keys that need no look: counters, bells, settings, what is cleared by its time. */
const PLAIN: ReadonlySet<unknown> = new Set([
  "count",
  "watch",
  "settings",
  "timeout-changed",
  "manifest",
  "rate",
  "rate-expiry",
  "concurrency",
  "outcome"
])

/** Kinds of keys that stand beside the row of the job whose id they name first. */
const BESIDE: ReadonlySet<unknown> = new Set(["parent", "parent-data", "dependents-id"])

const ENTRIES: ReadonlySet<unknown> = new Set([
  "now",
  "pending",
  "pending-parked",
  "pending-parked-now",
  "pending-waits",
  "ended"
])

/** Looks at rows of all types, from a key on. */
export const checkJobs = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  limit: number
): Effect.fn.Return<Paged> {
  const prefix = Tuple.pack(["j"], libraryPrefix(tx.prefix))
  const { begin, end } = Tuple.range([], prefix)
  const rows = yield* tx.getRange(from ?? begin, end, { limit, snapshot: true })
  const found = yield* Effect.forEach(rows, (row) => checkRow(tx, row, prefix), { concurrency: 16 })
  return {
    findings: found.flat(),
    looked: rows.length,
    next: rows.length < limit ? undefined : Bytes.keyAfter(rows.at(-1)!.key)
  }
})

const checkRow = Effect.fnUntraced(function*(
  tx: Attempt,
  row: KeyValue,
  prefix: Uint8Array
): Effect.fn.Return<ReadonlyArray<Finding>> {
  const found = parseJobTypeKey(row.key, prefix)
  if (found === undefined) {
    const findings = new Findings("jobs", formatElement(new Uint8Array(row.key.subarray(prefix.length))))
    findings.add("unknown", "a key that no type of jobs has")
    return findings.all
  }
  const { rest, type } = found
  const look = { tx, type, keys: getJobKeys(tx.prefix, type), findings: new Findings("jobs", formatElement(type)) }
  const activity = look.keys.heartbeats
  // what follows the prefix of activity entries can look like an element
  const isActivity = row.key.length === activity.length + STAMP_BYTES &&
    Ranges.inSubtree(row.key, activity)
  if (isActivity) yield* checkActivity(look, row)
  else yield* checkKind(look, row, rest ?? [])
  return look.findings.all
})

/** A type that is looked at. */
interface Look {
  readonly tx: Attempt
  readonly type: Tuple.Element
  readonly keys: ReturnType<typeof getJobKeys>
  readonly findings: Findings
}

const checkKind = (look: Look, row: KeyValue, [kind, ...rest]: Tuple.Tuple): Effect.Effect<void> => {
  if (kind === "job" && rest.length === 1) return checkJob(look, rest[0]!, row.value)
  if (kind === "chunk" && rest.length === 2) return checkPiece(look, rest[0]!)
  if (kind === "lease" && rest.length === 1) return checkSeq(look, rest[0]!, row.value)
  if (ENTRIES.has(kind) && rest.length > 0) return checkEntry(look, rest.at(-1)!, row.key)
  if (BESIDE.has(kind) && rest.length > 0) return checkBeside(look, String(kind), rest[0]!)
  if (kind === "dependents" && rest.length === 4) return checkChild(look, rest[2]!, rest[3]!)
  return Effect.sync(() => {
    if (kind === "cron") {
      if (decodeSchedule(row.value) === "damaged") {
        look.findings.add("unreadable", `the schedule ${formatElement(rest[0] ?? null)}`)
      }
    } else if (!PLAIN.has(kind)) look.findings.add("unknown", "a key that no type of jobs has")
  })
}

const load = ({ keys, tx }: Look, id: Tuple.Element): Effect.Effect<StoredJobRow | undefined | "unreadable"> =>
  Effect.map(
    tx.get(keys.job(id), true),
    (bytes) => bytes === undefined ? undefined : decodeRow(bytes) ?? "unreadable"
  )

const checkJob = Effect.fnUntraced(function*(look: Look, id: Tuple.Element, bytes: Uint8Array): Effect.fn.Return<void> {
  const { findings, keys, tx } = look
  const row = decodeRow(bytes)
  const name = `the job ${formatElement(id)}`
  if (row === undefined) return findings.add("unreadable", name)
  const { dataBytes, nextBytes } = row.body
  if (row.body.bytes === undefined) {
    const { data, next } = yield* readData(tx, keys, id, row)
    const isWhole = data.length === dataBytes && (next?.length ?? -1) === nextBytes
    if (!isWhole) findings.add("chunks", `${name}: pieces of its data are missing`)
  }
  yield* checkFirst(tx, look.type, id, row, findings)
  const entry = indexKey(keys, id, row)
  if (entry !== undefined) {
    if ((yield* tx.get(entry, true)) === undefined) {
      findings.add("missing", `${name} is ${row.state}, and does not stand among those`)
    }
    return
  }
  const stamp = yield* tx.get(keys.lease(id), true)
  const activity = stamp && (yield* tx.get(keys.heartbeat(stamp), true))
  if (activity === undefined) findings.add("missing", `${name} runs, and nobody can notice when its holder is silent`)
})

const checkPiece = (look: Look, id: Tuple.Element) =>
  Effect.map(load(look, id), (row) => {
    if (row === undefined || (row !== "unreadable" && row.body.bytes !== undefined)) {
      look.findings.add("orphan", `a piece of data of the job ${formatElement(id)}, which has none`)
    }
  })

const checkSeq = (look: Look, id: Tuple.Element, stamp: Uint8Array) =>
  Effect.map(load(look, id), (row) => {
    if (stamp.length !== STAMP_BYTES) look.findings.add("unreadable", `the sign of life of the job ${formatElement(id)}`)
    else if (row === undefined || (row !== "unreadable" && row.state !== "running")) {
      look.findings.add("orphan", `a sign of life of the job ${formatElement(id)}, which does not run`)
    }
  })

const checkActivity = (look: Look, { key, value }: KeyValue) => {
  const { findings, keys, tx } = look
  const id = keys.unpackId(value)
  const stamp = key.subarray(keys.heartbeats.length)
  const seq = id === undefined ? Effect.undefined : tx.get(keys.lease(id), true)
  return Effect.map(seq, (found) => {
    if (found === undefined || !Tuple.equalsBytes(found, stamp)) {
      findings.add(
        "orphan",
        `a sign of life of the job ${id === undefined ? "of no id" : formatElement(id)}, which has another one`
      )
    }
  })
}

const checkEntry = (look: Look, id: Tuple.Element, entry: Uint8Array) =>
  Effect.map(load(look, id), (row) => {
    if (row !== "unreadable" && !isCurrentIndexKey(look.keys, id, row, entry)) {
      look.findings.add("orphan", `an entry of the job ${formatElement(id)}, which is elsewhere, or gone`)
    }
  })

const checkBeside = (look: Look, kind: string, id: Tuple.Element) =>
  Effect.map(load(look, id), (row) => {
    if (row === undefined) look.findings.add("orphan", `a row "${kind}" of the job ${formatElement(id)}, which is gone`)
  })

/** Who waits for a job can be of another type. */
const checkChild = ({ findings, tx }: Look, type: Tuple.Element, id: Tuple.Element) =>
  Effect.map(tx.get(getJobKeys(tx.prefix, type).job(id), true), (bytes) => {
    if (bytes === undefined) findings.add("orphan", `the job ${formatElement(id)} of type ${formatElement(type)} waits, and is gone`)
  })

// --- counters ---

/** Whether the counters of a type say what there is. */
export const checkCounts = (type: Tuple.Element): Effect.Effect<ReadonlyArray<Finding>, never, Transaction> =>
  Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const findings = new Findings("jobs", formatElement(type))
    const keys = getJobKeys(tx.prefix, type)
    const whole = (prefix: Uint8Array) => Tuple.range([], prefix)
    const ranges = {
      pending: [whole(keys.immediate), whole(keys.pending), whole(keys.parked), whole(keys.parkedImmediate), whole(keys.waiting)],
      running: [whole(keys.leases)],
      finished: [keys.endedRange("finished")],
      dead: [keys.endedRange("dead")]
    }
    const said = yield* counts(genericModel(type))
    for (const [name, some] of Object.entries(ranges) as Array<[keyof typeof ranges, ReadonlyArray<Tuple.KeyRange>]>) {
      let found = 0
      for (const { begin, end } of some) {
        found += (yield* tx.getRange(begin, end, { limit: COUNT_LIMIT, snapshot: true })).length
      }
      if (found >= COUNT_LIMIT) findings.add("skipped", `it has too many ${name} jobs to be counted in one transaction`)
      else if (found !== said[name]) {
        findings.add("counter", `its counters say ${said[name]} ${name} jobs, and there are ${found}`)
      }
    }
    yield* checkHeld({ tx, type, keys, findings })
    return findings.all
  })

/** How many run of each key. */
const checkHeld = Effect.fnUntraced(function*(look: Look): Effect.fn.Return<void> {
  const { findings, keys, tx } = look
  const seqs = Tuple.range([], keys.leases)
  const running = yield* tx.getRange(seqs.begin, seqs.end, { limit: RUNNING_LIMIT, snapshot: true })
  if (running.length === RUNNING_LIMIT) {
    return findings.add("skipped", "it has too many running jobs to be counted by their keys")
  }
  const rows = yield* Effect.forEach(running, ({ key }) => load(look, keys.lastElement(key, keys.leases) ?? null), {
    concurrency: 16
  })
  const byKey = new Map<string, number>()
  for (const row of rows) {
    if (row === undefined || row === "unreadable" || row.concurrencyKey === undefined) continue
    byKey.set(elementToMapKey(row.concurrencyKey), (byKey.get(elementToMapKey(row.concurrencyKey)) ?? 0) + 1)
  }
  const prefix = Tuple.pack(["concurrency"], keys.prefix)
  const { begin, end } = Tuple.range([], prefix)
  const held = yield* tx.getRange(begin, end, { limit: COUNT_LIMIT, snapshot: true })
  for (const { key, value } of held) {
    const counted = keys.lastElement(key, prefix)
    const found = counted === undefined ? 0 : byKey.get(elementToMapKey(counted)) ?? 0
    if (counted !== undefined) byKey.delete(elementToMapKey(counted))
    if (Counters.decode(value) !== found) {
      findings.add(
        "counter",
        `of the key ${formatElement(counted ?? null)} run ${found}, and its counter says ${Counters.decode(value)}`
      )
    }
  }
  for (const [, found] of byKey) findings.add("counter", `${found} jobs of a key run, which has no counter`)
})
