/**
 * A backend layer's first watch only starts to open the listening connection. Until that is done, notifications are lost and
 * the layer polls, so a test that counts notifications or queries must wait for it.
 */
import { Effect } from "effect"
import { vi } from "vitest"
import { NotificationListener } from "../../../src/internal/backend/postgres/notifications/listener.ts"
import { PartitionWatches } from "../../../src/internal/backend/postgres/notifications/watches.ts"
import { untilTrue } from "../../support/until.ts"

/** Returns a function that tells whether the layers that have armed watches in the scope listen, and have finished polling. */
export const trackListeners = Effect.gen(function*() {
  const addPartition = vi.spyOn(NotificationListener.prototype, "addPartition")
  const arm = vi.spyOn(PartitionWatches.prototype, "arm")
  yield* Effect.addFinalizer(() => Effect.sync(() => [addPartition, arm].forEach((spy) => spy.mockRestore())))
  return () =>
    addPartition.mock.calls.every(([partition], index) =>
      (addPartition.mock.contexts[index] as NotificationListener).isListening(partition)
    ) &&
    (arm.mock.contexts as Array<PartitionWatches>).every((watches) =>
      !watches.hasWatches || watches.currentVersion !== undefined
    )
})

/** Runs an effect that arms a watch, and waits until its backend layer receives notifications. */
export const untilListening = <A, E>(arming: Effect.Effect<A, E>): Effect.Effect<A, E> =>
  Effect.scoped(Effect.flatMap(trackListeners, (areListening) => Effect.tap(arming, untilTrue(areListening))))

/** Like `untilListening`, for an effect whose watch on `key` is armed later, in the background. */
export const untilWatching = <A, E, R>(key: Uint8Array, arming: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> => {
  // `untilListening` spies on `arm`, which marks a watch as reliable unless it fires immediately.
  const isArmed = () =>
    vi.mocked(PartitionWatches.prototype.arm).mock.calls.some(([watch]) =>
      watch.isReliable === true && Buffer.compare(watch.key, key) === 0
    )
  // `arming` keeps the caller's scope, because the scope of `untilListening` closes when the wait ends.
  return Effect.flatMap(
    Effect.context<R>(),
    (context) => untilListening(Effect.tap(Effect.provide(arming, context), untilTrue(isArmed)))
  )
}
