/**
 * The rules of `Admin.tenants.check` for jobs: each job has its index entry and its data, each entry has its job, and
 * the counters match. Workers find jobs only through such rows, so a missing one can leave a job pending or running
 * forever.
 *
 * Most rules come in pairs: a row that a job needs is `"missing"`, or a row whose job is gone is an `"orphan"`. A
 * running job has no index entry. It needs a lease record instead, and that record needs a heartbeat row, from which
 * other processes learn that the worker has crashed.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Layout from "../../../jobs/definition/layout.ts"
import { DeadActions, Ended, Immediate, Requesters, Scheduled, Waiting } from "../../../jobs/definition/layout.ts"
import {
  elementToMapKey,
  genericJobScope,
  getJobKeys,
  type JobScope,
  sameElement
} from "../../../jobs/definition/model.ts"
import { countStates } from "../../../jobs/operations/list.ts"
import { CancelCounts, CancelledJobs, hasEndedCancelled } from "../../../jobs/storage/cancelHints.ts"
import { FailingJobs } from "../../../jobs/storage/failingJobs.ts"
import { indexesOf, indexKey, isCurrentIndexKey, isWaiting } from "../../../jobs/storage/indexes.ts"
import { abandonedLease, Heartbeats, leaseNameOf, Leases, readLeases } from "../../../jobs/storage/leaseRecords.ts"
import { Dependents, DependentsIds, hasEnded, ParentData, Parents } from "../../../jobs/storage/parents.ts"
import { HoldEnds, Holds, readyMarkerKey, WakeEntries } from "../../../jobs/storage/readyKeys.ts"
import { JobChunks, JobRows, sizeOf, type StoredJobRow } from "../../../jobs/storage/row.ts"
import { decode as decodeManifest, manifestKey } from "../../../server/storage/manifest/manifest.ts"
import { isIntact, type Table } from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { type Finding, Findings } from "./finding.ts"
import { countValues, ENTRIES_PER_READ, MAX_COUNTED_ROWS } from "./rows.ts"
import { rule } from "./rule.ts"

/** Maximum number of running jobs that are read to check the concurrency counters. */
const MAX_RUNNING_JOBS = 2_000

/** Declares that a row needs the job whose id is at `position` in its key, and that the job, unless damaged, `matches`. */
const belongsToJob = (
  table: Table<typeof Layout.JobType, any, any>,
  position: number,
  problem = (job: string) => `a "${table.name[0]}" row belongs to ${job}, which does not exist and may be lost`,
  matches: (job: StoredJobRow, keys: Layout.JobKeys, id: Tuple.Element, rawKey: Uint8Array) => boolean = () => true
) =>
  rule(table, (tx, { expect, key, path: [type], rawKey }) => {
    const keys = getJobKeys(tx.prefix, type)
    const id = key.at(position)
    return expect(
      Effect.map(
        JobRows.of(keys).read(tx, [id], "snapshot"),
        (job) => job !== undefined && (!isIntact(job) || matches(job.value, keys, id, rawKey))
      ),
      "orphan",
      problem(`job ${printElement(id)}`)
    )
  })

/** Returns whether a lease record names a running job. */
const isNamedByLease = (tx: Attempt, keys: Layout.JobKeys, id: Tuple.Element, token: Uint8Array) =>
  Effect.map(
    allReads([leaseNameOf(id, token), abandonedLease(token)].map((name) => Leases.of(keys).get(tx, name, "snapshot"))),
    (records) => records.some((record) => record?.jobIds.some((other) => sameElement(other, id)))
  )

/**
 * Returns whether workers will find a pending job that has a concurrency key. They do not scan the keys' queues, so one
 * of three rows must point to the job's queue and its _level_ (its priority, and whether it is new or retried, for
 * example):
 *
 * - a ready marker, which says that jobs are due there;
 * - a hold, which keeps the markers while the key is paused or at a limit;
 * - a wake entry, which becomes a marker when a delayed job is due.
 */
const willWorkersFind = Effect.fnUntraced(
  function*(tx: Attempt, keys: Layout.JobKeys, key: Tuple.Element, row: StoredJobRow) {
    if ((yield* tx.get(readyMarkerKey(keys, key, row), "snapshot")) !== undefined) return true
    const hold = yield* Holds.of(keys).get(tx, [key], "snapshot")
    if (hold?.levels.some((level) => Layout.isSameLevel(level, row))) return true
    // A job with an `order` was due at once, so it has no wake entry.
    if (row.order !== undefined) return false
    // Only the level's first job needs a wake entry. The worker that takes that job writes the entry of the next.
    const level = Layout.levelColumns(row)
    const within = [...Layout.queueColumns(key), ...level] as const
    const [first] = yield* Scheduled.of(keys).range(tx, { within, limit: 1, snapshot: true })
    // Column 4 of a `Scheduled` key is the due time.
    const firstMillis = first?.key?.[4] ?? row.scheduledAt
    return yield* WakeEntries.of(keys).has(tx, [firstMillis, key, ...level], "snapshot")
  }
)

/**
 * Each rule runs for every decodable row of its table. `path` is `[job type]`, `key` has the row's other key columns,
 * and `expect` reports a finding unless a read returns `true`.
 */
export const JOB_RULES = [
  rule(
    JobRows,
    Effect.fnUntraced(function*(tx, { expect, key: [id], path: [type], report, value: row }) {
      const keys = getJobKeys(tx.prefix, type)
      const name = `job ${printElement(id)}`
      const { body, onEnd, requester, state } = row
      if (body.bytes === undefined) {
        const chunks = yield* JobChunks.of(keys).read(tx, [id], "snapshot")
        const isComplete = chunks?.value?.length === sizeOf(body)
        if (!isComplete) report("chunks", `${name} has lost a part of its data, so the data cannot be read`)
      }
      // The job is a durable action, and `requester` is the tuid of the server that asked for it.
      if (requester !== undefined) {
        const isIndexed = Requesters.of(keys).has(tx, [requester, id], "snapshot")
        yield* expect(
          isIndexed,
          "missing",
          `${name} is a durable action that is not listed under its server, so a purge does not find it`
        )
        const isListed = state === "dead"
          ? DeadActions.of(keys).has(tx, [requester, id], "snapshot")
          : Effect.succeed(true)
        yield* expect(
          isListed,
          "missing",
          `${name} is a dead durable action, but is missing from its server's list of them`
        )
      }
      // The reverse is no finding, because an older release leaves stale entries, which the workers clear.
      if (hasEndedCancelled(row)) {
        const problem = `${name} is cancelled, but is missing from the list of cancelled jobs, so it does not expire`
        yield* expect(CancelledJobs.of(keys).has(tx, [row.endedAt, id], "snapshot"), "missing", problem)
      }
      // `onEnd` is the job's continuation: the message that tells a server how the job has ended.
      if (onEnd?.hosted === false && !hasEnded(state)) {
        const manifest = decodeManifest(yield* tx.get(manifestKey(tx.prefix, onEnd.name), "snapshot"))
        const problem = `${name} was added before ${
          printElement(onEnd.name)
        } was hosted, so no host is notified of its onEnd message`
        if (manifest?.hosted === true) report("missing", problem)
      }
      const entry = indexKey(keys, id, row)
      if (entry !== undefined) {
        if ((yield* tx.get(entry, "snapshot")) === undefined) {
          report(
            "missing",
            `${name} is ${state}, but is missing from the list of ${state} jobs, so workers and listings do not find it`
          )
        }
        if (state === "pending" && !isWaiting(row) && row.concurrencyKey !== undefined) {
          const problem = `${name} is pending but not marked for workers, ` +
            "so no worker finds it until its concurrency key gets another job"
          yield* expect(willWorkersFind(tx, keys, row.concurrencyKey, row), "missing", problem)
        }
        return
      }
      const problem = `${name} is running without a stored lease, so it is not retried if its worker crashes`
      yield* expect(isNamedByLease(tx, keys, id, row.token!), "missing", problem)
    }),
    ({ body }) => sizeOf(body)
  ),
  ...[Immediate, Scheduled, Waiting, Ended].map((index) =>
    belongsToJob(
      index,
      -1,
      (job) => `a list of jobs has an entry that does not match ${job}, so the entry is outdated or the job is lost`,
      (job, keys, id, entry) => isCurrentIndexKey(keys, id, job, entry)
    )
  ),
  ...[Parents, ParentData, DependentsIds, FailingJobs].map((table) => belongsToJob(table, 0)),
  ...[Requesters, DeadActions].map((index) => belongsToJob(index, -1)),
  belongsToJob(
    JobChunks,
    0,
    (job) => `a part of the data of ${job} is stored, but the job does not use it or is lost`,
    ({ body }) => body.bytes === undefined
  ),
  rule(
    Leases,
    Effect.fnUntraced(function*(tx, { expect, key: [kind, id], path, value: { jobIds, stamp } }) {
      const problem = `the lease of job ${
        printElement(jobIds[0]!)
      } has no heartbeat, so the job is not retried if its worker crashes`
      yield* expect(Heartbeats.in(tx.prefix, path).has(tx, [stamp], "snapshot"), "missing", problem)
      // A lease record that several jobs of one claim share is not updated when one ends, so it may name finished jobs.
      if (kind !== "job") return
      const isRunning = Effect.map(
        JobRows.in(tx.prefix, path).read(tx, [id], "snapshot"),
        (job) => job !== undefined && (!isIntact(job) || job.value.state === "running")
      )
      yield* expect(
        isRunning,
        "orphan",
        `job ${printElement(id)} has a lease but is not running, so the lease is outdated or the job is lost`
      )
    })
  ),
  rule(Heartbeats, (tx, { expect, key: [stamp], path, value: name }) =>
    expect(
      Effect.map(
        Leases.in(tx.prefix, path).get(tx, name, "snapshot"),
        (lease) => lease !== undefined && Tuple.equalsBytes(lease.stamp, stamp)
      ),
      "orphan",
      "a worker's heartbeat matches no lease, so it is outdated or the lease of a running job is lost"
    )),
  rule(
    Holds,
    Effect.fnUntraced(function*(tx, { expect, key: [key], path, value: hold }) {
      const name = `concurrency key ${printElement(key)}`
      // `HoldEnds` lets claims find the holds that have expired, or were made under limits that a deploy has changed.
      const hasEnd = HoldEnds.in(tx.prefix, path).has(tx, [hold.limitsId, hold.untilMillis, key], "snapshot")
      yield* expect(
        hasEnd,
        "missing",
        `${name} is held but not listed as held, so its jobs may still wait after its limit has passed or changed`
      )
      if (!hold.endsWithRun) return
      const isRunning = Effect.map(
        Layout.RunningCounts.in(tx.prefix, path).get(tx, [key], "snapshot"),
        (count = 0) => count > 0
      )
      yield* expect(
        isRunning,
        "orphan",
        `${name} is held until one of its jobs ends, but none is running, so its pending jobs may not start`
      )
    })
  ),
  rule(HoldEnds, (tx, { expect, key: [, , key], path }) =>
    expect(
      Holds.in(tx.prefix, path).has(tx, [key], "snapshot"),
      "orphan",
      `the concurrency key ${printElement(key)} is listed as held, ` +
        "but the record of its waiting jobs is missing, so workers may not find them"
    )),
  rule(Dependents, (tx, { expect, key: [, , type, id] }) =>
    expect(
      JobRows.in(tx.prefix, [type]).has(tx, [id], "snapshot"),
      "orphan",
      `the dependent job ${printElement(id)} of type ${printElement(type)} does not exist, so it may be lost`
    ))
]

/** Checks that the counters of a job type match its indexes. */
export const checkJobCounters = Effect.fnUntraced(function*(
  tx: Attempt,
  type: Tuple.Element
): Effect.fn.Return<ReadonlyArray<Finding>, never, Transaction> {
  const jobScope = genericJobScope(tx, type)
  const findings = new Findings("jobs", printElement(type))
  const storedCounts = yield* countStates(jobScope.model)
  for (const state of Layout.STATES.filter((state) => state !== "running")) {
    let actualCount = 0
    for (const [, range] of indexesOf(jobScope.keys, state)) {
      actualCount += yield* countValues(tx, range, ENTRIES_PER_READ)
    }
    // `countValues` returns `Infinity` if it has given up.
    if (actualCount === Infinity) findings.add("skipped", `too many ${state} jobs to count in one transaction`)
    else if (actualCount !== storedCounts[state]) {
      findings.add("counter", `the counters show ${storedCounts[state]} ${state} jobs, but found ${actualCount}`)
    }
  }
  const storedEntries = (yield* CancelCounts.of(jobScope.keys).get(tx, ["entries"], "snapshot")) ?? 0
  const entries = yield* countValues(tx, CancelledJobs.of(jobScope.keys).bounds(), ENTRIES_PER_READ)
  if (entries !== Infinity && entries !== storedEntries) {
    findings.add("counter", `the counter shows ${storedEntries} cancelled jobs, but found ${entries}`)
  }
  yield* checkRunningCounters(jobScope, storedCounts.running, findings)
  return findings.all
})

/** Checks the number of running jobs of the type, of its concurrency keys together, and of each key. */
const checkRunningCounters = Effect.fnUntraced(function*(jobScope: JobScope, storedCount: number, findings: Findings) {
  const { keys, tx } = jobScope
  const named = (yield* readLeases(jobScope)).flatMap(({ value }) => value.jobIds)
  if (named.length >= MAX_RUNNING_JOBS) return findings.add("skipped", "too many running jobs to count")
  const ids = new Map(named.map((id) => [elementToMapKey(id), id])).values()
  const rows = yield* allReads(Array.from(ids, (id) => JobRows.of(keys).read(tx, [id], "snapshot")))
  const jobs = rows.filter((row) => row !== undefined && (!isIntact(row) || row.value.state === "running"))
  if (jobs.length !== storedCount) {
    findings.add("counter", `the counters show ${storedCount} running jobs, but found ${jobs.length}`)
  }
  const runningKeys = jobs.flatMap((job) => job?.value?.concurrencyKey === undefined ? [] : [job.value.concurrencyKey])
  const keyedCount = (yield* Layout.KeyedRunningCount.of(keys).get(tx, [], "snapshot")) ?? 0
  if (keyedCount !== runningKeys.length) {
    findings.add(
      "counter",
      `${runningKeys.length} jobs with a concurrency key are running, but the counter shows ${keyedCount}`
    )
  }
  const running = Map.groupBy(runningKeys, elementToMapKey)
  const counters = yield* Layout.RunningCounts.of(keys).range(tx, { limit: MAX_COUNTED_ROWS, snapshot: true })
  for (const { key: [key], value } of counters.filter(isIntact)) {
    const actualCount = running.get(elementToMapKey(key))?.length ?? 0
    running.delete(elementToMapKey(key))
    if (value === actualCount) continue
    findings.add(
      "counter",
      `concurrency key ${printElement(key)} has ${actualCount} running jobs, but its counter shows ${value}`
    )
  }
  for (const { length } of running.values()) {
    findings.add(
      "counter",
      `a concurrency key has ${length} running jobs but no counter, so its concurrency limit may be exceeded`
    )
  }
})
