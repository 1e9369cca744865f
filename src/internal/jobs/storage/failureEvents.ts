/**
 * Telling of runs that failed: log lines, counters, and who asked to be told of dead jobs, once the commit is durable.
 *
 * Owner: the layer that listens owns its listener; a transaction carries only what its commit will tell.
 *
 * 1. Nothing is told of a try that did not commit, and nothing twice of one that did.
 * 2. Listeners are told in the process whose transaction ended the job, if they listen when the transaction runs.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type * as Tuple from "../../../Tuple.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { recordMetricSync } from "../../telemetry/metrics.ts"
import { render } from "../definition/errors.ts"
import { elementToMapKey, type JobScope, toDateTime } from "../definition/model.ts"
import { getJobMetrics } from "./metrics.ts"
import { readData, type StoredJobRow } from "./row.ts"

/**
 * A job that has died: what `layerDeadJob` is told.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadJob<out A> {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  /** `undefined` when the stored data cannot be read with the schema. */
  readonly data: A | undefined
  /** Runs that began since the job was added, resubmitted or requeued. */
  readonly attempts: number
  /** What the last run failed with. */
  readonly error: string
  /** When the job died. */
  readonly endedAt: DateTime.Utc
}

/** A job that has died, as it is stored. */
export type DeadJobEvent = Omit<DeadJob<unknown>, "data"> & { readonly encodedData: Uint8Array }

interface Listener {
  readonly onDead: (event: DeadJobEvent) => void
}

/** By tenant layer and type. */
const listeners = new WeakMap<object, Map<string, Set<Listener>>>()

const getListeners = (tenant: object, type: Tuple.Element): Set<Listener> | undefined =>
  listeners.get(tenant)?.get(elementToMapKey(type))

/** Tells of the jobs of a type that die from here to the end of the scope. */
export const listenForDeadJobs = (
  tenant: object,
  type: Tuple.Element,
  onDead: Listener["onDead"]
): Effect.Effect<void, never, Scope.Scope> => {
  const listener: Listener = { onDead }
  const mapKey = elementToMapKey(type)
  return Effect.acquireRelease(
    Effect.sync(() => {
      const byType = listeners.get(tenant) ?? new Map<string, Set<Listener>>()
      listeners.set(tenant, byType)
      byType.set(mapKey, (byType.get(mapKey) ?? new Set()).add(listener))
    }),
    () =>
      Effect.sync(() => {
        const byType = listeners.get(tenant)
        const typeListeners = byType?.get(mapKey)
        typeListeners?.delete(listener)
        if (typeListeners?.size === 0) byType!.delete(mapKey)
      })
  )
}

/** What is said of a run that failed. */
const formatFailure = ({ model, tx }: JobScope, id: Tuple.Element, row: StoredJobRow, after: StoredJobRow): string => {
  const prefix = `jobs of type ${render(model.type)}: job ${render(id)}`
  if (after.state === "dead") {
    // one that never began is dead for what it is
    return row.state === "running" ? `${prefix} is dead, attempt ${row.attempts} was its last` : `${prefix} is dead`
  }
  const millis = Math.max(0, after.scheduledAt - tx.timeMillis)
  return `${prefix} failed in attempt ${row.attempts}, and runs again ${millis === 0 ? "at once" : `in ${millis} ms`}`
}

/** A run has failed, and the job is what `after` says: told when that is durable (1). */
export const reportFailure = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  after: StoredJobRow,
  error: string
): Effect.Effect<void> => {
  const { keys, model, tx } = jobScope
  const isDead = after.state === "dead"
  const typeListeners = isDead ? getListeners(tx.keyspace, model.type) : undefined
  const data = typeListeners === undefined ? Effect.undefined : readData(tx, keys, id, after)
  return Effect.flatMap(data, (stored) =>
    Effect.withFiber(({ context }) => {
      const metrics = getJobMetrics(model.type)
      const log = (isDead ? logError : logWarning)(formatFailure(jobScope, id, row, after), error)
      const annotated = Effect.annotateLogs(log, {
        job: render(id),
        jobType: render(model.type),
        attempt: row.attempts
      })
      tx.onCommit.push(() => {
        recordMetricSync(metrics.failed, 1, context)
        if (isDead) recordMetricSync(metrics.dead, 1, context)
        Effect.runForkWith(context)(annotated)
      })
      tx.onCommit.push(() => {
        if (stored === undefined) return
        // a copy: what was read can be a part of something longer
        const encodedData = stored.data.slice()
        const event = { type: model.type, id, attempts: row.attempts, error, endedAt: toDateTime(after.endedAt), encodedData }
        for (const { onDead } of typeListeners!) onDead(event)
      })
      return Effect.void
    }))
}
