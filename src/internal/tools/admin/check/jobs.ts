/**
 * Checks that a tenant's jobs and their indexes are consistent: each job has its index entry and its data, each index
 * entry has its job, and the counters match the indexes. Each page uses its own transaction. The counters of a job type
 * are checked in a single transaction.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import * as Counters from "../../../encoding/counters.ts"
import * as Ranges from "../../../encoding/tuple/ranges.ts"
import { jobTypesPrefix, STAMP_BYTES } from "../../../jobs/definition/layout.ts"
import { elementToMapKey, genericModel, getJobKeys } from "../../../jobs/definition/model.ts"
import { counts } from "../../../jobs/operations/list.ts"
import { decode as decodeSchedule } from "../../../jobs/schedules/row.ts"
import { indexKey, isCurrentIndexKey } from "../../../jobs/storage/indexes.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import { decodeRow, readData, type StoredJobRow } from "../../../jobs/storage/row.ts"
import { decode as decodeManifest, manifestKey } from "../../../server/storage/manifest.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { CurrentAttempt } from "../../../transaction/service.ts"
import { parseJobTypeKey } from "../jobTypes.ts"
import { formatElement } from "../tupleSyntax.ts"
import { type CheckPage, type Finding, Findings } from "./finding.ts"
import { checkJobIsOutboxHead } from "./outbox.ts"

/** Maximum number of index entries counted per range. */
const MAX_COUNTED_ROWS = 100_000

/** Maximum number of running jobs that are read to check the concurrency counters. */
const MAX_RUNNING_JOBS = 2_000

/** Kinds of keys that are not checked row by row: counters, watch keys, settings and keys that expire. */
const UNCHECKED_KINDS: ReadonlySet<unknown> = new Set([
  "count",
  "watch",
  "settings",
  "timeout-changed",
  "manifest",
  "retention",
  "rate",
  "rate-expiry",
  "concurrency",
  "outcome"
])

/** Kinds of keys whose next element is the id of the job that owns the key. */
const AUXILIARY_KINDS: ReadonlySet<unknown> = new Set(["parent", "parent-data", "dependents-id"])

const INDEX_KINDS: ReadonlySet<unknown> = new Set([
  "now",
  "pending",
  "pending-parked",
  "pending-parked-now",
  "pending-waits",
  "ended"
])

/** Checks one page of the rows of all job types. */
export const checkJobs = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  limit: number
): Effect.fn.Return<CheckPage> {
  const prefix = jobTypesPrefix(tx.prefix)
  const { begin, end } = Tuple.range([], prefix)
  const rows = yield* tx.getRange(from ?? begin, end, { limit, snapshot: true })
  const found = yield* Effect.forEach(rows, (row) => checkRow(tx, row, prefix), { concurrency: 16 })
  return {
    findings: found.flat(),
    checkedCount: rows.length,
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
    findings.add("unknown", "unknown key among the job keys")
    return findings.all
  }
  const { rest, type } = found
  const context = { tx, type, keys: getJobKeys(tx.prefix, type), findings: new Findings("jobs", formatElement(type)) }
  const heartbeatPrefix = context.keys.heartbeats
  // A heartbeat key ends with a raw versionstamp, which can unpack as tuple elements by chance. Such keys are therefore
  // matched by prefix and length.
  const isHeartbeat = row.key.length === heartbeatPrefix.length + STAMP_BYTES &&
    Ranges.inSubtree(row.key, heartbeatPrefix)
  if (isHeartbeat) yield* checkHeartbeat(context, row)
  else yield* checkKind(context, row, rest ?? [])
  return context.findings.all
})

/** The job type that is being checked. */
interface JobCheckContext {
  readonly tx: Attempt
  readonly type: Tuple.Element
  readonly keys: ReturnType<typeof getJobKeys>
  readonly findings: Findings
}

const checkKind = (context: JobCheckContext, row: KeyValue, [kind, ...rest]: Tuple.Tuple): Effect.Effect<void> => {
  if (kind === "job" && rest.length === 1) return checkJob(context, rest[0]!, row.value)
  if (kind === "chunk" && rest.length === 3) return checkChunk(context, rest[0]!)
  if (kind === "lease" && rest.length === 1) return checkLease(context, rest[0]!, row.value)
  if (INDEX_KINDS.has(kind) && rest.length > 0) return checkIndexEntry(context, rest.at(-1)!, row.key)
  if (AUXILIARY_KINDS.has(kind) && rest.length > 0) return checkAuxiliaryRow(context, String(kind), rest[0]!)
  if (kind === "requester" && rest.length === 2) return checkAuxiliaryRow(context, kind, rest[1]!)
  if (kind === "dependents" && rest.length === 4) return checkDependent(context, rest[2]!, rest[3]!)
  return Effect.sync(() => {
    if (kind === "cron") {
      if (decodeSchedule(row.value) === "damaged") {
        context.findings.add("unreadable", `schedule ${formatElement(rest[0] ?? null)} cannot be decoded`)
      }
    } else if (!UNCHECKED_KINDS.has(kind)) context.findings.add("unknown", "unknown key among the job keys")
  })
}

const loadJob = (
  { keys, tx }: JobCheckContext,
  id: Tuple.Element
): Effect.Effect<StoredJobRow | undefined | "unreadable"> =>
  Effect.map(
    tx.get(keys.job(id), true),
    (bytes) => bytes === undefined ? undefined : decodeRow(bytes) ?? "unreadable"
  )

const checkJob = Effect.fnUntraced(
  function*(context: JobCheckContext, id: Tuple.Element, bytes: Uint8Array): Effect.fn.Return<void> {
    const { findings, keys, tx } = context
    const row = decodeRow(bytes)
    const name = `job ${formatElement(id)}`
    if (row === undefined) return findings.add("unreadable", `${name} cannot be decoded`)
    const { dataBytes, nextBytes } = row.body
    if (row.body.bytes === undefined) {
      const { data, next } = yield* readData(tx, keys, id, row)
      const isComplete = data.length === dataBytes && (next?.length ?? -1) === nextBytes
      if (!isComplete) findings.add("chunks", `${name} has missing data chunks`)
    }
    yield* checkJobIsOutboxHead(tx, context.type, id, row, findings)
    if (row.requester !== undefined && (yield* tx.get(keys.requestedJob(row.requester, id), true)) === undefined) {
      findings.add("missing", `${name} is not indexed by its server, so a purge does not find it`)
    }
    const entry = indexKey(keys, id, row)
    yield* checkContinuation(context, name, row)
    if (entry !== undefined) {
      if ((yield* tx.get(entry, true)) === undefined) {
        findings.add("missing", `${name} is ${row.state}, but has no index entry`)
      }
      return
    }
    const stamp = yield* tx.get(keys.lease(id), true)
    const heartbeat = stamp && (yield* tx.get(keys.heartbeat(stamp), true))
    if (heartbeat === undefined) {
      findings.add("missing", `${name} is running without a heartbeat, so its lease cannot expire`)
    }
  }
)

/** Checks that the continuation of a job that has not ended would activate its server. */
const checkContinuation = ({ findings, tx }: JobCheckContext, name: string, { onEnd, state }: StoredJobRow) =>
  onEnd === undefined || onEnd.hosted || hasEnded(state)
    ? Effect.void
    : Effect.map(tx.get(manifestKey(tx.prefix, onEnd.name), true), (bytes) => {
      if (decodeManifest(bytes)?.hosted !== true) return
      const server = formatElement(onEnd.name)
      findings.add("missing", `${name} was added before ${server} was hosted, so its continuation notifies no host`)
    })

const checkChunk = (context: JobCheckContext, id: Tuple.Element) =>
  Effect.map(loadJob(context, id), (row) => {
    if (row === undefined || (row !== "unreadable" && row.body.bytes !== undefined)) {
      context.findings.add(
        "orphan",
        `a data chunk belongs to job ${formatElement(id)}, which does not exist or is not chunked`
      )
    }
  })

const checkLease = (context: JobCheckContext, id: Tuple.Element, stamp: Uint8Array) =>
  Effect.map(loadJob(context, id), (row) => {
    if (stamp.length !== STAMP_BYTES) {
      context.findings.add("unreadable", `the lease of job ${formatElement(id)} cannot be decoded`)
    } else if (row === undefined || (row !== "unreadable" && row.state !== "running")) {
      context.findings.add("orphan", `job ${formatElement(id)} has a lease, but is not running`)
    }
  })

const checkHeartbeat = (context: JobCheckContext, { key, value }: KeyValue) => {
  const { findings, keys, tx } = context
  const id = keys.unpackId(value)
  const stamp = key.subarray(keys.heartbeats.length)
  const lease = id === undefined ? Effect.undefined : tx.get(keys.lease(id), true)
  return Effect.map(lease, (found) => {
    if (found === undefined || !Tuple.equalsBytes(found, stamp)) {
      findings.add(
        "orphan",
        `a heartbeat of job ${id === undefined ? "(invalid id)" : formatElement(id)} does not match the job's lease`
      )
    }
  })
}

const checkIndexEntry = (context: JobCheckContext, id: Tuple.Element, entry: Uint8Array) =>
  Effect.map(loadJob(context, id), (row) => {
    if (row !== "unreadable" && !isCurrentIndexKey(context.keys, id, row, entry)) {
      context.findings.add(
        "orphan",
        `an index entry of job ${formatElement(id)} is outdated, or the job does not exist`
      )
    }
  })

const checkAuxiliaryRow = (context: JobCheckContext, kind: string, id: Tuple.Element) =>
  Effect.map(loadJob(context, id), (row) => {
    if (row === undefined) {
      context.findings.add("orphan", `a "${kind}" row belongs to job ${formatElement(id)}, which does not exist`)
    }
  })

/** Checks that a dependent job exists. The dependent can have a different job type from its dependency. */
const checkDependent = ({ findings, tx }: JobCheckContext, type: Tuple.Element, id: Tuple.Element) =>
  Effect.map(tx.get(getJobKeys(tx.prefix, type).job(id), true), (bytes) => {
    if (bytes === undefined) {
      findings.add("orphan", `the dependent job ${formatElement(id)} of type ${formatElement(type)} does not exist`)
    }
  })

// --- Counters ---

/** Checks that the counters of a job type match its indexes. */
export const checkJobCounters = (type: Tuple.Element): Effect.Effect<ReadonlyArray<Finding>, never, Transaction> =>
  Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const findings = new Findings("jobs", formatElement(type))
    const keys = getJobKeys(tx.prefix, type)
    const rangeUnder = (prefix: Uint8Array) => Tuple.range([], prefix)
    const ranges = {
      pending: [
        rangeUnder(keys.immediate),
        rangeUnder(keys.pending),
        rangeUnder(keys.parked),
        rangeUnder(keys.parkedImmediate),
        rangeUnder(keys.waiting)
      ],
      running: [rangeUnder(keys.leases)],
      finished: [keys.endedRange("finished")],
      dead: [keys.endedRange("dead")]
    }
    const storedCounts = yield* counts(genericModel(type))
    for (
      const [name, stateRanges] of Object.entries(ranges) as Array<[keyof typeof ranges, ReadonlyArray<Tuple.KeyRange>]>
    ) {
      let actualCount = 0
      for (const { begin, end } of stateRanges) {
        actualCount += (yield* tx.getRange(begin, end, { limit: MAX_COUNTED_ROWS, snapshot: true })).length
      }
      if (actualCount >= MAX_COUNTED_ROWS) findings.add("skipped", `too many ${name} jobs to count in one transaction`)
      else if (actualCount !== storedCounts[name]) {
        findings.add("counter", `the counters show ${storedCounts[name]} ${name} jobs, but found ${actualCount}`)
      }
    }
    yield* checkConcurrencyCounters({ tx, type, keys, findings })
    return findings.all
  })

/** Checks the number of running jobs per concurrency key. */
const checkConcurrencyCounters = Effect.fnUntraced(function*(context: JobCheckContext): Effect.fn.Return<void> {
  const { findings, keys, tx } = context
  const leaseRange = Tuple.range([], keys.leases)
  const running = yield* tx.getRange(leaseRange.begin, leaseRange.end, { limit: MAX_RUNNING_JOBS, snapshot: true })
  if (running.length === MAX_RUNNING_JOBS) {
    return findings.add("skipped", "too many running jobs to count by concurrency key")
  }
  const rows = yield* Effect.forEach(
    running,
    ({ key }) => loadJob(context, keys.lastElement(key, keys.leases) ?? null),
    {
      concurrency: 16
    }
  )
  const byKey = new Map<string, number>()
  for (const row of rows) {
    if (row === undefined || row === "unreadable" || row.concurrencyKey === undefined) continue
    byKey.set(elementToMapKey(row.concurrencyKey), (byKey.get(elementToMapKey(row.concurrencyKey)) ?? 0) + 1)
  }
  const prefix = Tuple.pack(["concurrency"], keys.prefix)
  const { begin, end } = Tuple.range([], prefix)
  const counters = yield* tx.getRange(begin, end, { limit: MAX_COUNTED_ROWS, snapshot: true })
  for (const { key, value } of counters) {
    const concurrencyKey = keys.lastElement(key, prefix)
    const actualCount = concurrencyKey === undefined ? 0 : byKey.get(elementToMapKey(concurrencyKey)) ?? 0
    if (concurrencyKey !== undefined) byKey.delete(elementToMapKey(concurrencyKey))
    if (Counters.decode(value) !== actualCount) {
      findings.add(
        "counter",
        `concurrency key ${
          formatElement(concurrencyKey ?? null)
        } has ${actualCount} running jobs, but its counter shows ${Counters.decode(value)}`
      )
    }
  }
  for (const [, actualCount] of byKey) {
    findings.add("counter", `a concurrency key has ${actualCount} running jobs, but no counter`)
  }
})
