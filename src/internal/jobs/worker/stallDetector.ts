/**
 * Tells the user when a worker that holds leases has not run for a whole lease timeout. The other processes see only
 * an expired lease, and cannot tell such a stall from a crash.
 *
 * The worker's expiry loop runs several times in each lease timeout, so a longer gap between two runs is a stall. A
 * handler can end as its stall ends, and take its job away before that loop runs. The arrival of the first job and the
 * departure of the last are therefore observed too.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { formatJobs } from "../definition/typeNames.ts"

export class StallDetector {
  readonly #type: Tuple.Element
  /** The latest observation, unless the worker had no jobs then. */
  #latest: { readonly atMillis: number; readonly timeoutMillis: number } | undefined
  #warning: string | undefined

  constructor(type: Tuple.Element) {
    this.#type = type
  }

  /** Records that the worker runs at the monotonic time `nowMillis`. */
  observe(nowMillis: number, hasJobs: boolean, timeoutMillis: number): void {
    const latest = this.#latest
    this.#latest = hasJobs ? { atMillis: nowMillis, timeoutMillis } : undefined
    if (latest === undefined || nowMillis - latest.atMillis < latest.timeoutMillis) return
    this.#warning = `${formatJobs(this.#type)}: the event loop was blocked, or the process was suspended, for up to ` +
      `${Math.round(nowMillis - latest.atMillis)} ms. The leaseTimeout is ${latest.timeoutMillis} ms, so another ` +
      "worker may repeat the running jobs. Run heavy work in a thread or a child process, or raise leaseTimeout"
  }

  /** Logs the stall that was observed since the last call, if there was one. */
  readonly report: Effect.Effect<void> = Effect.suspend(() => {
    const warning = this.#warning
    this.#warning = undefined
    return warning === undefined ? Effect.void : logWarning(warning)
  })
}
