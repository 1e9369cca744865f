/**
 * Shares one store watch among all fibers of a process that wait for the same key, so that a hundred waiting fibers do
 * not cost a hundred watches. For example, idle workers wait for the key that announces new jobs.
 *
 * A _listener_ reads the key in its own transaction (`beginRead`), and then waits for a different value
 * (`awaitChange`). That prevents this sequence: a worker finds no job, another process adds one, and only then does the
 * worker begin to wait, for a change that has already happened.
 *
 * Only the few keys of a job type use this module. `keyWatcher.ts` serves any number of keys, but wakes its subscribers
 * one transaction later, because it does not know what they have read. Its keys must also have values, and may have
 * to share a watch or be polled.
 *
 * Owner: the runtime of a job type, which has one `SharedWatch` per key and tenant layer. One _watching fiber_ reads
 * and watches the key. It runs in the runtime's scope and is active only while there are listeners.
 *
 * 1. A listener is woken when the key has a different value than it observed. A commit of this process wakes it
 *    immediately, and an external commit wakes it through the store's watch. A change between the listener's read and
 *    its registration is not missed.
 * 2. If a new listener and the watching fiber have read different values, either value may be the newer one, so the
 *    watching fiber reads the key again. Waking the listener instead could cause a busy loop: after a lost watch, that
 *    fiber's value stays outdated, so every registration would wake the listener.
 * 3. A wake-up is only a hint. When the store fails, all listeners are woken and see the failure in their own reads.
 * 4. When the watch fires, the listeners that observed its value are woken before the key is read again. Their next
 *    reads can then share the round trip that renews the watch.
 * 5. A backend with `signals` (PostgreSQL) reports, without a query, any write of a key after a given version of the
 *    store. There a listener observes the version of its snapshot instead of a value, and asks the backend directly, so
 *    no watching fiber is needed. It also asks for the writes of `counters`, such as the count of finished jobs, so
 *    that a transaction which adds to one of them need not write the key as well.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { retryIdempotent } from "../../backend/shared/retries.ts"
import { backgroundLoop } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { withCleanContext } from "../../base/platform/asyncContext.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../transaction/attempt/service.ts"
import { runTransaction, transact } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { type WatchLoop, withWatchLoop } from "./watchLoop.ts"

interface Listener {
  readonly observed: ObservedValue
  readonly fire: () => void
  /** The listener's own watches, one for each of `#keyAndCounters`. Only a backend with `signals` receives them (5). */
  readonly requests: ReadonlyArray<WatchRequest>
}

/** The value of the watched key, as a listener read it. */
export interface ObservedValue {
  readonly value: string
  /** Number of `wakeAll` calls before the read began. */
  readonly wakeCount: number
  /** The read version, if the backend has `signals`. */
  readonly version?: bigint
}

/**
 * Includes the epoch, which changes when the store may have lost commits, because a counter then repeats its values.
 */
const valueToString = (value: Uint8Array | undefined, epoch: number): string =>
  `${epoch} ${value === undefined ? "" : Bytes.toLatin1(value)}`

export class SharedWatch {
  readonly #target: TransactionTarget
  readonly #scope: Scope.Scope
  readonly #key: Uint8Array
  readonly #keyAndCounters: ReadonlyArray<Uint8Array>
  readonly #listeners = new Set<Listener>()
  readonly #hasListeners = Latch.makeUnsafe(false)
  /** The key's value when the current watch was armed, and a function that makes the fiber read it again. */
  #currentWatch: { readonly value: string; readonly readAgain: () => void } | undefined
  #stopListening: (() => void) | undefined
  #watchingFiber: Fiber.Fiber<never> | undefined
  #wakeCount = 0

  constructor(
    target: TransactionTarget,
    scope: Scope.Scope,
    key: Uint8Array,
    counters: ReadonlyArray<Uint8Array> = []
  ) {
    this.#target = target
    this.#scope = scope
    this.#key = key
    this.#keyAndCounters = [key, ...counters]
  }

  /**
   * Returns a function that reads the key. Call this method before the transaction begins, so that no wake-up is
   * missed.
   *
   * With `signals`, only the snapshot's version is needed, and any read brings it. The caller can then save a read by
   * naming a key that it reads anyway, provided that this read really goes to the store.
   */
  beginRead(keyReadAnyway = this.#key): (tx: Attempt) => Effect.Effect<ObservedValue> {
    const wakeCount = this.#wakeCount
    const key = this.#target.backend.signals === undefined ? this.#key : keyReadAnyway
    return (tx) =>
      Effect.flatMapEager(tx.get(key, "snapshot"), (value) => {
        if (this.#target.backend.signals === undefined) {
          return Effect.succeed({ value: valueToString(value, tx.epoch), wakeCount })
        }
        // The read has brought the snapshot's version. `tx.readVersion` may have been cached before there was a snapshot.
        const readVersion = Effect.orDie(tx.driver.readVersion)
        return Effect.map(readVersion, (version) => ({ value: valueToString(undefined, tx.epoch), wakeCount, version }))
      })
  }

  /**
   * Returns whether the key is unchanged since an observation. It uses its own connection, so call it outside a
   * transaction. `signals` can report a write that has not happened, so the listeners of that version then read again.
   */
  isUnchanged(observed: ObservedValue): Effect.Effect<boolean, BackendError> {
    const { signals } = this.#target.backend
    if (signals === undefined) {
      return Effect.map(runTransaction(this.#target, this.beginRead()), ({ value }) => value === observed.value)
    }
    const checks = Effect.forEach(this.#keyAndCounters, (key) => signals.wasWritten(key, observed.version!))
    return Effect.map(retryIdempotent(checks), (results) => {
      const wasWritten = results.includes(true)
      if (wasWritten) this.#wakeIf((other) => other.version === observed.version)
      return !wasWritten && this.#isOfThisEpoch(observed)
    })
  }

  /** Completes when the key may no longer have the observed value. */
  awaitChange(observed: ObservedValue): Effect.Effect<void> {
    return Effect.andThen(
      this.#startWatchingFiber,
      Effect.callback<void>((resume) => {
        // A `wakeAll` happened after the caller's read began.
        if (this.#wakeCount !== observed.wakeCount) return resume(Effect.void)
        const fire = () => {
          this.#removeListener(listener)
          resume(Effect.void)
        }
        const requests = this.#keyAndCounters.map((key) => ({ key, fire, fail: fire, onCancel: undefined }))
        const listener: Listener = { observed, fire, requests }
        this.#listeners.add(listener)
        this.#stopListening ??= this.#target.backend.notifier.listen(Bytes.toLatin1(this.#key), () => this.wakeAll())
        this.#hasListeners.openUnsafe()
        if (this.#currentWatch !== undefined && this.#currentWatch.value !== observed.value) {
          this.#currentWatch.readAgain()
        }
        if (observed.version !== undefined) this.#watchWithSignals(listener, observed.version)
        return Effect.sync(() => this.#removeListener(listener))
      })
    )
  }

  /** Wakes all listeners, whether or not the key has changed. */
  wakeAll(): void {
    this.#wakeCount++
    this.#wakeIf(() => true)
  }

  // --- internal ---

  /** Wakes the listeners whose observed value is outdated. Returns whether there were any. */
  #wakeIf(isOutdated: (observed: ObservedValue) => boolean): boolean {
    const outdated = Array.from(this.#listeners).filter(({ observed }) => isOutdated(observed))
    for (const { fire } of outdated) fire()
    return outdated.length > 0
  }

  #watchWithSignals(listener: Listener, version: bigint): void {
    if (!this.#isOfThisEpoch(listener.observed)) return listener.fire()
    for (const request of listener.requests) {
      // A watch can fire at once, and nothing would cancel those that are armed after it.
      if (this.#listeners.has(listener)) this.#target.backend.signals!.watch(request, version)
    }
  }

  /** Only with `signals`, where an observed value consists of nothing but the epoch. */
  #isOfThisEpoch({ value }: ObservedValue): boolean {
    return value === valueToString(undefined, this.#target.backend.timeline.epoch)
  }

  #removeListener(listener: Listener): void {
    this.#listeners.delete(listener)
    for (const request of listener.requests) request.onCancel?.()
    if (this.#listeners.size > 0) return
    this.#hasListeners.closeUnsafe()
    this.#stopListening?.()
    this.#stopListening = undefined
  }

  get #startWatchingFiber(): Effect.Effect<void> {
    return Effect.suspend(() => {
      if (this.#watchingFiber !== undefined || this.#target.backend.signals !== undefined) return Effect.void
      return Effect.map(withCleanContext(Effect.forkIn(this.#watchForever, this.#scope)), (fiber) => {
        this.#watchingFiber = fiber
      })
    })
  }

  get #watchForever(): Effect.Effect<never> {
    return withWatchLoop(this.#target, (loop) => {
      let hasWokenListeners = false
      const renewWatch = Effect.onExit(loop.iterate(this.#readAndWatch(loop)), (exit) =>
        Effect.sync(() => {
          const oldValue = loop.hasFired(this.#key) ? this.#currentWatch?.value : undefined
          this.#currentWatch = undefined
          hasWokenListeners = this.#wakeIf(({ value }) => value === oldValue)
          if (Exit.isFailure(exit)) this.wakeAll()
        }))
      // After a wake-up, the watch is renewed at once, although no listener may be waiting (invariant 4).
      const step = Effect.suspend(() =>
        hasWokenListeners ? renewWatch : Effect.andThen(this.#hasListeners.await, renewWatch)
      )
      return backgroundLoop({ component: "jobs", name: "a job watch", workClass: "delivery" }, step)
    })
  }

  /** Reads and watches the key, and wakes the listeners that observed another value. */
  #readAndWatch(loop: WatchLoop): Effect.Effect<void, BackendError> {
    const read = Effect.flatMap(CurrentAttempt, (tx) => {
      loop.watch(tx, this.#key)
      return this.beginRead()(tx)
    })
    return Effect.map(transact(this.#target, read), ({ value }) => {
      this.#currentWatch = { value, readAgain: () => loop.wake() }
      this.#wakeIf((observed) => observed.value !== value)
    })
  }
}
