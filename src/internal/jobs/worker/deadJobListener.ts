/**
 * Implements `layerDeadJob`, which runs an application's handler for each job that this process marks dead.
 *
 * Owner: the layer. The buffer and the delivery fiber live in the layer's scope.
 *
 * 1. Events are delivered one at a time. A handler failure is logged, and delivery continues with the next event.
 * 2. When the scope closes, buffered events are still delivered during a grace period. The running handler is then
 *    interrupted, and is abandoned if it does not stop in time.
 * 3. The buffer is bounded in bytes. Events that do not fit are dropped, and their number is logged.
 */
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Layer from "effect/Layer"
import * as Queue from "effect/Queue"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { backgroundLoop } from "../../base/runtime/backgroundLoop.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { suspendUserEffect } from "../../base/telemetry/defects.ts"
import { logError } from "../../base/telemetry/logging.ts"
import { withGuardedContext } from "../../base/telemetry/userContext.ts"
import { addIdleCheck } from "../../store/tenant/idleChecks.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { awaitDuringShutdown } from "../../store/transaction/storeWaits.ts"
import { decodeData, type JobTypeModel, loopOptions, requireHandler } from "../definition/model.ts"
import { type DeadJob, type DeadJobEvent, listenForDeadJobs } from "../storage/failureEvents.ts"
import { INTERRUPT_TIMEOUT_MILLIS } from "./worker.ts"

/**
 * Time allowed for delivering buffered events at shutdown, in milliseconds. It equals a worker's default
 * `shutdownGrace`.
 */
const SHUTDOWN_GRACE_MILLIS = 10_000

/** Maximum buffer size in bytes: tens of thousands of small jobs, or a few of the largest (invariant 3). */
const MAX_BUFFER_BYTES = 32_000_000

/** Estimated size of an event without its data and error, in bytes. */
const OVERHEAD_BYTES = 500

const estimateBytes = ({ error, encodedData }: DeadJobEvent): number =>
  encodedData.length + 2 * error.length + OVERHEAD_BYTES

/**
 * Runs a user effect in a detached fiber. On interruption, waits a limited time for that fiber and then abandons it
 * (invariant 2).
 */
const runDetached = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.flatMap(Effect.forkDetach(effect), (fiber) =>
    Effect.flatten(Effect.onInterrupt(Fiber.await(fiber), () => {
      fiber.interruptUnsafe()
      return Effect.timeoutOption(Effect.interruptible(Fiber.await(fiber)), INTERRUPT_TIMEOUT_MILLIS)
    })))

export const layerDeadJob = <A, R>(
  model: JobTypeModel,
  handler: (dead: DeadJob<A>) => Effect.Effect<unknown, never, R>
): Layer.Layer<never, never, Tenant | Exclude<R, Scope.Scope>> =>
  Layer.effectDiscard(Effect.gen(function*() {
    yield* Effect.orDie(requireHandler(model, handler))
    const tenant = yield* CurrentTenant
    const buffer = yield* Queue.unbounded<DeadJobEvent>()
    let bufferedBytes = 0
    let dropped = 0
    const logPrefix = `jobs of type ${formatElement(model.type)}: the dead job handler`
    const undelivered = new WaitGroup()
    const deliver = ({ encodedData, ...dead }: DeadJobEvent) =>
      Effect.catchCause(
        runDetached(
          Effect.scoped(
            suspendUserEffect(() =>
              handler({ ...dead, data: Result.getOrUndefined(decodeData(model, dead.id, encodedData)) })
            )
          )
        ),
        (cause) => logError(`${logPrefix} failed on job ${formatElement(dead.id)}`, cause)
      )
    const step = Effect.gen(function*() {
      const event = yield* Queue.take(buffer)
      yield* deliver(event)
      bufferedBytes -= estimateBytes(event)
      undelivered.leave()
      if (bufferedBytes > 0 || dropped === 0) return
      const message =
        `${logPrefix} fell behind; notifications dropped: ${dropped}. List the jobs in state "dead" to find them`
      dropped = 0
      yield* logError(message)
    })
    yield* Effect.forkScoped(withGuardedContext(backgroundLoop(loopOptions(model.type, "the dead job listener"), step)))
    yield* Effect.addFinalizer(Effect.fnUntraced(function*() {
      if (yield* awaitDuringShutdown(tenant.backend, undelivered.idle, SHUTDOWN_GRACE_MILLIS)) return
      yield* tenant.cleanupQueue.awaitAfterGrace(Effect.void, SHUTDOWN_GRACE_MILLIS)
    }))
    yield* addIdleCheck(tenant, Effect.sync(() => undelivered.isIdle ? [] : [`${logPrefix} is running`]))
    const onDead = (event: DeadJobEvent) => {
      if (bufferedBytes > 0 && bufferedBytes + estimateBytes(event) > MAX_BUFFER_BYTES) {
        dropped++
        return
      }
      bufferedBytes += estimateBytes(event)
      undelivered.enter()
      Queue.offerUnsafe(buffer, event)
    }
    yield* listenForDeadJobs(tenant, { type: model.type, onDead })
  }))
