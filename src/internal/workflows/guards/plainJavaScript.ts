/** What the guards share that are told of a call by a wrapper of the platform, and so of any code that a fiber runs. */
import { isRepeatableWait } from "../replay/fiberStates.ts"
import type { AnyFiber } from "../run/fiberTree.ts"
import type { Run } from "../run/runState.ts"

/** An activity inherits the function's listeners. Work that replays may repeat includes a schema that encrypts. */
export const isFunctionCode = ({ loop }: Run, fiber: AnyFiber): boolean =>
  loop.fibers.has(fiber) && !loop.isDropped && !isRepeatableWait(fiber)

/** Whether a stop could hold up a refund. Uninterruptible code may refund too. */
export const mayRefund = (run: Run, fiber: AnyFiber): boolean => run.isUndoing(fiber) || run.forks.isShielded(fiber)
