/**
 * Warns of jobs that no process runs, because the worker's layer was forgotten or has another tenant. The executions of
 * workflows, durable actions and the elements of persisted queues are jobs too.
 *
 * Owner: the tenant layer, which has at most one _check_ for each job type. An add, a start or a wait _arms_ it.
 *
 * 1. A check looks at the store at intervals, until the type has no work left that could lack a worker. It reads
 *    nothing if this layer has a worker for the type.
 * 2. A tenant layer warns once for each job type, and only if two looks in a row agree. The worker may only be
 *    restarting, and would then use up the one warning.
 * 3. A check keeps no process alive. Under a `TestClock`, it repeats a look only after a write or at a due time.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Tuple from "../../../Tuple.ts"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { logDebug, logWarning } from "../../base/telemetry/logging.ts"
import { awaitPollsActive } from "../../base/time/polling.ts"
import { setUnreferencedTimeout } from "../../base/time/sharedTimers.ts"
import { getTestTime } from "../../base/time/testTime.ts"
import { LIVENESS_MILLIS } from "../../store/processes/backendHeartbeat.ts"
import { hasRole, readWorkers } from "../../store/processes/registry.ts"
import { CurrentTenantStarter, type TenantStarter } from "../../store/tenant/lifetime.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { isPausedIn } from "../../store/tenant/workGate.ts"
import type { Attempt, Keyspace } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { earliestDueTime } from "../claim/dueTime.ts"
import { elementToMapKey, genericJobScope } from "../definition/model.ts"
import { formatJobs, labelsOfType } from "../definition/typeNames.ts"
import { countRunning } from "../storage/counts.ts"
import { WaitingJobCount } from "../storage/delayCounts.ts"
import { readEnded } from "../storage/indexes.ts"
import { readParents } from "../storage/parents.ts"
import * as Settings from "../storage/settings.ts"

const INTERVAL_MILLIS = 25_000

/** Time for which a due job must have been left alone, by callers that claim jobs without a worker. */
const UNCLAIMED_MILLIS = 20_000

/** Maximum length of the chain of parents that a wait follows. */
const MAX_DEPTH = 10

const REMEDIES = {
  job: "Build its layerWorker layer",
  workflow: "Build its toLayer layer",
  action: "Build its layerDurable layer",
  queue: "Call its take or build its DurableQueue.worker layer"
} as const

/**
 * What a look has found. Work that is `unfinished` has a worker or does not need one yet, but that can change. A number
 * is the time in milliseconds until a job without a registered worker is due.
 */
type Finding = "settled" | "unfinished" | "noWorker" | number

/** The checks of a tenant layer by job type. A latch is open if its check has been armed since its interval began. */
const checksOf = memoizeAcrossCopies("missingWorkers", (_start: TenantStarter) => new Map<string, Latch.Latch>())

const look = Effect.fnUntraced(function*(tx: Attempt, type: Tuple.Element, clock: Clock.Clock) {
  const jobScope = genericJobScope(tx, type)
  const isRunning = (yield* countRunning(jobScope)) > 0
  const dueAt = yield* earliestDueTime(jobScope)
  if (!isRunning && dueAt === Infinity) {
    const dependents = (yield* WaitingJobCount.of(jobScope.keys).get(tx, [], "snapshot")) ?? 0
    return dependents > 0 ? "unfinished" : "settled"
  }
  // Heartbeats are dormant under a `TestClock`.
  const aliveSince = getTestTime(clock) === undefined ? tx.timeMillis - LIVENESS_MILLIS : -Infinity
  if ((yield* readWorkers(tx, type)).some(({ record }) => record!.renewedMillis > aliveSince)) {
    // A killed worker counts as alive for a while, so a backlog is looked at again.
    return isRunning || dueAt <= tx.timeMillis ? "unfinished" : "settled"
  }
  if ((yield* isPausedIn(tx)) || (yield* Settings.read(jobScope)).isPaused) return "unfinished"
  // The callers of `accept` and the takers of a persisted queue are not in the process registry. Only their work shows.
  if (isRunning) return labelsOfType(type).kind === "workflow" ? "noWorker" : "unfinished"
  const [latest] = yield* readEnded(jobScope, "finished", { reverse: true, limit: 1, snapshot: true })
  const unclaimedMillis = tx.timeMillis - Math.max(dueAt, latest?.endedAt ?? dueAt)
  return unclaimedMillis >= UNCLAIMED_MILLIS ? "noWorker" : Math.max(0, dueAt - tx.timeMillis)
})

const sleep = (clock: Clock.Clock, millis: number): Effect.Effect<void> =>
  Effect.callback((resume) => Effect.sync(setUnreferencedTimeout(clock, millis, () => resume(Effect.void))))

/** After a warning, the check is not forgotten, so that no other begins. */
const check = Effect.fnUntraced(
  function*(tenant: TenantRuntime, type: Tuple.Element, armed: Latch.Latch, forget: () => void) {
    const clock = yield* Clock.Clock
    const lookOnce = Effect.catch(
      runTransaction(tenant, (tx) => look(tx, type, clock), { isPoll: true }),
      (error) => Effect.as(logDebug("failed to check whether a job type has a worker", error), "unfinished" as const)
    )
    for (let misses = 0; misses < 2;) {
      armed.closeUnsafe()
      yield* sleep(clock, INTERVAL_MILLIS)
      if (hasRole(tenant, ["worker", type])) return forget()
      const finding: Finding = yield* lookOnce
      // An add arms the check before it commits, so this look may not have seen its job.
      if (finding === "settled" && !armed.isOpen()) return forget()
      if (finding === "unfinished") yield* awaitPollsActive
      if (typeof finding === "number") yield* Effect.raceFirst(armed.await, sleep(clock, finding))
      misses = finding === "noWorker" ? misses + 1 : 0
    }
    const text = `work is waiting, but no live process runs ${formatJobs(type)} in the tenant ` +
      `${JSON.stringify(tenant.path)}. ${REMEDIES[labelsOfType(type).kind]} in some process, ` +
      "with the same store and the same path in Tenant.layer"
    yield* logWarning(text, undefined, { kind: text })
  }
)

/** Arms the check of a job type. The check judges by the store, so a transaction that does not commit causes no warning. */
export const expectWorker = ({ services }: Keyspace, type: Tuple.Element): void => {
  const start = Context.get(services, CurrentTenantStarter)
  if (start === undefined) return
  const checks = checksOf(start)
  const key = elementToMapKey(type)
  const armed = getOrCreate(checks, key, () => Latch.makeUnsafe())
  armed.openUnsafe()
  start(armed, (tenant) => check(tenant, type, armed, () => checks.delete(key)))
}

/** Arms the checks of the types whose jobs a dependent job waits for. Another process may have added those. */
export const expectParentWorkers = Effect.fnUntraced(function*(tx: Attempt, type: Tuple.Element, id: Tuple.Element) {
  let waiting = [{ type, id }]
  for (let depth = 0; depth < MAX_DEPTH && waiting[0] !== undefined; depth++) {
    const parents = yield* readParents(genericJobScope(tx, waiting[0].type), waiting[0].id)
    waiting = parents.filter(({ state }) => state === "waiting")
    for (const parent of waiting) expectWorker(tx.keyspace, parent.type)
  }
})
