/**
 * Somebody who is told of dead jobs, as a layer: for what an application wants to do about them.
 *
 * Owner: the layer; its queue and its fiber live in the layer's scope.
 *
 * 1. One is told after the other. A handler that fails is logged, and the next one is told all the same.
 * 2. At the end of the scope those that are known are still told, within the grace period. A handler that cannot be
 *    interrupted then is left behind.
 * 3. What waits to be told is bounded in bytes: jobs that die while there is no room are not told, and the log says so.
 */
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import * as Layer from "effect/Layer"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { suspendUserEffect } from "../../telemetry/defects.ts"
import { logError } from "../../telemetry/logging.ts"
import { withGuardedContext } from "../../telemetry/userContext.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { InvalidOption, render } from "../definition/errors.ts"
import { decodeData, type JobTypeModel } from "../definition/model.ts"
import { type DeadJob, type DeadJobEvent, listenForDeadJobs } from "../storage/failureEvents.ts"
import { INTERRUPT_TIMEOUT_MILLIS } from "./worker.ts"

/** What is known at the end of the scope is told for so long: as long as workers let handlers end. */
const SHUTDOWN_GRACE_MILLIS = 10_000

/** So much waits to be told: tens of thousands of small jobs, or a few of the longest (3). */
const MAX_BUFFER_BYTES = 32_000_000

/** What a job takes besides its data and its error. */
const OVERHEAD_BYTES = 500

const estimateBytes = ({ error, encodedData }: DeadJobEvent): number => encodedData.length + 2 * error.length + OVERHEAD_BYTES

/** Runs an effect of a user's in a fiber that is nobody's: who is interrupted waits for it for a while, and leaves it (2). */
const runDetached = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.flatMap(Effect.forkDetach(effect), (fiber) =>
    Effect.flatten(Effect.onInterrupt(Fiber.await(fiber), () => {
      fiber.interruptUnsafe()
      return Effect.timeoutOption(Effect.interruptible(Fiber.await(fiber)), INTERRUPT_TIMEOUT_MILLIS)
    })))

export const layerDeadJob = <A, R>(
  model: JobTypeModel,
  handler: (dead: DeadJob<A>) => Effect.Effect<unknown, never, R>
): Layer.Layer<never, InvalidOption, Tenant | Exclude<R, Scope.Scope>> =>
  Layer.effectDiscard(Effect.gen(function*() {
    if (typeof handler !== "function") {
      return yield* new InvalidOption({ type: model.type, option: "handler", problem: "must be a function" })
    }
    const tenant = yield* CurrentTenant
    const buffer: Array<DeadJobEvent> = []
    let bufferedBytes = 0
    let dropped = 0
    const logPrefix = `jobs of type ${render(model.type)}: the handler of dead jobs`
    const nonEmpty = Latch.makeUnsafe(false)
    const empty = Latch.makeUnsafe(true)
    const deliver = ({ encodedData, ...dead }: DeadJobEvent) =>
      Effect.catchCause(
        runDetached(
          Effect.scoped(
            suspendUserEffect(() => handler({ ...dead, data: Result.getOrUndefined(decodeData(model, dead.id, encodedData)) }))
          )
        ),
        (cause) => logError(`${logPrefix} failed on job ${render(dead.id)}`, cause)
      )
    const step = Effect.gen(function*() {
      yield* nonEmpty.await
      yield* deliver(buffer[0]!)
      bufferedBytes -= estimateBytes(buffer.shift()!)
      if (buffer.length > 0) return
      nonEmpty.closeUnsafe()
      empty.openUnsafe()
      if (dropped === 0) return
      const message = `${logPrefix} is slower than jobs die, and was not told of ${dropped}: list them by state "dead"`
      dropped = 0
      yield* logError(message)
    })
    const loopName = `jobs of type ${render(model.type)}: telling of dead jobs`
    const loop = withGuardedContext(Effect.forever(step))
    yield* Effect.forkScoped(Effect.interruptible(keepRunning("jobs", loopName, loop)))
    yield* Effect.addFinalizer(() => Effect.timeoutOption(empty.await, SHUTDOWN_GRACE_MILLIS))
    yield* listenForDeadJobs(tenant, model.type, (event) => {
      if (buffer.length > 0 && bufferedBytes + estimateBytes(event) > MAX_BUFFER_BYTES) {
        dropped++
        return
      }
      buffer.push(event)
      bufferedBytes += estimateBytes(event)
      empty.closeUnsafe()
      nonEmpty.openUnsafe()
    })
  }))
