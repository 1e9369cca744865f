/**
 * Tells the subscribers in a process that a key may have changed (`docs/decisions/0045-live-state.md`). A watch of the
 * store fires only once, so this module _arms_ (registers) a new one after each change. `store/watches/sharedWatch.ts`
 * explains why the waits of a job type do not use it.
 *
 * Invariant 1 prevents this sequence: a watch fires, the listener reads the key, another commit changes it, and only
 * then is the next watch armed, so the listener never hears of that commit.
 *
 * Owner: the tenant layer. One _coalescer_, a queue that runs its requests in batches, arms all watches, until the
 * layer closes.
 *
 * 1. A listener is called after the watch has been armed again, so that its next read is at least as recent as the
 *    watch. A new watch also calls its listeners, because they may have read the key before it was armed.
 * 2. The work for one change does not depend on the number of watches. `WatchLoop` is not used for that reason: each of
 *    its iterations visits all its keys. One transaction arms the watches of many keys.
 * 3. If the backend limits its watches, keys share the watch of a bucket: a counter that their writers increment.
 * 4. A key that has no watch, because the watch failed or the limit is reached, is polled. So is a key whose watch can
 *    be lost, less often. A poll calls the listeners only if the value has changed. Nothing else uses a timer.
 * 5. A subscription ends only with its scope. After a failed transaction, its keys are armed again.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Scope from "effect/Scope"
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { Coalescer, type CoalescerOptions } from "../../base/background/coalescer.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { hashString } from "../../base/encoding/hashString.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import { isPollDormant, setTimeoutAfterWrite } from "../../base/time/polling.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../base/time/sharedTimers.ts"
import { ANY_KEY } from "../../base/time/testTime.ts"
import { WatchBuckets } from "../keys/layout.ts"
import type { Attempt, Keyspace } from "../transaction/attempt/attempt.ts"
import { withAttempt } from "../transaction/attempt/service.ts"
import { transact } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { signalKey } from "./watch.ts"
import { fallbacks, POLL_INTERVAL_MILLIS } from "./watchLoop.ts"

/** Number of buckets per tenant. Writers and subscribers must agree on it, so it is part of the stored format. */
const BUCKET_COUNT = 4_096

/** Maximum number of watches that one transaction arms. */
const BATCH_SIZE = 256

/** Time between polls of a key that has no watch. */
const UNWATCHED_POLL_MILLIS = 1_000

/** After this many attempts, a transaction arms no watches, in case the watches are what the store rejects. */
const MAX_WATCHING_ATTEMPTS = 3

/** The number of watches that the key watchers of all tenants hold on a backend. */
const watchCounter = memoizeAcrossCopies("watchCounter", (_processId: Uint8Array) => ({ count: 0 }))

/** Returns the key whose watch reports the changes of `key`: its bucket, if the backend limits its watches. */
const toWatchedKey = ({ backend, prefix }: Keyspace, key: Uint8Array): Uint8Array => {
  if (backend.maxWatches === undefined) return key
  const hash = hashString(Bytes.toLatin1(key).slice(prefix.length))
  const foldedHash = (hash ^ (hash >>> 16)) >>> 0
  return WatchBuckets.in(prefix, []).pack([foldedHash % BUCKET_COUNT])
}

/** Makes a write of `key` visible to its subscribers. It writes nothing unless the backend limits its watches. */
export const recordChange = (tx: Attempt, key: Uint8Array): void => {
  tx.mayHaveSubscribers = true
  const watchedKey = toWatchedKey(tx.keyspace, key)
  if (watchedKey !== key) tx.add(watchedKey, Counters.PLUS_ONE)
}

/** Wakes the subscribers of `key` in all processes. The transaction must also give the key a value that it never had. */
export const notifySubscribers = (tx: Attempt, key: Uint8Array): void => {
  recordChange(tx, key)
  signalKey(tx.keyspace, tx, key)
}

/** A watched key or bucket. */
interface Entry {
  readonly key: Uint8Array
  readonly listeners: Set<() => void>
  request: WatchRequest | undefined
  /** The value at the latest arming or poll. */
  value: string | undefined
  /** Whether the listeners must be called, even if the value turns out to be the same. */
  hasFired: boolean
}

/** The keys that are polled together when a timer fires. */
interface PollGroup {
  readonly entries: Set<Entry>
  readonly delayMillis: number
  cancelTimer: (() => void) | undefined
}

const toText = (value: Uint8Array | undefined): string | undefined => value && Bytes.toLatin1(value)

/** Iterates over a copy, because a listener can subscribe again before it returns. */
const callListeners = ({ listeners }: Entry): void => Array.from(listeners).forEach((listener) => listener())

export class KeyWatcher {
  /** Set when the tenant layer has closed. All listeners are then called for the last time. */
  closedError: BackendError | undefined
  readonly #target: TransactionTarget
  readonly #context: Context.Context<never>
  readonly #scope: Scope.Scope
  readonly #entries = new Map<string, Entry>()
  /** The entries to arm. Those that have fired go first, so that polling many keys does not delay a change. */
  readonly #toArm: Coalescer<Entry>
  /** The polled keys of invariant 4: here those without a watch, and below those whose watch can be lost. */
  readonly #unwatched: PollGroup = { entries: new Set(), delayMillis: UNWATCHED_POLL_MILLIS, cancelTimer: undefined }
  readonly #unreliable: PollGroup = { entries: new Set(), delayMillis: POLL_INTERVAL_MILLIS, cancelTimer: undefined }

  private constructor(target: TransactionTarget, scope: Scope.Scope, context: Context.Context<never>) {
    this.#target = target
    this.#scope = scope
    this.#context = context
    this.#toArm = this.makeCoalescer("watching the keys of subscriptions", BATCH_SIZE, (batch) => this.#arm(batch))
  }

  static make(
    target: TransactionTarget,
    context: Context.Context<never>
  ): Effect.Effect<KeyWatcher, never, Scope.Scope> {
    return Effect.gen(function*() {
      const scope = yield* Scope.Scope
      const watcher = new KeyWatcher(target, scope, context)
      const stopListening = target.backend.timeline.listen(() => watcher.#entries.forEach((e) => watcher.#fire(e)))
      yield* Effect.addFinalizer(() =>
        Effect.sync(() => {
          stopListening()
          watcher.#close()
        })
      )
      return watcher
    })
  }

  /**
   * Creates a coalescer for work that subscribers share, which runs until the tenant layer closes. Its batches start in
   * a later task, so a driver that fires a watch is not called back in the middle of its work.
   */
  makeCoalescer<A>(name: string, batchSize: number, run: CoalescerOptions<A>["run"]): Coalescer<A> {
    const owner = { component: "subscriptions", context: this.#context, scope: this.#scope } as const
    return new Coalescer({ ...owner, name, batchSize, isDelayed: true, run })
  }

  /** Calls `listener` whenever `key` may have changed. Returns a function that ends the subscription. */
  listen(key: Uint8Array, listener: () => void): () => void {
    if (this.closedError !== undefined) return () => {}
    const entry = this.#getEntry(toWatchedKey(this.#target, key))
    entry.listeners.add(listener)
    return () => {
      const wasListening = entry.listeners.delete(listener)
      if (wasListening && entry.listeners.size === 0) this.#remove(entry)
    }
  }

  /**
   * Reports that a subscriber has found a key. If the watch expects it to be absent, it is armed again. Otherwise it
   * could miss the deletion of a key that was created after it was armed.
   */
  observe(key: Uint8Array): void {
    const entry = this.#entries.get(Bytes.toLatin1(key))
    if (entry !== undefined && entry.value === undefined) this.#fire(entry)
  }

  // --- internal ---

  #getEntry(key: Uint8Array): Entry {
    const keyString = Bytes.toLatin1(key)
    let entry = this.#entries.get(keyString)
    if (entry === undefined) {
      entry = { key, listeners: new Set(), request: undefined, value: undefined, hasFired: false }
      this.#entries.set(keyString, entry)
      this.#fire(entry)
    }
    return entry
  }

  #remove(entry: Entry): void {
    this.#entries.delete(Bytes.toLatin1(entry.key))
    this.#cancelWatch(entry)
    this.#dequeue(entry)
  }

  /** Cancels the entry's arming and its poll. */
  #dequeue(entry: Entry): void {
    this.#toArm.delete(entry)
    for (const group of [this.#unwatched, this.#unreliable]) {
      const wasMember = group.entries.delete(entry)
      if (!wasMember || group.entries.size > 0) continue
      group.cancelTimer?.()
      group.cancelTimer = undefined
    }
  }

  #close(): void {
    const message = "the tenant layer has closed, which ends its subscriptions"
    this.closedError = this.#target.recovery?.finalError ?? backendError("Closed", message)
    for (const entry of this.#entries.values()) {
      const listeners = Array.from(entry.listeners)
      entry.listeners.clear()
      this.#remove(entry)
      for (const listener of listeners) listener()
    }
  }

  #fire(entry: Entry): void {
    entry.hasFired = true
    this.#toArm.add(entry)
  }

  #pollLater(group: PollGroup, entry: Entry): void {
    group.entries.add(entry)
    if (group.cancelTimer !== undefined) return
    const context = this.#context
    const clock = Context.get(context, Clock.Clock)
    const poll = () => {
      recordMetricSync(fallbacks, 1, context)
      for (const due of group.entries) this.#toArm.add(due, "low")
      group.entries.clear()
      group.cancelTimer = undefined
    }
    group.cancelTimer = isPollDormant(clock, ANY_KEY, POLL_INTERVAL_MILLIS)
      ? setTimeoutAfterWrite(clock, context, ANY_KEY, group.delayMillis, poll)
      : setSharedTimeout(clock, context, group.delayMillis, EXACT_RESOLUTION, poll)
  }

  #cancelWatch(entry: Entry): void {
    const { request } = entry
    if (request === undefined) return
    entry.request = undefined
    watchCounter(this.#target.backend.processId).count--
    request.onCancel?.()
  }

  /** Replaces the entry's watch. Half of the backend's watches are left to consumers, hosts and the application. */
  #watch(tx: Attempt, entry: Entry): WatchRequest | undefined {
    const { maxWatches = Infinity, processId } = this.#target.backend
    const counter = watchCounter(processId)
    this.#cancelWatch(entry)
    if (entry.listeners.size === 0 || counter.count >= maxWatches / 2 || tx.attemptNumber > MAX_WATCHING_ATTEMPTS) {
      return undefined
    }
    const request: WatchRequest = {
      key: entry.key,
      fire: () => {
        if (entry.request === request) this.#fire(entry)
      },
      fail: () => {
        if (entry.request !== request) return
        this.#cancelWatch(entry)
        this.#pollLater(this.#unwatched, entry)
      },
      onCancel: undefined,
      isReliable: false,
      isSubscription: true
    }
    counter.count++
    entry.request = request
    tx.watch(request)
    return request
  }

  /** Reads and watches keys in one transaction, and then calls their listeners. */
  #arm(entries: ReadonlyArray<Entry>): Effect.Effect<void, BackendError> {
    const batch = entries.map((entry) => {
      const keepsWatch = !entry.hasFired && entry.request?.survivesReconnects === true
      return { entry, hasFired: entry.hasFired, keepsWatch }
    })
    for (const { entry, keepsWatch } of batch) {
      if (!keepsWatch) this.#cancelWatch(entry)
      this.#dequeue(entry)
      entry.hasFired = false
    }
    let requests: ReadonlyArray<WatchRequest | undefined> = []
    const arm = withAttempt((tx) => {
      requests = batch.map(({ entry, keepsWatch }) => keepsWatch ? undefined : this.#watch(tx, entry))
      return allReads(batch.map(({ entry }) => tx.get(entry.key, "snapshot")))
    })
    const onArmed = (values: ReadonlyArray<Uint8Array | undefined>) =>
      batch.forEach(({ entry, hasFired, keepsWatch }, index) => {
        // The commit has armed the watch of a subscription that ended in the meantime.
        if (entry.listeners.size === 0) return requests[index]?.onCancel?.()
        if (entry.request === undefined) this.#pollLater(this.#unwatched, entry)
        else if (entry.request.isReliable !== true) this.#pollLater(this.#unreliable, entry)
        const previous = entry.value
        entry.value = toText(values[index])
        const hasChanged = entry.value !== previous
        // A kept watch still expects the previous value, so it is replaced before the listeners read.
        if (keepsWatch && hasChanged) this.#fire(entry)
        else if (hasFired || hasChanged) callListeners(entry)
      })
    const armAgain = () =>
      entries.forEach((entry) => {
        if (entry.listeners.size > 0) this.#fire(entry)
      })
    return transact(this.#target, arm).pipe(
      Effect.map(onArmed),
      Effect.onError(() => Effect.sync(armAgain)),
      // The listeners see a permanent failure in their own reads.
      Effect.tapError((error) =>
        Effect.sync(() => {
          if (!error.isRetryable) entries.forEach(callListeners)
        })
      )
    )
  }
}

/**
 * Subscribes to a key until the scope closes. Returns an effect that completes if the key may have changed since the
 * subscription began or the effect last completed. A subscriber reads, waits for the effect, and repeats.
 *
 * The effect also completes when the tenant layer closes, and from then on once per second. A subscriber that can
 * outlive the layer checks `keyWatcher.closedError`.
 */
export const subscribeToKey = Effect.fnUntraced(
  function*({ keyWatcher }: { readonly keyWatcher: KeyWatcher }, key: Uint8Array) {
    const changed = Latch.makeUnsafe(false)
    yield* Effect.acquireRelease(
      Effect.sync(() => keyWatcher.listen(key, () => changed.openUnsafe())),
      (stopListening) => Effect.sync(stopListening)
    )
    const next = Effect.suspend(() =>
      keyWatcher.closedError === undefined || changed.isOpen() ? changed.await : Effect.sleep(UNWATCHED_POLL_MILLIS)
    )
    // @effect-diagnostics-next-line returnEffectInGen:off
    return Effect.andThen(next, Effect.asVoid(changed.close))
  }
)
