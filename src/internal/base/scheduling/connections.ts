/**
 * Keeps a busy process accepting connections. Node.js accepts only one in each iteration of its event loop, and the
 * library's scheduler would put a _task_ of about 10 ms into each iteration (`scheduler.ts`). The process would then
 * accept fewer than 100 connections a second. The others, health checks among them, would wait in the kernel until they
 * time out.
 *
 * So if a connection has just been accepted, more may be waiting, and the next task is put off by another iteration.
 * That repeats until an iteration accepts nothing, or until the time for accepting is up.
 */
import * as Effect from "effect/Effect"
import { systemClock } from "../platform/effectInternals.ts"

/**
 * The time for accepting after a task is as long as that task took, but at least this long. Without an upper bound,
 * reading and rejecting a flood of requests would leave no time for the admitted calls. The minimum is longer than a
 * task, because the first requests can start their work at once, and the others should still be accepted.
 */
const MIN_ACCEPT_MILLIS = 15

/**
 * A task that is shorter than this had no work waiting. The time for accepting then begins when the next task is due, so that
 * work which runs in between does not use it up.
 */
const IDLE_TASK_MILLIS = 1

/** The iterations in which Node.js reads the end of a stream, ends its own side, and closes the socket. */
const CLOSE_ITERATIONS = 3

/** A request is read in the iteration after the one that accepted its connection, so about one task later. */
const RECENT_ACCEPT_MILLIS = 50

let lastAcceptMillis = -Infinity
let acceptUntilMillis: number | undefined
let isSubscribed = false
let hasAcceptedSinceCheck = false

/** Runs a task in the next iteration of the event loop, or a little later if connections are waiting. */
export const scheduleAfterAccepts = (task: () => void): void => {
  if (!isSubscribed) {
    isSubscribed = true
    const channels = globalThis.process?.getBuiltinModule?.("node:diagnostics_channel")
    channels?.subscribe("net.server.socket", () => {
      hasAcceptedSinceCheck = true
      lastAcceptMillis = performance.now()
    })
  }
  setImmediate(runUnlessAccepting, task)
}

const runUnlessAccepting = (task: () => void): void => {
  const startMillis = performance.now()
  const mayHaveMore = hasAcceptedSinceCheck
  hasAcceptedSinceCheck = false
  acceptUntilMillis ??= startMillis + MIN_ACCEPT_MILLIS
  if (mayHaveMore && startMillis < acceptUntilMillis) return scheduleAfterAccepts(task)
  task()
  const endMillis = performance.now()
  const taskMillis = endMillis - startMillis
  acceptUntilMillis = taskMillis < IDLE_TASK_MILLIS ? undefined : endMillis + Math.max(MIN_ACCEPT_MILLIS, taskMillis)
}

const nextIteration = Effect.callback<void>((resume) => {
  setImmediate(resume, Effect.void)
})

/**
 * Gives the HTTP server time to interrupt a request whose client has left before its connection was accepted. A process
 * that worked for such requests would never catch up with the waiting connections.
 */
export const noticeClosedConnections: Effect.Effect<void> = Effect.clockWith((clock) =>
  clock !== systemClock || performance.now() - lastAcceptMillis > RECENT_ACCEPT_MILLIS
    ? Effect.void
    : Effect.replicateEffect(nextIteration, CLOSE_ITERATIONS, { discard: true })
)
