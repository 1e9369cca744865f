/**
 * Keeps calls out of the queues while an operator has paused the tenant. They would otherwise run at the resume,
 * although their callers have gone. A process learns of the pause from its _work gate_, which is closed while no work
 * may start. What a call does at a closed gate depends on who makes it:
 *
 * 1. Work that the library runs in this tenant (`CurrentWork`), such as a job, waits for the gate to open before it
 *    sends. Otherwise a job would enqueue a call, a deployment would interrupt the job, and both that call and the one
 *    of its next run would be handled.
 * 2. Work that runs at most once, such as an action, sends at once. An interruption during the wait would lose its
 *    call.
 * 3. Any other caller, such as an HTTP handler, fails if the process knows of the pause. Its call would time out, and
 *    each retry would enqueue it again.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import type { BackendError } from "../../../../BackendError.ts"
import { backendError } from "../../../backend/shared/errors.ts"
import { CurrentWork } from "../../../base/scheduling/workClass.ts"
import { GATE_CLOSED } from "../../../store/transaction/failures/failures.ts"
import { type CancelSignal, withCancellation } from "../../core/client/cancellation.ts"
import { untilTenantCloses } from "../../core/client/pendingCall.ts"
import type { ServerStopped } from "../../definition/errors/errors.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"

/** Returns whether a call of this fiber must go through `passGate` before it is sent. */
export const isHeldByGate = ({ tenant: { gate } }: ClientTarget, fiber: Fiber.Fiber<unknown, unknown>): boolean => {
  if (gate.isOpen) return false
  const work = fiber.getRef(CurrentWork)
  if (work?.gate === gate) return work.isAtMostOnce !== true
  // There is a `pendingRead` if a pause has just begun or ended, and the gate has yet to read which.
  return gate.isPaused || gate.pendingRead !== undefined
}

/** Waits until a held call may be sent, and returns the rest of its timeout. `onStop` ends the wait for the resume. */
export const passGate = Effect.fnUntraced(function*<E>(
  target: ClientTarget,
  tag: string,
  timeoutMillis: number,
  onStop: CancelSignal<E> | undefined
): Effect.fn.Return<number, E | BackendError | ServerStopped> {
  const { gate } = target.tenant
  if ((yield* CurrentWork)?.gate === gate) {
    const opened = untilTenantCloses(target, gate.whenOpen(Effect.void))
    yield* onStop === undefined ? opened : withCancellation(opened, onStop)
    return timeoutMillis
  }
  // If the store does not answer, the pause stays unknown, and the call is sent with the other half of its timeout.
  const [waited] = yield* Effect.timed(Effect.timeoutOption(gate.pendingRead ?? Effect.void, timeoutMillis / 2))
  if (!gate.isPaused) return Math.max(1, timeoutMillis - Math.floor(Duration.toMillis(waited)))
  const { server, tuid } = serverIdentity(target)
  const message = `${server} ${tuid}: call "${tag}" was not sent, because the tenant is paused. ` +
    "It had no effect. Retry it after `tenants resume`"
  return yield* backendError("Unavailable", message, { code: GATE_CLOSED })
})
