/**
 * In-process notifications. A commit wakes local waiters directly, without a round trip through the store.
 *
 * Owner: the backend. There is one notifier per store and process. A notification is only a hint and carries no data,
 * so a woken waiter must read the store.
 *
 * 1. A registered listener is called by every later `notify` of its key until it is removed.
 * 2. A key without listeners uses no memory.
 */
import * as Effect from "effect/Effect"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { sharedValue } from "../../base/platform/acrossCopies.ts"

export class LocalNotifier {
  readonly #listeners = new Map<string, Set<() => void>>()

  /** Calls the listeners of a key. */
  notify(key: string): void {
    const listeners = this.#listeners.get(key)
    if (listeners === undefined) return
    // Iterate over a copy, because a listener may register itself again. Each current listener is called once.
    for (const listener of Array.from(listeners)) listener()
  }

  /** Registers a listener and returns a function that removes it. */
  listen(key: string, listener: () => void): () => void {
    const listeners = getOrCreate(this.#listeners, key, () => new Set())
    listeners.add(listener)
    return () => {
      listeners.delete(listener)
      if (listeners.size === 0 && this.#listeners.get(key) === listeners) this.#listeners.delete(key)
    }
  }

  /** Returns the number of listeners for a key. */
  count(key: string): number {
    return this.#listeners.get(key)?.size ?? 0
  }
}

/** The local notifiers of this process by store, with their reference counts. */
const localNotifiers = sharedValue(
  "localNotifiers",
  () => new Map<string, { readonly notifier: LocalNotifier; layers: number }>()
)

/** Returns the notifier that all open backend layers of a store share. */
export const acquireLocalNotifier = Effect.fnUntraced(function*(store: string) {
  const entry = getOrCreate(localNotifiers, store, () => ({ notifier: new LocalNotifier(), layers: 0 }))
  entry.layers++
  yield* Effect.addFinalizer(() =>
    Effect.sync(() => {
      entry.layers--
      if (entry.layers === 0) localNotifiers.delete(store)
    })
  )
  return entry.notifier
}, Effect.uninterruptible)
