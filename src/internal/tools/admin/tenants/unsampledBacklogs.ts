/**
 * Adds the backlogs that no process has recorded to the result of `Admin.tenants.activity`. A backlog is sampled by the
 * processes that run its servers or jobs, so with all workers down the charts would show no wait while jobs pile up.
 * This module reads those queues directly. All reads are bounded, so a large backlog is an estimate.
 */
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { readTypes } from "../../../jobs/storage/typeFamilies.ts"
import { getIndexKeys, ReadyMarkers, ServerCount } from "../../../queue/readyIndex.ts"
import { extrapolate } from "../../../server/hosting/backlogSampler.ts"
import { accumulate, type ActivitySubject, type Values } from "../../../store/monitoring/activityRows.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { readJobTypeRow } from "../jobs/jobTypes.ts"
import type { InvalidOption, NameNotFound } from "../operation/errors.ts"
import { readDefinitionNames } from "../servers/addressScan.ts"
import { serverPageReader } from "../servers/list.ts"
import { workflowOf } from "../shared/jobTypeNames.ts"
import { readRegistry, serverRoles } from "../shared/liveness.ts"

/** Maximum number of definitions, and of job types, that are checked for a live process, and that are then read. */
const MAX_CHECKED = 50
const MAX_READ = 20

/** Number of servers that are read for all definitions together, and number of those with work that are counted for each. */
const MAX_SERVERS = 1_000
const MAX_READY_MARKERS = 10_000

/** The fields in which a bucket, the figures of one time interval of the charts, shows each kind of backlog. */
const KINDS = {
  server: { length: "maxQueueLength", wait: "maxQueueWaitMillis" },
  job: { length: "maxPendingJobs", wait: "maxJobWaitMillis" }
} as const

interface Backlog {
  readonly kind: keyof typeof KINDS
  readonly length: number
  readonly since: DateTime.Utc | undefined
}

type Read = Effect.Effect<ReadonlyArray<Backlog>, InvalidOption | NameNotFound, Transaction>

/** Returns how many servers of a definition can have messages: those that hosts must run, or else all. */
const countCandidates = Effect.fnUntraced(function*(tx: Attempt, definition: string) {
  const indexes = getIndexKeys(tx.prefix, definition)
  const ready = yield* ReadyMarkers.of(indexes).range(tx, { limit: tx.pageSize(MAX_READY_MARKERS), snapshot: true })
  return ready.length > 0 ? ready.length : (yield* ServerCount.of(indexes).get(tx, [], "snapshot")) ?? 0
})

/** Adds up the queues of a definition's servers. It reads up to `limit`, and assumes that the others are like them. */
const readQueues = Effect.fnUntraced(function*(tx: Attempt, definition: string, limit: number) {
  const { cursor, items } = yield* serverPageReader({ definition, candidateIndex: "work" })(limit, undefined, limit)
  const canEstimate = cursor !== undefined && items.length > 1
  const count = canEstimate ? Math.max(items.length, yield* countCandidates(tx, definition)) : items.length
  const length = extrapolate(items.map(({ queueLength }) => queueLength), count)
  const [since] = items.flatMap(({ oldestAt }) => oldestAt ?? []).sort(DateTime.Order)
  return [{ kind: "server", length, since }] satisfies ReadonlyArray<Backlog>
})

const readJobs = (tx: Attempt, type: Tuple.Element): Read =>
  Effect.map(readJobTypeRow(tx, type), ({ counts, oldestDueAt }) => {
    // A sleeping workflow execution has a pending job, so a workflow's pending count is not a backlog.
    const length = workflowOf(type) === undefined ? counts.pending : 0
    return [{ kind: "job", length, since: oldestDueAt }]
  })

/** Returns the names of the definitions, and the job types, that a subject covers. */
const readCovered = Effect.fnUntraced(function*(tx: Attempt, [kind, name]: ActivitySubject) {
  if (kind === "server") return { names: [name as string], types: [] }
  if (kind === "job") return { names: [], types: [name!] }
  const [{ names }, { items: types }] = yield* Effect.all(
    [readDefinitionNames(tx, MAX_CHECKED), readTypes(tx, { limit: MAX_CHECKED })],
    { concurrency: 2 }
  )
  return { names, types }
})

/** Reads the backlogs of the definitions and job types that no live process runs. */
const readUnattended = Effect.fnUntraced(function*(tx: Attempt, subject: ActivitySubject) {
  const registry = yield* readRegistry(tx)
  const { names, types } = yield* readCovered(tx, subject)
  const definitions = names.filter((name) => registry.lacks(...serverRoles(name))).slice(0, MAX_READ)
  const reads: ReadonlyArray<Read> = [
    ...definitions.map((name) => readQueues(tx, name, tx.pageSize(Math.floor(MAX_SERVERS / definitions.length)))),
    ...types.filter((type) => registry.lacks(["worker", type])).slice(0, MAX_READ).map((type) => readJobs(tx, type))
  ]
  // A read fails if its stored name is damaged, which must not hide the other backlogs.
  return (yield* Effect.forEach(reads, Effect.orElseSucceed(() => []), { concurrency: 4 })).flat()
})

/**
 * Adds the present backlogs to the last bucket. Then extends each wait to the earlier buckets: a message that has waited for
 * an hour had waited for 55 minutes five minutes earlier.
 */
export const addUnsampledBacklogs = Effect.fnUntraced(function*(
  tx: Attempt,
  subject: ActivitySubject,
  buckets: ReadonlyArray<Values & { readonly startedAt: DateTime.Utc }>
) {
  const backlogs = (yield* readUnattended(tx, subject)).flatMap(({ since, ...backlog }) =>
    since === undefined || since.epochMilliseconds >= tx.timeMillis
      ? []
      : [{ ...backlog, since: since.epochMilliseconds }]
  )
  for (const { kind, length } of backlogs) accumulate(buckets.at(-1)!, KINDS[kind].length, length)
  for (const [kind, { wait }] of Object.entries(KINDS)) {
    let sinceMillis = Math.min(...backlogs.flatMap((backlog) => backlog.kind === kind ? [backlog.since] : []))
    let endMillis = Math.floor(tx.timeMillis)
    for (const bucket of buckets.toReversed()) {
      accumulate(bucket, wait, endMillis - sinceMillis)
      sinceMillis = endMillis - bucket[wait]
      endMillis = bucket.startedAt.epochMilliseconds
    }
  }
})
