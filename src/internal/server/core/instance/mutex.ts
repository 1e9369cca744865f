/**
 * The mutex for the transactions that may change one server's state. The consumer, the messages that bypass the queue
 * and the release of a lock run one at a time, so the transactions of one process do not conflict with each other.
 *
 * The library's semaphore, `PermitPool`, also schedules fairly between kinds of work and between tenants. That
 * bookkeeping would add over 1 kB to every server in memory.
 *
 * Owner: a server instance. This is an optimization; the store validates every commit.
 *
 * 1. The mutex passes to the fiber that has waited longest. Effect's `Semaphore` lets the releasing fiber take it again
 *    first, so a busy consumer would starve the priority messages.
 * 2. A holder waits only for the store, never for an action or a locked handler.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"

export class Mutex {
  /** The fibers that wait for the mutex, or `undefined` while it is free. */
  #waiters: Array<Deferred.Deferred<void>> | undefined

  /** Runs `effect` uninterruptibly while holding the mutex. */
  run<A, E>(effect: Effect.Effect<A, E>): Effect.Effect<A, E> {
    return Effect.uninterruptible(Effect.suspend(() => {
      const held = Effect.onExitPrimitive(effect, () => {
        this.#release()
      })
      if (this.#waiters === undefined) {
        this.#waiters = []
        return held
      }
      const granted = Deferred.makeUnsafe<void>()
      this.#waiters.push(granted)
      return Effect.andThen(Deferred.await(granted), held)
    }))
  }

  #release(): void {
    const next = this.#waiters!.shift()
    if (next === undefined) this.#waiters = undefined
    else Deferred.doneUnsafe(next, Effect.void)
  }
}
