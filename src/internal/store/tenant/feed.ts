/**
 * Delivers the latest value of something in the store, such as a server's state, to its subscribers
 * (`docs/decisions/0045-live-state.md`). A feed watches one key, and loads the value once for all its subscribers in a
 * tenant layer.
 *
 * Invariant 2 prevents this sequence: a client's call changes a state, the client subscribes before the watch has
 * fired, and its first value is the state from before its own call.
 *
 * Owner: a feed lives as long as it has a subscriber. One fiber of the tenant layer loads the values of all feeds,
 * and a second one loads those that are large.
 *
 * 1. The loads of a feed run one after another, and a transaction returns only durable data. A feed therefore delivers
 *    only durable values, and goes backwards only if the store does.
 * 2. A subscriber starts with the result of a load that began after it subscribed, because the feed may not yet have
 *    heard of a commit that the subscriber has seen acknowledged. The earlier subscribers receive that result first.
 * 3. A subscriber of a stream has no buffer. It takes the latest value when it asks for one, so it delays no other.
 * 4. A load that fails is repeated, unless the failure is permanent. Only the subscribers of its feed receive such a
 *    failure. When the tenant layer closes, all subscribers receive the reason `Closed`.
 * 5. A large value delays no small one by more than one step of its decoding. It is loaded in a transaction
 *    of its own, as background work, so that large loads take only a part of a busy process's time.
 */
import * as Channel from "effect/Channel"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { memoize } from "effect/Function"
import * as Latch from "effect/Latch"
import * as Scope from "effect/Scope"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../BackendError.ts"
import type { Coalescer } from "../../base/background/coalescer.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { resumeInSlice } from "../../base/scheduling/resumption.ts"
import { yieldToScheduler } from "../../base/scheduling/scheduler.ts"
import { CurrentWorkClass } from "../../base/scheduling/workClass.ts"
import { traced } from "../../base/telemetry/tracing.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import type { Transaction } from "../transaction/attempt/service.ts"
import { isPermanentFailure } from "../transaction/failures/failures.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import type { TenantRuntime } from "./service.ts"

/** Maximum number of feeds that one transaction loads. */
const BATCH_SIZE = 64

/** Number of attempts after which a transaction that loads feeds is given up, so that it cannot delay other feeds. */
const MAX_ATTEMPTS = 4

/** Minimum size of a large value, in bytes. Such a value is loaded in a transaction of its own. */
const LARGE_BYTES = 50_000

/** Number of subscribers that receive a value before other work gets a chance to run. */
const DELIVERY_BATCH_SIZE = 64

/** A loaded value. Subscribers receive it only if its version differs from the previous one. */
export interface Snapshot<A> {
  readonly version: string
  readonly value: A
}

export interface Source<A, E> {
  /** Sources with the same definition object and key share a feed, so they must load the same value. */
  readonly definition: object
  /**
   * A key of the store that is written whenever the value changes. Its writers call `recordChange` (`keyWatcher.ts`).
   */
  readonly key: Uint8Array
  /** A second key that can change with the value. */
  readonly otherKey?: Uint8Array
  /** Returns the number of bytes that `load` would decode. Default: 0. */
  readonly loadSize?: (bytes: Uint8Array | undefined, previous: Snapshot<A> | undefined) => number
  /** Loads the value that belongs to the key's `bytes`. It can return `previous` instead of reading that value again. */
  readonly load: (
    tx: Attempt,
    bytes: Uint8Array | undefined,
    previous: Snapshot<A> | undefined
  ) => Effect.Effect<Snapshot<A>, E, Transaction>
}

export type Update<A, E> = Exit.Exit<Snapshot<A>, E | BackendError>

type Subscriber = (update: Update<any, any>) => void

interface Feed {
  readonly source: Source<any, Error>
  readonly stopListening: ReadonlyArray<() => void>
  /** The result of the last load, unless that load failed. */
  latest: Snapshot<unknown> | undefined
  startedLoads: number
  /** Whether a large load waits or runs. A request for another load then only sets `isDue`. */
  isLarge: boolean
  /** Whether the feed must be loaded again when its large load has ended. */
  isDue: boolean
  /** The subscribers that wait for their first value, each with the number of the load that yields it. */
  readonly joining: Map<Subscriber, number>
  readonly subscribers: Set<Subscriber>
}

/** Loads a feed's value. `update` is `undefined` if the value is left to a large load. */
const loadFeed = (tx: Attempt, feed: Feed, bytes: Uint8Array | undefined) => {
  const { isLarge, latest, source } = feed
  const needsLargeLoad = !isLarge && (source.loadSize?.(bytes, latest) ?? 0) >= LARGE_BYTES
  const load = needsLargeLoad ? Effect.undefined : Effect.exit(source.load(tx, bytes, latest))
  return Effect.map(load, (update) => ({ feed, bytes, update }))
}

const keysOf = ({ key, otherKey }: Source<any, unknown>) => otherKey === undefined ? [key] : [key, otherKey]

const isUnused = ({ joining, subscribers }: Feed): boolean => joining.size + subscribers.size === 0

class FeedLoader {
  readonly #tenant: TenantRuntime
  readonly #feedsOf = memoize((_definition: object) => new Map<string, Feed>())
  readonly #due: Coalescer<Feed>
  readonly #large: Coalescer<Feed>

  constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    const { keyWatcher } = tenant
    this.#due = keyWatcher.makeCoalescer(
      "loading the values of subscriptions",
      BATCH_SIZE,
      (batch) => this.#loadBatch(batch)
    )
    this.#large = keyWatcher.makeCoalescer(
      "loading the large values of subscriptions",
      1,
      ([feed]) => this.#loadLarge(feed!)
    )
  }

  /** Adds a subscriber to the source's feed, and requests the load that it starts from. */
  join(source: Source<any, any>, subscriber: Subscriber): Feed {
    const feeds = this.#feedsOf(source.definition)
    const id = Bytes.toLatin1(source.key)
    const feed: Feed = feeds.get(id) ?? {
      source,
      stopListening: keysOf(source)
        .map((key) => this.#tenant.keyWatcher.listen(key, () => this.#request(feed))),
      latest: undefined,
      startedLoads: 0,
      isLarge: false,
      isDue: false,
      joining: new Map(),
      subscribers: new Set()
    }
    feeds.set(id, feed)
    feed.joining.set(subscriber, feed.startedLoads + 1)
    this.#request(feed)
    return feed
  }

  leave(feed: Feed, subscriber: Subscriber): void {
    feed.joining.delete(subscriber)
    feed.subscribers.delete(subscriber)
    if (!isUnused(feed)) return
    this.#feedsOf(feed.source.definition).delete(Bytes.toLatin1(feed.source.key))
    this.#due.delete(feed)
    this.#large.delete(feed)
    for (const stop of feed.stopListening) stop()
  }

  // --- internal ---

  #request(feed: Feed): void {
    const { closedError } = this.#tenant.keyWatcher
    if (closedError !== undefined) {
      for (const subscriber of [...feed.subscribers, ...feed.joining.keys()]) subscriber(Exit.fail(closedError))
    } else if (feed.isLarge) {
      feed.isDue = true
    } else if (!isUnused(feed)) {
      this.#due.add(feed)
    }
  }

  #requestLarge(feed: Feed): void {
    feed.isLarge = true
    this.#due.delete(feed)
    if (!isUnused(feed)) this.#large.add(feed)
  }

  #loadBatch(batch: ReadonlyArray<Feed>): Effect.Effect<void, BackendError> {
    for (const feed of batch) feed.startedLoads++
    const load = traced(this.#load(batch), () => ({ name: "Tenant.subscriptions", attributes: { keys: batch.length } }))
    return Effect.onError(load, () => Effect.sync(() => batch.forEach((feed) => this.#request(feed))))
  }

  /** Loads a large value in a transaction of its own, so that it does not delay the small ones. */
  #loadLarge(feed: Feed): Effect.Effect<void, BackendError> {
    feed.isDue = false
    const recheck = Effect.sync(() => {
      feed.isLarge = false
      if (feed.isDue) this.#request(feed)
    })
    return Effect.provideService(Effect.ensuring(this.#loadBatch([feed]), recheck), CurrentWorkClass, "background")
  }

  /** Loads and publishes the values. A batch is halved if one of its values may be the cause of a failure. */
  #load(batch: ReadonlyArray<Feed>): Effect.Effect<void, BackendError> {
    const read = (tx: Attempt) => loadFeeds(tx, batch)
    return Effect.matchEffect(runTransaction(this.#tenant, read, { maxAttempts: MAX_ATTEMPTS }), {
      onSuccess: (results) =>
        Effect.forEach(results, ({ bytes, feed, update }) => {
          if (bytes !== undefined) this.#tenant.keyWatcher.observe(feed.source.key)
          return update === undefined ? Effect.sync(() => this.#requestLarge(feed)) : publish(feed, update)
        }, { discard: true }),
      onFailure: (error) => {
        if (batch.length > 1 && (isPermanentFailure(error) || error.reason._tag === "TransactionTooOld")) {
          return Effect.sync(() => this.#due.split(batch))
        }
        return isPermanentFailure(error) ? publish(batch[0]!, Exit.fail(error)) : Effect.fail(error)
      }
    })
  }
}

const loadFeeds = Effect.fnUntraced(function*(tx: Attempt, batch: ReadonlyArray<Feed>) {
  const readKeys = ({ source }: Feed) => allReads(keysOf(source).map((key) => tx.get(key, "snapshot")))
  const values = yield* allReads(batch.map(readKeys))
  const concurrency = tx.keyspace.backend.isRemote ? "unbounded" : 1
  return yield* Effect.forEach(batch, (feed, index) => loadFeed(tx, feed, values[index]![0]), { concurrency })
})

/** Delivers the result of the feed's current load, without blocking the event loop if there are many subscribers. */
const publish = (feed: Feed, update: Update<unknown, unknown>): Effect.Effect<void> => {
  const previous = feed.latest
  feed.latest = Exit.isSuccess(update) ? update.value : undefined
  const isUnchanged = previous !== undefined && previous.version === feed.latest?.version
  const recipients = isUnchanged ? [] : [...feed.subscribers]
  for (const [subscriber, firstLoad] of feed.joining) {
    if (firstLoad > feed.startedLoads) break
    feed.joining.delete(subscriber)
    feed.subscribers.add(subscriber)
    recipients.push(subscriber)
  }
  const deliver = (from: number): Effect.Effect<void> => {
    const to = from + DELIVERY_BATCH_SIZE
    for (const subscriber of recipients.slice(from, to)) if (feed.subscribers.has(subscriber)) subscriber(update)
    return to >= recipients.length ? Effect.void : Effect.andThen(yieldToScheduler, () => deliver(to))
  }
  return deliver(0)
}

const getLoader = memoize((tenant: TenantRuntime) => new FeedLoader(tenant))

/** Calls `subscriber` with the source's current value and then with each change, until the scope closes. */
export const subscribe = <A, E>(
  tenant: TenantRuntime,
  source: Source<A, E>,
  subscriber: (update: Update<A, E>) => void
): Effect.Effect<void, never, Scope.Scope> =>
  Effect.asVoid(Effect.acquireRelease(
    Effect.sync(() => getLoader(tenant).join(source, subscriber)),
    (feed) => Effect.sync(() => getLoader(tenant).leave(feed, subscriber))
  ))

/** Returns the stream of a source's values. It has no buffer, so a slow reader skips to the latest value. */
export const stream = <A, E>(tenant: TenantRuntime, source: Source<A, E>): Stream.Stream<A, E | BackendError> =>
  Stream.fromChannel(Channel.fromTransform((_, scope) => {
    const hasUpdate = Latch.makeUnsafe(false)
    let latest: Update<A, E>
    let takenVersion: string | undefined
    const pull: Effect.Effect<readonly [A], E | BackendError> = Effect.flatMap(resumeInSlice(hasUpdate.await), () => {
      hasUpdate.closeUnsafe()
      if (Exit.isSuccess(latest)) {
        // The value has changed and changed back since the subscriber took it.
        if (latest.value.version === takenVersion) return pull
        takenVersion = latest.value.version
      }
      return Exit.map(latest, ({ value }) => [value] as const)
    })
    const subscription = subscribe(tenant, source, (update) => {
      latest = update
      hasUpdate.openUnsafe()
    })
    return Effect.as(Scope.provide(subscription, scope), pull)
  }))
