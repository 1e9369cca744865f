/**
 * A fiber that is woken or begun runs on the stack of who did that. On a store that commits at once it may wake the next one
 * before it has waited for anything, so servers that pass a message on would use the stack up.
 *
 * Owner: one count a process, like the stack. It depends on no clock: a test's runs stay alike.
 */

/** About a quarter of what Node's stack has room for. */
const MAX_DEPTH = 100

let depth = 0

/** Runs what may run other fibers. */
export const trackStackDepth = (run: () => unknown): void => {
  depth++
  try {
    run()
  } finally {
    depth--
  }
}

/** Whether who has more to do should yield first, and go on with an empty stack. */
export const isStackDeep = (): boolean => depth >= MAX_DEPTH
