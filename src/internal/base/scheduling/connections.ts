/**
 * Delays the library's next _time slice_, about 10 ms of work (`scheduler.ts`), while incoming connections wait.
 * Node.js accepts one connection in each iteration of its event loop. With a time slice in each iteration, a busy
 * process would accept fewer than 100 a second. The others, health checks among them, would wait in the kernel until
 * they time out.
 */
import * as Effect from "effect/Effect"
import { systemClock } from "../platform/effectInternals.ts"

/**
 * After a task, connections are accepted for at most as long as it took, or for this time. Reading and rejecting requests
 * costs time too, and without a bound, a flood of them would leave none for the admitted calls. The minimum exceeds a time
 * slice, because the first requests can start their work at once, and the others should then wait in the process.
 */
const MIN_ACCEPT_MILLIS = 15

/**
 * A task that is shorter than this had no work waiting. The time for accepting then begins when the next task is due, so that
 * work which runs in between does not use it up.
 */
const IDLE_TASK_MILLIS = 1

/** The iterations in which Node.js reads the end of a stream, ends its own side, and closes the socket. */
const CLOSE_ITERATIONS = 3

/** A request is read in the iteration after the one that accepted its connection, so about one time slice later. */
const RECENT_MILLIS = 50

let acceptedMillis = -Infinity
let acceptUntilMillis: number | undefined
let isSubscribed = false
let hasAccepted = false

/** Runs a task in the next iteration of the event loop, or a little later if connections are waiting. */
export const scheduleAfterAccepts = (task: () => void): void => {
  if (!isSubscribed) {
    isSubscribed = true
    const channels = globalThis.process?.getBuiltinModule?.("node:diagnostics_channel")
    channels?.subscribe("net.server.socket", () => {
      hasAccepted = true
      acceptedMillis = performance.now()
    })
  }
  setImmediate(runUnlessAccepting, task)
}

const runUnlessAccepting = (task: () => void): void => {
  const startMillis = performance.now()
  const mayHaveMore = hasAccepted
  hasAccepted = false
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
  clock !== systemClock || performance.now() - acceptedMillis > RECENT_MILLIS
    ? Effect.void
    : Effect.replicateEffect(nextIteration, CLOSE_ITERATIONS, { discard: true })
)
