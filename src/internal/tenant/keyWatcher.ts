/** Tells the subscribers in a process that a key may have changed. */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import { backgroundLoop } from "../runtime/backgroundLoop.ts"
import type { Attempt } from "../transaction/attempt.ts"
import { transact } from "../transaction/retryLoop.ts"
import { withAttempt } from "../transaction/service.ts"
import { signalKey } from "../transaction/watch.ts"
import { withWatchLoop } from "../transaction/watchLoop.ts"
import type { TenantRuntime } from "./service.ts"

/** Wakes the subscribers of `key` in all processes. The transaction must also change the key's value. */
export const notifySubscribers = (tx: Attempt, key: Uint8Array): void => signalKey(tx.keyspace, tx, key)

/**
 * Subscribes to a key until the scope closes. Returns an effect that completes if the key may have changed since the
 * subscription began or the effect last completed. A subscriber reads, waits for the effect, and repeats.
 */
export const subscribeToKey = (
  tenant: TenantRuntime,
  key: Uint8Array
): Effect.Effect<Effect.Effect<void>, never, Scope.Scope> =>
  Effect.suspend(() => {
    const changed = Latch.makeUnsafe(false)
    const watch = withWatchLoop(tenant, (loop) => {
      const arm = withAttempt((tx) => {
        loop.watch(tx, key)
        return tx.get(key, true)
      })
      const step = loop.iterate(Effect.andThen(transact(tenant, arm), changed.open))
      return backgroundLoop({ component: "jobs", name: "a subscription" }, step)
    })
    return Effect.as(Effect.forkScoped(watch), Effect.andThen(changed.await, Effect.asVoid(changed.close)))
  })
