/**
 * The limits on the application code that a host runs outside transactions: `maxLocked` and `maxActions` (rule H11).
 *
 * Owner: the host.
 *
 * 1. A permit is acquired before a message that may lock is handled, because many transactions run concurrently and
 *    each could acquire a lock. The permit is released if the message did not lock, or when its lock ends. Actions hold
 *    no permit.
 * 2. Every `release` wakes the next waiting server if a permit is free, even if the releasing server never acquired
 *    one. A woken server does not use the free permit if its message no longer exists, and the other servers would
 *    otherwise keep waiting.
 * 3. An action never waits for `maxActions`, because its message is already committed. At that limit, the host starts
 *    no further turns or inline calls.
 * 4. An action does not count while it waits for the reply to a call. The callee needs a turn, so actions that reached
 *    the limit would otherwise wait for each other until their calls time out.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { logWarning } from "../../telemetry/logging.ts"
import type { ActionLimit, LockPermit } from "../dispatch/instance.ts"
import { getServerMetrics, record } from "../dispatch/metrics.ts"

/** Minimum time between two warnings about the same limit. */
const WARNING_INTERVAL_MILLIS = 60_000

const CONSEQUENCES = {
  maxActions: "no further messages are handled until an action or a dead-letter handler finishes",
  maxLocked: "messages that can lock wait until a locked handler finishes"
}

/** Returns a function that counts and logs that a host has reached a limit. */
export const makeLimitReporter = (
  name: string,
  context: Context.Context<never>,
  limit: keyof typeof CONSEQUENCES
): () => void => {
  const metrics = getServerMetrics(name)
  const counter = metrics.limitReached(limit)
  let warnedMillis = -Infinity
  return () => {
    record({ context, metrics }, counter, 1)
    const nowMillis = Context.get(context, Clock.Clock).currentTimeMillisUnsafe()
    if (Math.abs(nowMillis - warnedMillis) < WARNING_INTERVAL_MILLIS) return
    warnedMillis = nowMillis
    Effect.runForkWith(context)(
      logWarning(`${name}: the host has reached ${limit}; ${CONSEQUENCES[limit]}. Raise ${limit} or add hosts`)
    )
  }
}

/** Creates the count of running actions. `onAvailable` is called when the count drops below the limit. */
export const makeActionLimit = (maxActions: number, onReached: () => void, onAvailable: () => void): ActionLimit => {
  let count = 0
  const increment = () => {
    if (++count === maxActions) onReached()
  }
  return {
    isReached: () => count >= maxActions,
    add: () => {
      let exclusions = 0
      increment()
      return () => {
        if (exclusions++ === 0 && count-- === maxActions) onAvailable()
        return () => {
          if (--exclusions === 0) increment()
        }
      }
    }
  }
}

/** The lock permits of a host, and the servers that wait for one. */
export class LockPermits<A> {
  /** The servers that wait for a permit, in FIFO order. */
  readonly waiters = new Set<A>()
  readonly #admit: (waiter: A) => void
  #available: number

  /** `admit` must reschedule the waiter and remove it from `waiters`. */
  constructor(permits: number, admit: (waiter: A) => void) {
    this.#available = permits
    this.#admit = admit
  }

  /**
   * Creates a request for a permit, for the turns of one server or for one inline call. The request holds no permit until `tryAcquire`
   * succeeds (invariant 1).
   */
  makePermit(): LockPermit {
    let isAcquired = false
    return {
      tryAcquire: () => {
        if (isAcquired || this.#available === 0) return isAcquired
        this.#available--
        return isAcquired = true
      },
      release: () => {
        if (isAcquired) this.#available++
        isAcquired = false
        if (this.#available > 0 && this.waiters.size > 0) this.#admit(this.waiters.values().next().value!)
      }
    }
  }

  /** Adds a server that found no free permit. A permit may have been released since then. */
  addWaiter(waiter: A): void {
    if (this.#available > 0) this.#admit(waiter)
    else this.waiters.add(waiter)
  }

  /** Acquires a permit for an inline call. Returns `undefined` if none is free or other servers are waiting. */
  tryAcquireSpare(): LockPermit | undefined {
    const permit = this.makePermit()
    return this.waiters.size === 0 && permit.tryAcquire() ? permit : undefined
  }
}
