/**
 * Guards against stack overflow. A fiber that is started or resumed runs on the stack of the code that woke it. On a
 * store that commits synchronously, that fiber can wake another one without ever suspending, so a chain of servers that
 * forward a message would overflow the stack.
 *
 * Owner: one counter per process, like the stack itself. It does not depend on a clock, so test runs stay
 * deterministic.
 */

/** Maximum nesting depth. It corresponds to about a quarter of Node's stack. */
const MAX_DEPTH = 100

let depth = 0

/** Runs a function that may resume other fibers synchronously, and counts it towards the nesting depth. */
export const trackStackDepth = (run: () => unknown): void => {
  depth++
  try {
    run()
  } finally {
    depth--
  }
}

/** Returns whether the current fiber should yield, so that it continues on an empty stack. */
export const isStackDeep = (): boolean => depth >= MAX_DEPTH
