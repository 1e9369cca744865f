/**
 * Shares the reads of one event log among its followers in a process.
 *
 * Owner: the followers of the log in one tenant layer. The first creates the instance, and the last closes its scope.
 *
 * 1. A follower asks for the events after its position. Nothing is pushed, so a slow follower delays no other.
 * 2. Followers at the same position share one read. Its page stays in a bounded cache, where a follower at any of the
 *    page's events finds it. A follower that falls behind the cache causes reads of its own.
 * 3. A follower uses only reads that started after it joined, after the last known kill of one of the definition's
 *    servers, and in the current epoch (rule R28). It therefore sees every earlier commit, and no erased event.
 * 4. A page that reaches the end of the log stands for "no more events" only until the log's head changes.
 * 5. The cache is emptied when all followers wait, so an idle log holds no events in memory.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import { tryOr } from "../../diagnostics/formatValue.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { retryUntilSuccess } from "../../runtime/backgroundLoop.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { acquireShared } from "../../tenant/sharedResources.ts"
import { isPermanentFailure } from "../../transaction/failures.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import type { CursorExpired } from "../definition/eventErrors.ts"
import type { EventId } from "../storage/eventEntry.ts"
import type { EventLogKeys } from "../storage/eventLayout.ts"
import { type LogPage, readLog } from "../storage/eventLog.ts"
import { getEventMetrics } from "./metrics.ts"

/** The size of a stream's page, in events and in bytes. */
const PAGE = { limit: 256, maxBytes: 1_000_000 }

/** Maximum size of a log's cache, in bytes. Each event and each read also counts `OVERHEAD_BYTES`. */
const MAX_CACHE_BYTES = 4_000_000
const OVERHEAD_BYTES = 1_000

export type PageError = CursorExpired | BackendError

/** Reads the page after a position. Retries for as long as the store is unavailable and the tenant layer is open. */
export const readPage = (
  tenant: TenantRuntime,
  log: EventLogKeys,
  after: EventId | undefined
): Effect.Effect<LogPage, PageError> =>
  transact(tenant, withAttempt((tx) => readLog(tx, log, { ...PAGE, after }))).pipe(
    Effect.matchEffect({
      onSuccess: (page) => Effect.succeed<Exit.Exit<LogPage, PageError>>(Exit.succeed(page)),
      onFailure: (error) => {
        const final = error._tag === "CursorExpired" || isPermanentFailure(error)
          ? error
          : tenant.keyWatcher.closedError
        return final === undefined ? Effect.fail(error) : Effect.succeed(Exit.fail(final))
      }
    }),
    (read) => retryUntilSuccess({ component: "events", name: `${log.shared.name}: reading an event log` }, read),
    Effect.flatten
  )

interface Read {
  readonly result: Deferred.Deferred<LogPage, PageError>
  /** Set when the read has succeeded. */
  page: LogPage | undefined
  /** The order in which the read started, or `Infinity` before it starts. */
  number: number
  /** The epoch, and the number of changes of the head, when the read started. */
  epoch: number
  changes: number
}

/** The read that continues from a position, and the number of its events that precede that position. */
interface CachedPage {
  readonly read: Read
  readonly offset: number
}

/** Returns the page after a position. If the page is empty, `changed` waits until that may be different. */
export type NextPage = (
  after: EventId | undefined
) => Effect.Effect<LogPage & { readonly changed?: Effect.Effect<void> }, PageError>

const positionKey = (id: EventId | undefined): string => id === undefined ? "" : Bytes.toLatin1(id)

class FollowedLog {
  readonly #tenant: TenantRuntime
  readonly #log: EventLogKeys
  readonly #scope: Scope.Scope
  #changed = Deferred.makeUnsafe<void>()
  readonly #cachedPages = new Map<string, CachedPage>()
  /** The reads that have ended, oldest first, with their size and the keys of their cached pages. */
  readonly #cached = new Map<Read, { readonly bytes: number; readonly keys: ReadonlyArray<string> }>()
  #cachedBytes = 0
  #reads = 0
  #firstReadAfterKill = 0
  #changes = 0
  #followers = 0
  #waiting = 0

  constructor(tenant: TenantRuntime, log: EventLogKeys, scope: Scope.Scope) {
    this.#tenant = tenant
    this.#log = log
    this.#scope = scope
  }

  /** Adds a follower, which must later call `leave`. */
  join(): NextPage {
    const firstRead = this.#reads
    this.#countFollowers(1)
    return (after) =>
      Effect.suspend(() => {
        const { closedError } = this.#tenant.keyWatcher
        if (closedError !== undefined) return Effect.fail(closedError)
        const cached = this.#cachedPages.get(positionKey(after))
        const { offset, read } =
          cached !== undefined && this.#isUsable(cached, Math.max(firstRead, this.#firstReadAfterKill))
            ? cached
            : this.#startRead(after, cached?.read)
        return Effect.map(
          Deferred.await(read.result),
          (page) => ({ ...page, events: page.events.slice(offset), changed: this.#awaitChange(read.changes) })
        )
      })
  }

  leave(): void {
    this.#countFollowers(-1)
    if (this.#followers === this.#waiting) this.#evict(0)
  }

  /** Wakes the followers, because the head may have changed. */
  wake(): void {
    this.#changes++
    this.#waiting = 0
    const changed = this.#changed
    this.#changed = Deferred.makeUnsafe()
    Deferred.doneUnsafe(changed, Exit.void)
  }

  /** Discards what was read so far, because the log's server may have been killed (invariant 3). */
  invalidate(): void {
    this.#firstReadAfterKill = this.#reads
    this.#evict(0)
  }

  #countFollowers(change: number): void {
    this.#followers += change
    const { followers } = getEventMetrics(this.#log.shared.name)
    tryOr(() => followers.modifyUnsafe(change, this.#tenant.keyWatcher.context), undefined)
  }

  /** Invariants 3 and 4. */
  #isUsable({ offset, read }: CachedPage, firstRead: number): boolean {
    return read.number === Infinity || read.number >= firstRead && read.epoch === this.#tenant.backend.timeline.epoch &&
        (read.page?.events.length !== offset || read.changes === this.#changes)
  }

  /** Invariant 5. */
  #awaitChange(changes: number): Effect.Effect<void> {
    return Effect.suspend(() => {
      if (changes !== this.#changes) return Effect.void
      if (++this.#waiting === this.#followers) this.#evict(0)
      const stopWaiting = Effect.sync(() => void (changes === this.#changes && this.#waiting--))
      return Effect.onInterrupt(Deferred.await(this.#changed), () => stopWaiting)
    })
  }

  /** Starts a read after the one that it replaces has ended. The followers that arrive until then share it. */
  #startRead(after: EventId | undefined, previous: Read | undefined): CachedPage {
    const read: Read = { result: Deferred.makeUnsafe(), page: undefined, number: Infinity, epoch: 0, changes: 0 }
    const cached = { read, offset: 0 }
    this.#cachedPages.set(positionKey(after), cached)
    const run = Effect.gen({ self: this }, function*() {
      if (previous !== undefined) yield* Effect.exit(Deferred.await(previous.result))
      yield* Effect.yieldNow
      read.number = this.#reads++
      read.epoch = this.#tenant.backend.timeline.epoch
      read.changes = this.#changes
      const page = read.page = yield* readPage(this.#tenant, this.#log, after)
      // The head exists whenever the log has an event or has had one trimmed.
      this.#tenant.keyWatcher.observe(this.#log.head, page.events[0]?.id ?? page.trimmed ?? after)
      return page
    })
    Fiber.runIn(Effect.runForkWith(this.#tenant.keyWatcher.context)(run), this.#scope).addObserver((exit) => {
      this.#cache(positionKey(after), read)
      Deferred.doneUnsafe(read.result, exit)
    })
    return cached
  }

  /** Caches a read that has ended (invariant 2). */
  #cache(key: string, read: Read): void {
    const { events = [], hasMore = false } = read.page ?? {}
    const keys = [key, ...events.slice(0, hasMore ? -1 : undefined).map(({ id }) => positionKey(id))]
    const bytes = events.reduce((sum, { size }) => sum + size + OVERHEAD_BYTES, OVERHEAD_BYTES)
    this.#evict(MAX_CACHE_BYTES - bytes)
    keys.forEach((key, offset) => {
      if ((this.#cachedPages.get(key)?.read.number ?? -1) < read.number) this.#cachedPages.set(key, { read, offset })
    })
    this.#cached.set(read, { bytes, keys })
    this.#cachedBytes += bytes
  }

  #evict(maxBytes: number): void {
    for (const [read, { bytes, keys }] of this.#cached) {
      if (this.#cachedBytes <= maxBytes) return
      for (const key of keys) if (this.#cachedPages.get(key)?.read === read) this.#cachedPages.delete(key)
      this.#cached.delete(read)
      this.#cachedBytes -= bytes
    }
  }
}

const makeFollowedLog = Effect.fnUntraced(function*(tenant: TenantRuntime, log: EventLogKeys) {
  const followed = new FollowedLog(tenant, log, yield* Scope.Scope)
  const listen = () => [
    tenant.keyWatcher.listen(log.shared.killWatch, () => followed.invalidate()),
    tenant.keyWatcher.listen(log.head, () => followed.wake())
  ]
  yield* Effect.acquireRelease(Effect.sync(listen), (stops) => Effect.sync(() => stops.forEach((stop) => stop())))
  return followed
})

/** Follows a log until the scope closes. */
export const followLog = (tenant: TenantRuntime, log: EventLogKeys): Effect.Effect<NextPage, never, Scope.Scope> =>
  Effect.flatMap(
    acquireShared(
      tenant,
      `events ${Bytes.toLatin1(log.prefix)}`,
      makeFollowedLog(tenant, log)
    ),
    (followed) => Effect.acquireRelease(Effect.sync(() => followed.join()), () => Effect.sync(() => followed.leave()))
  )
