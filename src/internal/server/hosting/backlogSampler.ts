/**
 * Estimates a host's backlog for the gauges of queue length and message age. It samples the ready index, the stored
 * list of the servers that have work, so it includes servers that the host has not loaded. An exact counter for the
 * whole definition would cost every message two writes. Started servers are all in memory, so they need no estimate
 * (`core/consumer/queueSampler.ts`).
 *
 * Each _sample_ is one transaction that reads the next page of the index. A _pass_ is the series of samples from the
 * index's start to its end.
 *
 * Owner: the host's scope.
 *
 * 1. A sample measures a bounded number of its page's queues, and assumes that the others are like them.
 * 2. Successive passes choose different queues. The longest and the oldest queues of a pass, its _outliers_, are
 *    measured again in the next and are left out of the extrapolation. One hot server is thus neither forgotten nor
 *    multiplied.
 * 3. An unfinished pass has seen only a part of the backlog, so it can raise the gauges but not lower them.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { sumAll } from "effect/Number"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { getIndexKeys, hash, ReadyMarkers } from "../../queue/readyIndex.ts"
import { recordActivity } from "../../store/monitoring/activityRecorder.ts"
import { startSampler } from "../../store/monitoring/sampler.ts"
import * as Table from "../../store/table/table.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { storeTimeMillis } from "../../store/transaction/time/storeTime.ts"
import {
  measureQueues,
  type QueueSample,
  resetGauges,
  SAMPLED_QUEUES,
  setGauges,
  timerLatenessGauge
} from "../core/instance/gauges.ts"
import { ServerKeys } from "../storage/layout/layout.ts"
import { isHostedTuid } from "../storage/layout/tuid.ts"
import type { Host } from "./host.ts"

const PAGE_ROWS = 10_000

/** Number of rows in a range that count as one read in the cost that a sample reports. */
const ROWS_PER_READ = 20

const REMEMBERED_QUEUES = 16

const EMPTY: QueueSample = { queueLength: 0, oldestMillis: 0 }

/** Estimates the total length of `count` queues from some of them. The longest may be an exception. */
export const extrapolate = (lengths: ReadonlyArray<number>, count: number): number => {
  const sum = sumAll(lengths)
  if (lengths.length === count) return sum
  const typical = (sum - Math.max(...lengths)) / (lengths.length - 1)
  return sum + Math.round(typical * (count - lengths.length))
}

/** Reads a page of the ready index, and returns those of its servers that are placed on this host. */
const readPage = Effect.fnUntraced(function*(tx: Attempt, host: Host, begin: Uint8Array | undefined) {
  const limit = tx.pageSize(PAGE_ROWS)
  const readyMarkers = ReadyMarkers.of(getIndexKeys(tx.prefix, host.definition.name))
  const rows = yield* readyMarkers.range(tx, { begin, limit, snapshot: true })
  const servers = rows.filter(Table.isIntact).flatMap(({ key: [, tuid] }) => {
    const packed = Tuple.pack(tuid)
    const isOwn = host.isPreferred(hash(packed)) && isHostedTuid(tuid)
    return isOwn ? [{ id: Bytes.toLatin1(packed), tuid }] : []
  })
  return { servers, rowCount: rows.length, next: rows.length < limit ? undefined : keyAfter(rows.at(-1)!.rawKey) }
})

interface Pass {
  readonly number: number
  /** The key of the next page. It is `undefined` before the first page and after the last. */
  readonly begin: Uint8Array | undefined
  readonly total: QueueSample
  /** The oldest queue and the longest ones so far. */
  readonly outliers: ReadonlyArray<QueueSample & { readonly id: string }>
}

const startPass = (number: number): Pass => ({ number, begin: undefined, total: EMPTY, outliers: [] })

const keepOutliers = (queues: Pass["outliers"]): Pass["outliers"] => {
  const byAge = queues.toSorted((a, b) => b.oldestMillis - a.oldestMillis)
  const oldest = byAge.slice(0, 1)
  const longest = byAge.slice(1).sort((a, b) => b.queueLength - a.queueLength)
  return [...oldest, ...longest].slice(0, REMEMBERED_QUEUES)
}

/** Returns the pass after one more page, and the number of reads. */
const sampleNextPage = Effect.fnUntraced(function*(tx: Attempt, host: Host, pass: Pass, lastFullPass: Pass) {
  const { next, rowCount, servers } = yield* readPage(tx, host, pass.begin)
  const outlierIds = new Set(lastFullPass.outliers.map(({ id }) => id))
  const knownOutliers = servers.filter(({ id }) => outlierIds.has(id))
  const others = servers.filter(({ id }) => !outlierIds.has(id))
  // Each pass draws every n-th of the other servers, from another offset.
  const stride = Math.ceil(others.length / SAMPLED_QUEUES)
  const drawn = others.filter((_, index) => index % stride === pass.number % stride)
  // Only the age of the first few queues is measured, so each pass starts at another one.
  const first = (pass.number * REMEMBERED_QUEUES) % Math.max(1, drawn.length)
  const chosen = [...knownOutliers, ...drawn.slice(first), ...drawn.slice(0, first)]

  const queues = chosen.map(({ tuid }) => new ServerKeys(tx.prefix, tuid, host.definition))
  const { reads, samples } = yield* measureQueues(tx, queues)
  const lengths = samples.map(({ queueLength }) => queueLength)
  const pageLength = sumAll(lengths.slice(0, knownOutliers.length)) +
    extrapolate(lengths.slice(knownOutliers.length), others.length)
  const outliers = keepOutliers([...pass.outliers, ...chosen.map(({ id }, index) => ({ id, ...samples[index]! }))])
  const total = { queueLength: pass.total.queueLength + pageLength, oldestMillis: outliers[0]?.oldestMillis ?? 0 }
  const advanced: Pass = { number: pass.number, begin: next, total, outliers }
  return { advanced, reads: rowCount / ROWS_PER_READ + reads }
})

export const startBacklogSampler = Effect.fnUntraced(function*(host: Host) {
  const { activations, config: { context }, definition, tenant } = host
  const source = { context, definition, tenant }
  let lastFullPass = startPass(0)
  let pass = startPass(0)
  const sample = Effect.map(
    runTransaction(tenant, (tx) => sampleNextPage(tx, host, pass, lastFullPass)),
    ({ advanced, reads }) => {
      const isComplete = advanced.begin === undefined
      if (isComplete) lastFullPass = advanced
      pass = isComplete ? startPass(advanced.number + 1) : advanced
      recordActivity(tenant, "server", definition.name, "maxQueueLength", advanced.total.queueLength)
      recordActivity(tenant, "server", definition.name, "maxQueueWaitMillis", advanced.total.oldestMillis)
      setGauges(source, {
        queueLength: Math.max(lastFullPass.total.queueLength, pass.total.queueLength),
        oldestMillis: Math.max(lastFullPass.total.oldestMillis, pass.total.oldestMillis)
      })
      return reads
    }
  )
  const mayHaveBacklog = () => activations.hasWork || lastFullPass.total.queueLength > 0 || pass.begin !== undefined
  const reset = Effect.sync(() => resetGauges(source))
  yield* Effect.acquireRelease(reset, () => reset)
  // The host already knows its next alarms, so this gauge needs no sample.
  const clock = yield* Clock.Clock
  const lateness = () => Math.max(0, storeTimeMillis(tenant.backend, clock) - host.firstAlarmMillis)
  timerLatenessGauge.set(source, { server: definition.name }, lateness)
  const name = `${definition.name}: sampling the queues`
  yield* startSampler(tenant, { component: "hosts", name, request: activations.workChanged, sample, mayHaveBacklog })
})
