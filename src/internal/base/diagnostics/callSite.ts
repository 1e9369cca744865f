/**
 * Lets an error point to the application's code. An effect runs long after the code that built it has returned, so an
 * error that is made while it runs has only Effect's run loop in its stack.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import type * as Fiber from "effect/Fiber"
import * as References from "effect/References"

export interface CallSite {
  readonly stack?: string
}

/** Records the callers of `callee`, which must be running. The engine formats them only if the stack is read. */
export const captureCallSite = (callee: Function): CallSite => {
  const site = {}
  Error.captureStackTrace(site, callee)
  return site
}

/** Adds the `Effect.fn` functions and the spans in which a fiber is now to a cause, as a failure of that fiber would. */
export const withStackFrame = <E>(cause: Cause.Cause<E>, fiber: Fiber.Fiber<unknown, unknown>): Cause.Cause<E> => {
  const frame = fiber.getRef(References.CurrentStackFrame)
  return frame === undefined ? cause : Cause.annotate(cause, Context.make(Cause.StackTrace, frame))
}
