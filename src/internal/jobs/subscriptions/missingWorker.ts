/**
 * Warns if a caller waits for a job that no process runs, because the worker's layer was forgotten or has another tenant.
 * The executions of workflows and the elements of persisted queues are jobs too.
 *
 * Owner: the tenant layer, in whose scope each wait has a _watcher_: a fiber that asks for checks.
 *
 * 1. The first check comes after 30 seconds, so a shorter wait reads nothing. Later checks come at intervals that
 *    double, because a killed worker counts as alive for a while. During a pause, the interval does not grow.
 * 2. All waits for one job type share a check, and its checks are `CHECK_SPACING_MILLIS` apart.
 * 3. A tenant layer warns once for each job type, and only if a second look confirms that it has no worker.
 * 4. A job type has at most `MAX_WATCHERS`. Further waits rely on those.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type * as Tuple from "../../../Tuple.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { logDebug, logWarning } from "../../base/telemetry/logging.ts"
import { telemetrySettings } from "../../base/telemetry/settings.ts"
import { sleepBeforePoll } from "../../base/time/polling.ts"
import { getTestTime } from "../../base/time/testTime.ts"
import { LIVENESS_MILLIS } from "../../store/processes/backendHeartbeat.ts"
import { readWorkers } from "../../store/processes/registry.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { isPausedIn } from "../../store/tenant/workGate.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { earliestDueTime } from "../claim/dueTime.ts"
import { elementToMapKey, genericJobScope, type JobScope } from "../definition/model.ts"
import { formatJobs, labelsOfType } from "../definition/typeNames.ts"
import { countRunning } from "../storage/counts.ts"
import { readEnded, tryLoad } from "../storage/indexes.ts"
import { hasEnded, readParents } from "../storage/parents.ts"
import * as Settings from "../storage/settings.ts"

const FIRST_CHECK_MILLIS = 30_000
const CHECK_SPACING_MILLIS = 10_000

/** Time until the second look. The worker may only be restarting, and would then use up the one warning. */
const RESTART_MILLIS = 20_000

/** A watcher takes about 2.5 kB, even while its workflow is suspended and takes no other memory. */
const MAX_WATCHERS = 200

/** Time for which a due job must have been left alone, by callers that claim jobs without a worker. */
const UNCLAIMED_MILLIS = 20_000

/** Time after which the watcher of a workflow's wait ends, because that wait may have ended in another process. */
const MAX_WORKFLOW_WATCH_MILLIS = 10 * 60_000

/** Maximum length of the chain of parents that a check follows. */
const MAX_DEPTH = 10

const LAYERS = {
  job: "layerWorker",
  workflow: "toLayer",
  action: "layerDurable",
  queue: "DurableQueue.worker"
} as const

export interface AwaitedJob {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
}

/** The map and the sets are indexed by the map keys of job types. */
const stateOf = memoizeAcrossCopies("missingWorkers", (_tenant: TenantRuntime) => ({
  watchersByType: new Map<string, Map<string | symbol, Fiber.Fiber<void>>>(),
  paused: new Set<string>(),
  warned: new Set<string>()
}))

/** Returns the type whose worker the job needs next: its own, or that of an unfinished parent. */
const findNeededType = Effect.fnUntraced(function*(tx: Attempt, awaited: AwaitedJob) {
  for (let job = awaited, depth = 0; depth < MAX_DEPTH; depth++) {
    const jobScope = genericJobScope(tx, job.type)
    const row = yield* tryLoad(jobScope, job.id)
    if (typeof row !== "object" || hasEnded(row.state)) return undefined
    const parents = row.parents?.remaining ? yield* readParents(jobScope, job.id) : []
    const parent = parents.find(({ state }) => state === "waiting")
    if (parent === undefined) return jobScope
    job = parent
  }
  return undefined
})

/** The callers of `accept` and the takers of a persisted queue are not in the process registry. Only their work shows. */
const mayHaveTakers = Effect.fnUntraced(function*(jobScope: JobScope) {
  if (labelsOfType(jobScope.model.type).kind === "workflow") return false
  const sinceMillis = jobScope.tx.timeMillis - UNCLAIMED_MILLIS
  if ((yield* countRunning(jobScope)) > 0 || (yield* earliestDueTime(jobScope)) > sinceMillis) return true
  const [latest] = yield* readEnded(jobScope, "finished", { reverse: true, limit: 1, snapshot: true })
  return latest !== undefined && latest.endedAt > sinceMillis
})

const diagnose = Effect.fnUntraced(function*(tx: Attempt, job: AwaitedJob, clock: Clock.Clock) {
  const jobScope = yield* findNeededType(tx, job)
  if (jobScope === undefined) return {}
  const { type } = jobScope.model
  // Heartbeats are dormant under a `TestClock`.
  const aliveSince = getTestTime(clock) === undefined ? tx.timeMillis - LIVENESS_MILLIS : -Infinity
  if ((yield* readWorkers(tx, type)).some(({ record }) => record!.renewedMillis > aliveSince)) return {}
  if ((yield* isPausedIn(tx)) || (yield* Settings.read(jobScope)).isPaused) return { isPaused: true }
  return (yield* mayHaveTakers(jobScope)) ? {} : { unserved: type }
})

const check = Effect.fnUntraced(function*(tenant: TenantRuntime, job: AwaitedJob) {
  const { paused, warned } = stateOf(tenant)
  const clock = yield* Clock.Clock
  const look = runTransaction(tenant, (tx) => diagnose(tx, job, clock), { isPoll: true })
  const first = yield* look
  const { isPaused, unserved } = first.unserved === undefined ? first : yield* Effect.delay(look, RESTART_MILLIS)
  if (isPaused) paused.add(elementToMapKey(job.type))
  else paused.delete(elementToMapKey(job.type))
  if (unserved === undefined || warned.has(elementToMapKey(unserved))) return
  warned.add(elementToMapKey(unserved))
  const text = `a caller is waiting, but no live process runs ${formatJobs(unserved)} in the tenant ` +
    `${JSON.stringify(tenant.path)}. Build its ${LAYERS[labelsOfType(unserved).kind]} layer in some process, ` +
    "with the same store and the same path in Tenant.layer"
  yield* logWarning(text, undefined, { kind: text })
}, Effect.catch((error) => logDebug("failed to check whether an awaited job has a worker", error)))

const watch = Effect.fnUntraced(function*(tenant: TenantRuntime, job: AwaitedJob, maxMillis: number) {
  const { paused, warned } = stateOf(tenant)
  const type = elementToMapKey(job.type)
  const task = `missing worker ${type}`
  for (let waitedMillis = 0; waitedMillis < maxMillis && !warned.has(type);) {
    const millis = Math.max(FIRST_CHECK_MILLIS, waitedMillis)
    yield* paused.has(type) ? sleepBeforePoll(FIRST_CHECK_MILLIS) : Effect.sleep(millis)
    if (!paused.has(type)) waitedMillis += millis
    if (tenant.tasks.isRunning(task) || warned.has(type)) continue
    yield* tenant.tasks.request(task, Effect.andThen(check(tenant, job), Effect.sleep(CHECK_SPACING_MILLIS)))
  }
})

/**
 * Begins to watch a wait, with the clock and the loggers of `context`. Returns the function to call when the wait ends.
 * A workflow's wait outlasts a suspension, so it has a `name`, by which its replay finds the same watcher.
 */
export const expectWorker = (
  tenant: TenantRuntime,
  job: AwaitedJob,
  context: Context.Context<never>,
  name?: string
): () => void => {
  const { watchersByType } = stateOf(tenant)
  const type = elementToMapKey(job.type)
  const watchers = watchersByType.get(type) ?? new Map<string | symbol, Fiber.Fiber<void>>()
  const key = name ?? Symbol()
  if (!watchers.has(key) && watchers.size < MAX_WATCHERS) {
    const settings = telemetrySettings(context).set(Clock.Clock.key, Context.get(context, Clock.Clock))
    const run = runForkClean(Context.merge(tenant.context, Context.makeUnsafe<never>(settings)))
    const fiber = run(watch(tenant, job, name === undefined ? Infinity : MAX_WORKFLOW_WATCH_MILLIS))
    watchersByType.set(type, watchers.set(key, Fiber.runIn(fiber, tenant.scope)))
    fiber.addObserver(() => {
      watchers.delete(key)
      if (watchers.size === 0) watchersByType.delete(type)
    })
  }
  return () => watchers.get(key)?.interruptUnsafe()
}
