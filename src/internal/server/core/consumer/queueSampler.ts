/**
 * Keeps the gauges of queues and timers current for started servers. A consumer that is blocked by an
 * action, a lock or a crash runs no batch that would update them, so a background loop measures the queues of busy
 * consumers.
 *
 * Each server has its own reading, because its batches also update it, and because two consumers of one queue must count once.
 * A host cannot do that for servers that it has not loaded, and estimates one total instead (`hosting/backlogSampler.ts`).
 *
 * Owner: the consumers of a tenant layer.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import { sumAll } from "effect/Number"
import { allReads } from "../../../base/runtime/eager.ts"
import { recordActivity } from "../../../store/monitoring/activityRecorder.ts"
import { startSampler } from "../../../store/monitoring/sampler.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { acquireShared } from "../../../store/tenant/sharedResources.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import { readFirstDue } from "../../storage/timers/read.ts"
import { measureQueues, resetGauges, SAMPLED_QUEUES, setGauges, timerLatenessGauge } from "../instance/gauges.ts"
import { isEnded, type ServerInstance } from "../instance/instance.ts"

/** A consumer reports the start of each turn, and that it has found its queue empty or has ended. */
export interface QueueSampler {
  readonly add: (server: ServerInstance) => void
  readonly remove: (server: ServerInstance) => void
}

const readTimerLateness = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> =>
  Effect.map(readFirstDue(tx, keys), (dueMillis) => Math.max(0, tx.timeMillis - dueMillis))

const makeSampler = Effect.fnUntraced(function*(tenant: TenantRuntime) {
  /** From least to most recently measured. */
  const busy = new Set<ServerInstance>()
  const request = yield* Latch.make()
  const sample = Effect.gen(function*() {
    const servers = [...busy].slice(0, SAMPLED_QUEUES)
    const queues = servers.map(({ keys }) => keys)
    const [{ reads, samples }, lateness] = yield* runTransaction(
      tenant,
      (tx) => allReads([measureQueues(tx, queues), allReads(queues.map((keys) => readTimerLateness(tx, keys)))])
    )
    servers.forEach((server, index) => {
      const isStillBusy = busy.delete(server)
      if (!isStillBusy || isEnded(server)) return
      busy.add(server)
      const { oldestMillis, queueLength } = samples[index]!
      const isAgeUnknown = queueLength > 0 && oldestMillis === 0
      setGauges(server, isAgeUnknown ? { queueLength } : { queueLength, oldestMillis })
      timerLatenessGauge.set(server, { server: server.definition.name }, lateness[index]!)
    })
    for (const [name, group] of Map.groupBy(samples, (_, index) => servers[index]!.definition.name)) {
      recordActivity(tenant, "server", name, "maxQueueLength", sumAll(group.map(({ queueLength }) => queueLength)))
      const oldestMillis = Math.max(...group.map((sample) => sample.oldestMillis))
      recordActivity(tenant, "server", name, "maxQueueWaitMillis", oldestMillis)
    }
    return reads + queues.length
  })
  const mayHaveBacklog = () => busy.size > 0
  yield* startSampler(tenant, { component: "consumer", name: "sampling the queues", request, sample, mayHaveBacklog })
  return {
    add: (server) => {
      busy.add(server)
      request.openUnsafe()
    },
    remove: (server) => {
      busy.delete(server)
      resetGauges(server)
    }
  } satisfies QueueSampler
})

export const acquireQueueSampler = (tenant: TenantRuntime) =>
  acquireShared(tenant, "queue sampler", makeSampler(tenant))
