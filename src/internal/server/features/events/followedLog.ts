/**
 * Shares the reads of one event log among its followers in a process, so that a thousand streams that wait for the same
 * event cause one read. A follower is a stream that waits for new events at the end of the log. The log's head is the
 * watched key that each append changes.
 *
 * A shared page can be out of date. One follower reads a page, the server is killed (deleted), and a slower follower
 * asks for the same page. The cache must not give it the erased events (3).
 *
 * Owner: the followers of the log in one tenant layer. The first creates the instance, and the last closes its scope.
 *
 * 1. A follower asks for the events after its position. Nothing is pushed, so a slow follower delays no other.
 * 2. Followers at the same position share one read. Its page stays in a bounded cache, where a follower at any of the
 *    page's events finds it. A follower that falls behind the cache causes reads of its own.
 * 3. A follower uses only reads that started after it joined, after the last known kill of one of the definition's
 *    servers, and in the current `epoch`, which ends when the store may have lost commits. It therefore sees every
 *    earlier commit, and no erased event.
 * 4. A page that reaches the end of the log stands for "no more events" only until the log's head changes.
 * 5. The cache is emptied when all followers wait, so an idle log holds no events in memory. It also counts in the
 *    process's memory budget for caches, because followers that have stopped reading never wait.
 * 6. The followers that a proxy runs for its remote clients have an instance of their own. Clients decide how many
 *    there are, so their pages are small, and only some of their reads run at a time. Each page also has the server's
 *    _access period_, which changes when a client's authorization ends, as when the server is deleted.
 */
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Scope from "effect/Scope"
import * as Semaphore from "effect/Semaphore"
import type { BackendError } from "../../../../BackendError.ts"
import { sameValue } from "../../../backend/shared/values.ts"
import { retryUntilSuccess } from "../../../base/background/backgroundLoop.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { CacheEntry, CurrentCacheBudget } from "../../../base/memory/cacheBudget.ts"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { acquireShared } from "../../../store/tenant/sharedResources.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { isPermanentFailure, isTooManyRequests } from "../../../store/transaction/failures/failures.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import type { CursorExpired } from "../../definition/errors/eventErrors.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import { type AccessPeriod, accessPeriodKeys, readAccessPeriod } from "./accessPeriod.ts"
import { type EventId, LOG_START } from "./entry.ts"
import type { EventLogKeys } from "./layout.ts"
import { type LogPage, type LogQuery, readLog } from "./log.ts"
import { getEventMetrics } from "./metrics.ts"

/** The size of a stream's page, in events and in bytes. */
const PAGE = { limit: 256, maxBytes: 1_000_000 }
const PROXIED_PAGE = { limit: 64, maxBytes: 100_000 }

/** Maximum number of concurrent reads for the followers of proxies, per tenant layer. */
const MAX_PROXIED_READS = 32

/** Maximum size of a log's cache, in bytes. Each event and each read also counts `OVERHEAD_BYTES`. */
const MAX_CACHE_BYTES = 4_000_000
const OVERHEAD_BYTES = 1_000

/** The assumed ratio of memory to stored size. A cached event keeps its decoded form once a follower has read it. */
const DECODED_FACTOR = 8

const proxiedReads = memoizeAcrossCopies(
  "proxiedReads",
  (_tenant: TenantRuntime) => Semaphore.makeUnsafe(MAX_PROXIED_READS)
)

export type PageError = CursorExpired | BackendError

/** Runs a read of a log. Retries for as long as the store is unavailable and the tenant layer is open. */
const retryRead = <A>(
  tenant: TenantRuntime,
  log: EventLogKeys,
  read: Effect.Effect<A, PageError>
): Effect.Effect<A, PageError> =>
  read.pipe(
    Effect.matchEffect({
      onSuccess: (page) => Effect.succeed<Exit.Exit<A, PageError>>(Exit.succeed(page)),
      onFailure: (error) => {
        const final = error._tag === "CursorExpired" || isPermanentFailure(error) || isTooManyRequests(error)
          ? error
          : tenant.keyWatcher.closedError
        return final === undefined ? Effect.fail(error) : Effect.succeed(Exit.fail(final))
      }
    }),
    (read) => retryUntilSuccess({ component: "events", name: `${log.shared.name}: reading an event log` }, read),
    Effect.flatten
  )

export interface StreamPage extends LogPage {
  /** The server's access period. Only the pages of a proxy's followers have it. */
  readonly period?: AccessPeriod
}

/** Reads one page. For a proxy's follower, pass `proxiedServer`, whose access period the page then also has. */
export const readPage = (
  tenant: TenantRuntime,
  log: EventLogKeys,
  { isRequest = false, ...query }: Pick<LogQuery, "after"> & Partial<LogQuery> & { readonly isRequest?: boolean },
  proxiedServer?: ServerKeys
): Effect.Effect<StreamPage, PageError> => {
  const read = (size: typeof PAGE) => withAttempt((tx) => readLog(tx, log, { ...size, ...query }))
  if (proxiedServer === undefined) return retryRead(tenant, log, transact(tenant, read(PAGE), { isRequest }))
  const period = withAttempt((tx) => readAccessPeriod(tx, proxiedServer, log))
  const both = Effect.zipWith(read(PROXIED_PAGE), period, (page, period) => ({ ...page, period }), { concurrent: true })
  return retryRead(tenant, log, proxiedReads(tenant).withPermit(transact(tenant, both)))
}

interface Read {
  readonly result: Deferred.Deferred<StreamPage, PageError>
  /** Set when the read has succeeded. */
  page: LogPage | undefined
  /** The order in which the read started, or `Infinity` before it starts. */
  sequence: number
  /** The store's epoch, and how often the log's head had changed, when the read started. */
  epoch: number
  headChanges: number
}

/** The read that continues from a position, and the number of its events that precede that position. */
interface CachedPage {
  readonly read: Read
  readonly offset: number
}

/** Returns the page after a position. If the page is empty, `changed` waits until that may be different. */
export type NextPage = (
  after: EventId | undefined
) => Effect.Effect<StreamPage & { readonly changed?: Effect.Effect<void> }, PageError>

const positionKey = (id: EventId | undefined): string => id === undefined ? "" : Bytes.toLatin1(id)

class FollowedLog {
  readonly #tenant: TenantRuntime
  readonly #log: EventLogKeys
  readonly #proxiedServer: ServerKeys | undefined
  readonly #scope: Scope.Scope
  #changed = Deferred.makeUnsafe<void>()
  readonly #pagesByPosition = new Map<string, CachedPage>()
  /** The reads that have ended, oldest first, with their size and the keys of their cached pages. */
  readonly #endedReads = new Map<Read, { readonly bytes: number; readonly keys: ReadonlyArray<string> }>()
  #cachedBytes = 0
  readonly #cacheEntry: CacheEntry<FollowedLog>
  #startedReadCount = 0
  #firstReadAfterKill = 0
  #headChanges = 0
  #followers = 0
  #waitingFollowers = 0

  constructor(tenant: TenantRuntime, log: EventLogKeys, proxiedServer: ServerKeys | undefined, scope: Scope.Scope) {
    this.#tenant = tenant
    this.#log = log
    this.#proxiedServer = proxiedServer
    this.#scope = scope
    const budget = Context.get(tenant.context, CurrentCacheBudget)
    this.#cacheEntry = new CacheEntry<FollowedLog>(budget, this, (log) => log.#evict(0))
  }

  /** Adds a follower, which must later call `leave`. */
  join(): NextPage {
    const firstRead = this.#startedReadCount
    this.#countFollowers(1)
    return (after) =>
      Effect.suspend(() => {
        const { closedError } = this.#tenant.keyWatcher
        if (closedError !== undefined) return Effect.fail(closedError)
        const cached = this.#pagesByPosition.get(positionKey(after))
        const isUsable = cached !== undefined && this.#isUsable(cached, Math.max(firstRead, this.#firstReadAfterKill))
        const { offset, read } = isUsable ? cached : this.#startRead(after, cached?.read)
        return Effect.map(
          Deferred.await(read.result),
          (page) => ({ ...page, events: page.events.slice(offset), changed: this.#awaitChange(read.headChanges) })
        )
      })
  }

  leave(): void {
    this.#countFollowers(-1)
    if (this.#followers === this.#waitingFollowers) this.#evict(0)
  }

  /** Wakes the followers, because the head may have changed. */
  wake(): void {
    this.#headChanges++
    this.#waitingFollowers = 0
    const changed = this.#changed
    this.#changed = Deferred.makeUnsafe()
    Deferred.doneUnsafe(changed, Exit.void)
  }

  /** Discards what was read so far, because the log's server may have been killed. */
  invalidate(): void {
    this.#firstReadAfterKill = this.#startedReadCount
    this.#evict(0)
  }

  #countFollowers(change: number): void {
    this.#followers += change
    const { followers } = getEventMetrics(this.#log.shared.name)
    tryOr(() => followers.modifyUnsafe(change, this.#tenant.context), undefined)
  }

  /** Whether a cached page is recent enough to miss no earlier commit and to contain no erased event. */
  #isUsable({ offset, read }: CachedPage, firstRead: number): boolean {
    const hasStarted = read.sequence !== Infinity
    if (!hasStarted) return true
    if (read.sequence < firstRead || read.epoch !== this.#tenant.backend.timeline.epoch) return false
    const isAtEnd = read.page?.events.length === offset
    return !isAtEnd || read.headChanges === this.#headChanges
  }

  /** Waits for the log to change. The last follower to wait empties the cache, so an idle log holds no events. */
  #awaitChange(headChanges: number): Effect.Effect<void> {
    return Effect.suspend(() => {
      if (headChanges !== this.#headChanges) return Effect.void
      this.#waitingFollowers++
      if (this.#waitingFollowers === this.#followers) this.#evict(0)
      const stopWaiting = Effect.sync(() => {
        if (headChanges === this.#headChanges) this.#waitingFollowers--
      })
      return Effect.onInterrupt(Deferred.await(this.#changed), () => stopWaiting)
    })
  }

  /** Starts a read after the one that it replaces has ended. The followers that arrive until then share it. */
  #startRead(after: EventId | undefined, previous: Read | undefined): CachedPage {
    const read: Read = { result: Deferred.makeUnsafe(), page: undefined, sequence: Infinity, epoch: 0, headChanges: 0 }
    const cached = { read, offset: 0 }
    this.#pagesByPosition.set(positionKey(after), cached)
    const run = Effect.gen({ self: this }, function*() {
      if (previous !== undefined) yield* Effect.exit(Deferred.await(previous.result))
      yield* Effect.yieldNow
      read.sequence = this.#startedReadCount
      this.#startedReadCount++
      read.epoch = this.#tenant.backend.timeline.epoch
      read.headChanges = this.#headChanges
      const page = yield* readPage(this.#tenant, this.#log, { after }, this.#proxiedServer)
      read.page = page
      // Tells the watcher which watched keys exist, so that it does not miss their deletion. The head exists if the log
      // has an event, or retention has deleted (trimmed) one.
      const { keyWatcher } = this.#tenant
      const hasHead = page.events.length > 0 || !sameValue(page.trimmed ?? after ?? LOG_START, LOG_START)
      if (hasHead) keyWatcher.observe(this.#log.head)
      // An `incarnation` shows that the server exists, and so does its header row.
      if (page.period?.incarnation !== undefined) keyWatcher.observe(this.#proxiedServer!.header)
      return page
    })
    Fiber.runIn(runForkClean(this.#tenant.context)(run), this.#scope).addObserver((exit) => {
      if (this.#followers > 0) this.#cache(positionKey(after), read)
      Deferred.doneUnsafe(read.result, exit)
    })
    return cached
  }

  /**
   * Caches a read that has ended, under the position at which it began (`key`) and under the positions of its events.
   */
  #cache(key: string, read: Read): void {
    const { events = [], hasMore = false } = read.page ?? {}
    const keys = [key, ...events.slice(0, hasMore ? -1 : undefined).map(({ id }) => positionKey(id))]
    const bytes = events.reduce((sum, { size }) => sum + size + OVERHEAD_BYTES, OVERHEAD_BYTES)
    this.#evict(MAX_CACHE_BYTES - bytes)
    keys.forEach((key, offset) => {
      if ((this.#pagesByPosition.get(key)?.read.sequence ?? -1) < read.sequence) {
        this.#pagesByPosition.set(key, { read, offset })
      }
    })
    this.#endedReads.set(read, { bytes, keys })
    this.#cachedBytes += bytes
    this.#cacheEntry.use(DECODED_FACTOR * this.#cachedBytes)
  }

  #evict(maxBytes: number): void {
    for (const [read, { bytes, keys }] of this.#endedReads) {
      if (this.#cachedBytes <= maxBytes) return
      for (const key of keys) if (this.#pagesByPosition.get(key)?.read === read) this.#pagesByPosition.delete(key)
      this.#endedReads.delete(read)
      this.#cachedBytes -= bytes
    }
    this.#cacheEntry.remove()
  }
}

const makeFollowedLog = Effect.fnUntraced(
  function*(tenant: TenantRuntime, log: EventLogKeys, proxiedServer?: ServerKeys) {
    const followed = new FollowedLog(tenant, log, proxiedServer, yield* Scope.Scope)
    const wakeKeys = proxiedServer === undefined ? [log.head] : [log.head, ...accessPeriodKeys(proxiedServer)]
    const listen = () => [
      tenant.keyWatcher.listen(log.shared.killWatch, () => followed.invalidate()),
      ...wakeKeys.map((key) => tenant.keyWatcher.listen(key, () => followed.wake()))
    ]
    yield* Effect.acquireRelease(Effect.sync(listen), (stops) => Effect.sync(() => stops.forEach((stop) => stop())))
    return followed
  }
)

/** Follows a log until the scope closes. */
export const followLog = Effect.fnUntraced(
  function*(tenant: TenantRuntime, log: EventLogKeys, proxiedServer?: ServerKeys) {
    const key = `${proxiedServer ? "proxied " : ""}events ${Bytes.toLatin1(log.prefix)}`
    const followed = yield* acquireShared(tenant, key, makeFollowedLog(tenant, log, proxiedServer))
    return yield* Effect.acquireRelease(Effect.sync(() => followed.join()), () => Effect.sync(() => followed.leave()))
  }
)
