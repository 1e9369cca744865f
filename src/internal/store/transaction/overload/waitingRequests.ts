/**
 * Bounds the memory of the application's new requests that wait for the store, and notices when they wait for too long.
 * A _new request_ is a transaction, read or cast that is not part of running work such as a job. If they arrived faster
 * than the store serves them, they would otherwise fill the heap. Their queues are in `storeLoad.ts` and
 * `store/messaging/enqueueQueue.ts`.
 *
 * Owner: each tenant layer has one `WaitingRequests`. They share the budget of their process.
 *
 * 1. A request is rejected only before it has touched the store.
 * 2. A tenant layer leaves a part of the budget free, so its flood rejects no request of a quiet one.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import type { BackendError } from "../../../../BackendError.ts"
import { backendError } from "../../../backend/shared/errors.ts"
import { withoutStackTrace } from "../../../base/diagnostics/withoutStackTrace.ts"
import { readOldGenerationBytes } from "../../../base/memory/heapLimit.ts"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { STANDING_MILLIS } from "../../../base/scheduling/newestFirst.ts"
import { getScheduler } from "../../../base/scheduling/scheduler.ts"
import { monotonicMillis } from "../../../base/time/clock.ts"

/** A request is late after the time at which a call with the default timeout is rejected. */
const LATE_MILLIS = 2_500

/** Caches take another quarter. The rest is for the application, and for what it keeps with each request. */
const HEAP_SHARE = 1 / 4

/** The estimated memory of a waiting request with its fiber, without the data that it writes. */
const REQUEST_BYTES = 4_000

/** A tenant layer's requests can take this multiple of the free budget (dynamic thresholds; Choudhury and Hahne, 1998). */
const SHARE_OF_FREE = 8

const budgetOf = memoizeAcrossCopies(
  "requestBudgets",
  (_process: Clock.Clock) => ({ freeBytes: Math.floor(HEAP_SHARE * readOldGenerationBytes()) })
)

/** Ends a wait. A request is `abandoned` if its caller has left. Only the first call has an effect. */
export type EndWait = (outcome: "started" | "abandoned") => void

export class WaitingRequests {
  readonly #clock: Clock.Clock
  readonly #budget: { freeBytes: number }
  readonly #onOverload: (caller: Context.Context<never>) => void
  #bytes = 0
  #rejection: BackendError | undefined

  /**
   * `onOverload` is called for each request that is rejected, starts late, or is abandoned after more than
   * `STANDING_MILLIS`.
   */
  constructor(context: Context.Context<never>, onOverload: (caller: Context.Context<never>) => void) {
    this.#clock = Context.get(context, Clock.Clock)
    this.#budget = budgetOf(getScheduler(this.#clock)?.clock ?? this.#clock)
    this.#onOverload = onOverload
  }

  /** The error of the requests that `begin` rejects. They share it, because a rejection must be cheap. */
  get rejection(): BackendError {
    return this.#rejection ??= withoutStackTrace(() =>
      backendError(
        "TooManyRequests",
        "too many requests of this process are waiting for the store, so this one was rejected and had no effect. " +
          "Retry it later, limit the concurrency of your requests, or raise the heap's limit with --max-old-space-size"
      )
    )
  }

  /** Counts a request that has to wait, with the size of its data. Returns `undefined` if it is rejected. */
  begin(caller: Context.Context<never>, dataBytes = 0): EndWait | undefined {
    let bytes = REQUEST_BYTES + dataBytes
    if (this.#bytes + bytes > SHARE_OF_FREE * (this.#budget.freeBytes - bytes)) {
      this.#onOverload(caller)
      return undefined
    }
    this.#add(bytes)
    const startMillis = monotonicMillis(this.#clock)
    return (outcome) => {
      if (bytes === 0) return
      this.#add(-bytes)
      bytes = 0
      const limitMillis = outcome === "started" ? LATE_MILLIS : STANDING_MILLIS
      if (monotonicMillis(this.#clock) - startMillis > limitMillis) this.#onOverload(caller)
    }
  }

  #add(bytes: number): void {
    this.#bytes += bytes
    this.#budget.freeBytes -= bytes
  }
}
