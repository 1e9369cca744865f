/**
 * The stream of a server's states (`changes`). A feed holds the latest state of one server for all its subscribers in a
 * tenant layer.
 *
 * Owner: a feed lives as long as it has a subscriber. One fiber of the tenant layer loads the states of all feeds.
 *
 * 1. The loads of a feed run one after another, and a transaction returns only durable data. A feed therefore holds
 *    only durable states, and goes backwards only if the store does.
 * 2. A subscriber starts with the result of a load that began after it subscribed. That load reads only the header if
 *    the state has not changed.
 * 3. A subscriber has no buffer. It takes the feed's latest state when it asks for one, so it delays no other.
 * 4. A load that fails is repeated, unless the failure is permanent. That ends the subscribers of its feed only.
 * 5. Feeds belong to a definition object, because two definitions with one name can decode a state differently.
 */
import type * as Arr from "effect/Array"
import * as Channel from "effect/Channel"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { memoize } from "effect/Function"
import * as Latch from "effect/Latch"
import * as Metric from "effect/Metric"
import * as Scope from "effect/Scope"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../BackendError.ts"
import type { StateError } from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import { allReads } from "../../runtime/eager.ts"
import { yieldIfTimeSliceOver } from "../../runtime/timeSlice.ts"
import { counter, recordMetricSync, series } from "../../telemetry/metrics.ts"
import { traced } from "../../telemetry/tracing.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { isPermanentFailure } from "../../transaction/failures.ts"
import { forbidInHandler } from "../../transaction/handlerGuard.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import type { Definition } from "../definition/model.ts"
import { decodeHeader, readState, withServerIdentity } from "../storage/state.ts"
import type { ClientTarget } from "./target.ts"

/** Maximum number of feeds that one transaction loads. */
const BATCH_SIZE = 64

/** Number of attempts after which a transaction that loads feeds is given up, so that it cannot delay other feeds. */
const MAX_ATTEMPTS = 4

/** Number of subscribers that are resumed between two checks of the time slice. */
const RESUME_BATCH_SIZE = 64

type ChangesError = StateError | BackendError

/** The result of a load. */
interface Snapshot {
  /** The version in the header, `""` if the server does not exist, or `undefined` if the load failed. */
  readonly version: string | undefined
  readonly state: Exit.Exit<unknown, ChangesError>
}

const MISSING: Snapshot = { version: "", state: Exit.succeed(undefined) }

interface Feed {
  readonly target: ClientTarget
  readonly stopListening: () => void
  subscribers: number
  latest: Snapshot | undefined
  /** The number of loads that have begun, and the number of the load that has last confirmed `latest`. */
  startedLoads: number
  latestLoad: number
  /** The subscribers that wait for their first state (invariant 2), and those that wait for a change. */
  readonly joining: Set<() => void>
  readonly waiting: Set<() => void>
}

/** The feeds and metrics of a definition. */
const makeFeedTable = ({ name }: Definition) => ({
  feeds: new Map<string, Feed>(),
  subscriptions: series(
    () => Metric.gauge("effect_dgen_subscriptions", { description: "Open subscriptions to the states of servers" }),
    { server: name }
  ),
  loads: series(counter("effect_dgen_subscription_loads", "States that were loaded for subscribers"), { server: name })
})

class FeedLoader {
  readonly #tenant: TenantRuntime
  readonly #tables = memoize(makeFeedTable)
  readonly #due = new Set<Feed>()
  readonly #hasWork = Latch.makeUnsafe(false)

  constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    tenant.keyWatcher.startLoop("loading the states of subscriptions", this.#hasWork, this.#loadNext)
  }

  /** Adds a subscriber to the server's feed, and requests the load that it starts from. */
  join(target: ClientTarget): Feed {
    const { feeds, subscriptions } = this.#tables(target.definition)
    const { keyWatcher } = this.#tenant
    const feed: Feed = feeds.get(target.keys.prefixString) ?? {
      // A handle's target is its whole server instance, which the feed must not retain.
      target: { definition: target.definition, tenant: target.tenant, keys: target.keys },
      stopListening: keyWatcher.listen(target.keys.header, () => this.#request(feed)),
      subscribers: 0,
      latest: undefined,
      startedLoads: 0,
      latestLoad: 0,
      joining: new Set(),
      waiting: new Set()
    }
    if (feed.subscribers++ === 0) feeds.set(target.keys.prefixString, feed)
    subscriptions.modifyUnsafe(1, keyWatcher.context)
    this.#request(feed)
    return feed
  }

  leave(feed: Feed): void {
    const { feeds, subscriptions } = this.#tables(feed.target.definition)
    subscriptions.modifyUnsafe(-1, this.#tenant.keyWatcher.context)
    if (--feed.subscribers > 0) return
    feeds.delete(feed.target.keys.prefixString)
    this.#due.delete(feed)
    feed.stopListening()
  }

  // --- internal ---

  #request(feed: Feed): void {
    if (this.#tenant.keyWatcher.closedError !== undefined) {
      for (const resume of [...feed.joining, ...feed.waiting]) resume()
    } else if (feed.subscribers > 0) {
      this.#due.add(feed)
      this.#hasWork.openUnsafe()
    }
  }

  readonly #loadNext: Effect.Effect<void, BackendError> = Effect.suspend(() => {
    const batch: Array<Feed> = []
    for (const feed of this.#due) {
      if (batch.push(feed) === BATCH_SIZE) break
    }
    for (const feed of batch) {
      this.#due.delete(feed)
      feed.startedLoads++
    }
    if (this.#due.size > 0) this.#hasWork.openUnsafe()
    if (batch.length === 0) return Effect.void
    const load = traced(this.#load(batch), "DgenServer.changes", () => ({ attributes: { servers: batch.length } }))
    return Effect.onError(load, () => Effect.sync(() => batch.forEach((feed) => this.#request(feed))))
  })

  /** Loads and publishes the states. A batch is halved if one of its states may be the cause of a failure. */
  #load(batch: ReadonlyArray<Feed>): Effect.Effect<void, BackendError> {
    const read = withAttempt((tx) =>
      Effect.flatMap(
        allReads(batch.map(({ target }) => tx.get(target.keys.header, true))),
        (headers) =>
          Effect.forEach(
            batch,
            (feed, index) =>
              Effect.map(
                readSnapshot(feed, headers[index]),
                (snapshot) => ({ feed, header: headers[index], snapshot })
              ),
            {
              concurrency: tx.keyspace.backend.isRemote ? "unbounded" : 1
            }
          )
      )
    )
    return Effect.matchEffect(transact(this.#tenant, read, { maxAttempts: MAX_ATTEMPTS }), {
      onSuccess: (results) =>
        Effect.forEach(results, ({ feed, header, snapshot }) => {
          this.#tenant.keyWatcher.observe(feed.target.keys.header, header)
          return this.#publish(feed, snapshot)
        }, { discard: true }),
      onFailure: (error) => {
        const half = batch.length >> 1
        if (half > 0 && (isPermanentFailure(error) || error.reason._tag === "TransactionTooOld")) {
          return Effect.flatMap(
            Effect.exit(this.#load(batch.slice(0, half))),
            (first) => Effect.andThen(this.#load(batch.slice(half)), first)
          )
        }
        return isPermanentFailure(error)
          ? this.#publish(batch[0]!, { version: undefined, state: Exit.fail(error) })
          : Effect.fail(error)
      }
    })
  }

  #publish(feed: Feed, snapshot: Snapshot): Effect.Effect<void> {
    const isChanged = snapshot !== feed.latest
    feed.latest = snapshot
    feed.latestLoad = feed.startedLoads
    if (isChanged && snapshot !== MISSING) {
      recordMetricSync(this.#tables(feed.target.definition).loads, 1, this.#tenant.keyWatcher.context)
    }
    return resumeAll(isChanged ? [...feed.joining, ...feed.waiting] : [...feed.joining], 0)
  }
}

/** Resumes subscribers, without blocking the event loop if there are many. */
const resumeAll = (subscribers: ReadonlyArray<() => void>, from: number): Effect.Effect<void> => {
  const to = from + RESUME_BATCH_SIZE
  for (const resume of subscribers.slice(from, to)) resume()
  return to >= subscribers.length ? Effect.void : Effect.andThen(yieldIfTimeSliceOver, () => resumeAll(subscribers, to))
}

/** Reads the state that belongs to a header, unless the feed already has it. */
const readSnapshot = (
  { latest, target }: Feed,
  bytes: Uint8Array | undefined
): Effect.Effect<Snapshot, never, Transaction> => {
  if (bytes === undefined) return Effect.succeed(MISSING)
  const read = Effect.flatMap(
    decodeHeader(bytes),
    (header) =>
      header.version === latest?.version ? Effect.succeed(latest) : Effect.map(
        readState(target.definition, target.keys, header),
        ({ state }): Snapshot => ({ version: header.version, state: Exit.succeed(state) })
      )
  )
  return Effect.catchCause(
    withServerIdentity(target, read),
    (cause) => Effect.succeed({ version: undefined, state: Exit.failCause(cause) })
  )
}

const getLoader = memoize((tenant: TenantRuntime) => new FeedLoader(tenant))

/** Returns the effect with which a subscriber takes its next state (invariants 2 and 3). */
const makePull = (feed: Feed): Effect.Effect<Arr.NonEmptyReadonlyArray<unknown>, ChangesError> => {
  const firstLoad = feed.startedLoads + 1
  let version: string | undefined
  const poll = () => {
    const { closedError } = feed.target.tenant.keyWatcher
    if (closedError !== undefined) return Effect.fail(closedError)
    const { latest, latestLoad } = feed
    if (latest === undefined || latestLoad < firstLoad) return undefined
    if (version !== undefined && latest.version === version) return undefined
    version = latest.version
    return Exit.map(latest.state, (state) => [state] as const)
  }
  return Effect.callback((resume) => {
    const waiters = version === undefined ? feed.joining : feed.waiting
    const check = () => {
      const result = waiters.has(check) ? poll() : undefined
      if (result === undefined) return
      waiters.delete(check)
      resume(result)
    }
    waiters.add(check)
    check()
    return Effect.sync(() => waiters.delete(check))
  })
}

/** Returns the stream of a server's states. */
export const changes = (target: ClientTarget): Stream.Stream<unknown, ChangesError> =>
  Stream.fromChannel(Channel.fromTransform((_, scope) =>
    forbidInHandler(
      "changes",
      Effect.uninterruptible(Effect.suspend(() => {
        const loader = getLoader(target.tenant)
        const feed = loader.join(target)
        const pull = makePull(feed)
        return Effect.as(Scope.addFinalizer(scope, Effect.sync(() => loader.leave(feed))), pull)
      }))
    )
  ))
