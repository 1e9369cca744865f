/** Reports the length of a server's queue and the age of its oldest message, from what a batch reads. */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import { CurrentActivityRecorder, recordActivity } from "../../../store/monitoring/activityRecorder.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type QueueSample, recordGauges } from "../instance/gauges.ts"
import { isEnded, type ServerInstance } from "../instance/instance.ts"
import type { ConsumerState } from "./consumerState.ts"

/**
 * Interval between measurements of the queue length. A measurement of a long queue costs a round trip, and one per second
 * is enough for dashboards.
 */
const QUEUE_LENGTH_INTERVAL_MILLIS = 1_000

export const shouldMeasureQueue = (consumer: ConsumerState, nowMillis: number): boolean =>
  nowMillis - consumer.queueMeasuredMillis >= QUEUE_LENGTH_INTERVAL_MILLIS

/** Updates the gauge of the queue length. Reads the length unless the batch has read the whole queue. */
export const measureQueue = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  head: Queue.QueueHead,
  isLocked: boolean
): Effect.Effect<void> => {
  const length = head.isEnd && !isLocked ? Effect.succeed(head.items.length) : Queue.length(tx, server.keys)
  return Effect.mapEager(length, (queueLength) => {
    updateGauges(server, { queueLength })
    consumer.queueMeasuredMillis = tx.timeMillis
  })
}

/** Records the number of messages that a batch has read, because a short backlog can end before the queue is measured. */
export const recordQueueHead = ({ definition, tenant }: ServerInstance, head: Queue.QueueHead): void =>
  recordActivity(tenant, "server", definition.name, "maxQueueLength", head.items.length)

/**
 * Adds the messages of a batch to the backlog of their definition. A host can work off thousands of short queues before its
 * first sample, and no single batch would show how many messages have waited.
 */
export const recordWaited = (
  { definition, tenant }: ServerInstance,
  tx: Attempt,
  count: number,
  sentMillisAt: (index: number) => number
): void => {
  const recorder = Context.get(tenant.services, CurrentActivityRecorder)
  if (recorder === undefined) return
  let waited = 0
  while (waited < count && sentMillisAt(waited) < recorder.periodStartMillis) waited++
  if (waited > 0) tx.onCommit.push(() => recorder.addWaited(definition.name, waited))
}

export const recordQueueWait = (server: ServerInstance, tx: Attempt, oldest: Envelopes.Envelope): void =>
  updateGauges(server, { oldestMillis: Math.max(0, tx.timeMillis - oldest.millis) })

/** Updates the server's gauges, unless the server has stopped in this process. */
const updateGauges = (server: ServerInstance, values: Partial<QueueSample>): void => {
  if (!isEnded(server)) recordGauges(server, values)
}
