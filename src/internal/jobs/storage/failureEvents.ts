/**
 * Reports failed job attempts to the log, the metrics and the dead job listeners, once the commit is durable.
 *
 * Owner: each `layerDeadJob` layer owns its listener. Each event is held by the transaction attempt that produced it,
 * until that attempt commits or is discarded.
 *
 * 1. A transaction attempt that does not commit emits no events. A transaction attempt that commits emits each event
 *    once.
 * 2. An event reaches only the listeners in the process that marked the job dead, and only if they were listening when
 *    the transaction ran.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type * as Tuple from "../../../Tuple.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { formatTuid } from "../../base/diagnostics/formatTuid.ts"
import { addScoped } from "../../base/runtime/addScoped.ts"
import { logError, logWarning } from "../../base/telemetry/logging.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import { type JobScope, toDateTime } from "../definition/model.ts"
import { getJobMetrics, recordJobActivity } from "./metrics.ts"
import { sameElement } from "./parents.ts"
import { readData, type StoredJobRow } from "./row.ts"

/**
 * A dead job, as passed to the handler of `layerDeadJob`.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadJob<out A> {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  /** The job's data, or `undefined` if the stored data cannot be decoded with the schema. */
  readonly data: A | undefined
  /** Number of attempts since the job was added, resubmitted or requeued. */
  readonly attempts: number
  /** The error of the last attempt. */
  readonly error: string
  /** The time at which the job was marked dead. */
  readonly endedAt: DateTime.Utc
}

/** A `DeadJob` whose data is still encoded. */
export type DeadJobEvent = Omit<DeadJob<unknown>, "data"> & { readonly encodedData: Uint8Array }

interface Listener {
  readonly type: Tuple.Element
  readonly onDead: (event: DeadJobEvent) => void
}

const listenersOf = memoize((_tenant: object) => new Set<Listener>())

/** Calls `onDead` for each job of the type that this tenant layer marks dead, until the scope closes. */
export const listenForDeadJobs = (tenant: object, listener: Listener) =>
  Effect.suspend(() => addScoped(listenersOf(tenant), listener))

/** Names the server and the tag of a durable action, whose job type ends with the definition's name and the tag. */
const describeAction = (type: Tuple.Element, { requester }: StoredJobRow) =>
  requester === undefined || !Array.isArray(type)
    ? undefined
    : { server: String(type.at(-2)), tuid: formatTuid(requester), action: String(type.at(-1)) }

/** Formats the log message for a failed job attempt. */
const formatFailure = ({ model, tx }: JobScope, id: Tuple.Element, row: StoredJobRow, newRow: StoredJobRow): string => {
  const origin = describeAction(model.type, row)
  const prefix = origin === undefined
    ? `jobs of type ${formatElement(model.type)}: job ${formatElement(id)}`
    : `${origin.server} ${origin.tuid}: the durable action "${origin.action}" (job ${formatElement(id)})`
  if (newRow.state === "dead") {
    // A pending job can become dead without an attempt, because of a failed parent or undecodable data.
    return row.state === "running" ? `${prefix} is dead after attempt ${row.attempts}` : `${prefix} is dead`
  }
  const millis = Math.max(0, newRow.scheduledAt - tx.timeMillis)
  return `${prefix} failed on attempt ${row.attempts} and will be retried ${
    millis === 0 ? "immediately" : `in ${millis} ms`
  }`
}

/** Reports a failed job attempt once the transaction is durable (invariant 1). */
export const reportFailure = Effect.fnUntraced(
  function*(jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, newRow: StoredJobRow, error: string) {
    const { keys, model: { type }, tx } = jobScope
    const isDead = newRow.state === "dead"
    const listeners = () => [...listenersOf(tx.keyspace)].filter((listener) => sameElement(listener.type, type))
    const stored = isDead && listeners().length > 0 ? yield* readData(tx, keys, id, newRow) : undefined
    const context = yield* Effect.context<never>()
    const metrics = getJobMetrics(type)
    const log = (isDead ? logError : logWarning)(formatFailure(jobScope, id, row, newRow), error)
    const annotations = { job: formatElement(id), jobType: formatElement(type), attempt: row.attempts }
    tx.onCommit.push(() => {
      recordMetricSync(metrics.failed, 1, context)
      if (isDead) recordMetricSync(metrics.dead, 1, context)
      recordJobActivity(tx.keyspace, type, "jobsFailed", 1)
      if (isDead) recordJobActivity(tx.keyspace, type, "jobsDead", 1)
      Effect.runForkWith(context)(Effect.annotateLogs(log, { ...annotations, ...describeAction(type, row) }))
    })
    tx.onCommit.push(() => {
      if (stored === undefined) return
      // Copy the data, because it may be a view into a much larger buffer.
      const encodedData = stored.data.slice()
      const event = { type, id, attempts: row.attempts, error, endedAt: toDateTime(newRow.endedAt), encodedData }
      for (const { onDead } of listeners()) onDead(event)
    })
  }
)
