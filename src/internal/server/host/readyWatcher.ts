/**
 * Watches a definition's ready index, and tells the host about servers that other processes marked ready. Also fires
 * due alarms.
 *
 * Each notification shard has a watch key, a counter that is incremented whenever a server in the shard is marked
 * ready.
 *
 * Owner: one watcher per host. Its fiber runs in the host's scope, and retries after a pause when the store fails.
 *
 * 1. All counters are read and watched in one read-only transaction (rule R8). If a counter grew by more than this
 *    process incremented it, the shard is scanned page by page. If this process's in-flight commits could account for
 *    the difference, the scan is delayed by up to `MAX_AMBIGUOUS_MILLIS`. An increment counts as this process's own
 *    once it is pre-committed. If its commit then fails, the increment is subtracted and the counters are read again,
 *    because it may have hidden an increment by another process.
 * 2. A scan that stopped because the run queue was full resumes at its cursor, and shards take turns, so no ready
 *    server starves (rule H5). If a shard is notified while it is being scanned, the new ready marker may lie before
 *    the cursor. The shard is therefore scanned again from the start when the current scan ends.
 * 3. The watcher does not poll. The timeout on the watches only recovers from a lost watch, and is randomized so that
 *    hosts do not wake together.
 */
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Random from "effect/Random"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { allReads } from "../../runtime/eager.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { ShardNotification } from "../../tenant/localHosts.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { type KeyWatch, watchKey } from "../../transaction/watch.ts"
import { decodeIndexTuid, type IndexKeys, SHARD_COUNT } from "../storage/readyIndex.ts"

/** Maximum number of ready markers that one transaction reads. */
const PAGE_ROWS = 256

/** Time after which the counters are read again in case a watch was lost. Up to 50% jitter is added. */
const WATCH_TIMEOUT_MILLIS = 30_000

/** Pause after a notification, so that one read of the counters covers a burst of notifications. */
const DEBOUNCE_MILLIS = 5

/** Maximum delay of a scan while this process's in-flight commits could account for a counter's growth. */
const MAX_AMBIGUOUS_MILLIS = 50

/** Delay before a retry after a store failure. */
const STORE_RETRY_MILLIS = 500

/** Maximum number of due alarms that one scan reads. */
const MAX_ALARMS_PER_SCAN = 1_000

/**
 * Number of alarms fired per transaction. Several transactions run concurrently, so that some can read while others
 * wait for the disk.
 */
const ALARMS_PER_TRANSACTION = 25
const ALARM_CONCURRENCY = 16

/** The parts of a host that the watcher uses. */
export interface ReadyWatcherHost {
  readonly tenant: TenantRuntime
  readonly indexes: IndexKeys
  /** Offers a ready server to the host. Returns false if the run queue is full. */
  readonly offer: (tuid: Tuple.Tuple, readyMarker: Uint8Array) => boolean
  /** Fires the due alarms with the given keys. */
  readonly fireAlarms: (keys: ReadonlyArray<Uint8Array>) => Effect.Effect<void, never, Transaction>
}

/**
 * The counts that tell local increments of one shard's counter from external increments, which other processes make.
 */
interface ShardCounts {
  /**
   * `local` is the number of increments that this process has pre-committed. `inFlight` is the number of increments in
   * this process's unfinished transaction attempts.
   */
  local: number
  inFlight: number
  /** A lower bound on the number of external increments as of the last scan. `undefined` before the first scan. */
  external: bigint | undefined
  /** Monotonic time since which the counter has included an increment that could be local or external. */
  ambiguousSinceMillis: number | undefined
}

/** An unfinished scan of one shard's ready markers. */
interface ShardScan {
  /** The first key of the next page, or `undefined` for the start of the shard. */
  readonly cursor: Uint8Array | undefined
  /** Whether the shard is scanned again from the start after this scan (invariant 2). */
  readonly needsRescan: boolean
}

const FULL_SCAN: ShardScan = { cursor: undefined, needsRescan: false }

/** The shard counters as one transaction read them. */
interface CounterSnapshot {
  readonly values: ReadonlyArray<bigint>
  /** Number of local increments per shard that were pre-committed before the read began. */
  readonly local: ReadonlyArray<number>
}

export class ReadyWatcher {
  readonly #host: ReadyWatcherHost
  readonly #counts: Array<ShardCounts> = Array.from(
    { length: SHARD_COUNT },
    () => ({ local: 0, inFlight: 0, external: undefined, ambiguousSinceMillis: undefined })
  )
  /** The shards that need a scan, in round-robin order. */
  readonly #pendingScans = new Map<number, ShardScan>()
  #wakeSignal: Deferred.Deferred<void> = Deferred.makeUnsafe()
  /**
   * The current watches. They are stored here so that they are cancelled even if the fiber is interrupted before it
   * waits.
   */
  #watches: ReadonlyArray<KeyWatch> = []

  constructor(host: ReadyWatcherHost) {
    this.#host = host
  }

  /** Records that a local transaction attempt is about to increment a shard's counter. */
  beginNotification(shard: number): ShardNotification {
    const counts = this.#counts[shard]!
    counts.inFlight++
    let hasEnded = false
    let isCounted = false
    let isDurable = false
    const onPreCommitted = () => {
      if (isCounted) return
      isCounted = true
      counts.local++
      // The transaction attempt ended with an unknown commit result, so its increment was counted as external. The
      // commit is now known to have succeeded.
      if (hasEnded && counts.external !== undefined) counts.external--
    }
    return {
      onPreCommitted,
      onCommit: () => {
        isDurable = true
        onPreCommitted()
      },
      onEnd: () => {
        hasEnded = true
        counts.inFlight--
        if (!isCounted || isDurable) return
        // The commit failed after it was pre-committed. Its increment was counted as local, which may have hidden an
        // external increment, so read the counters again.
        isCounted = false
        counts.local--
        this.wake()
      }
    }
  }

  /** Scans all shards from the start. Called when placement changes. */
  rescanAll(): void {
    for (let shard = 0; shard < SHARD_COUNT; shard++) this.#pendingScans.set(shard, FULL_SCAN)
    this.wake()
  }

  /** Requests a complete scan of one shard. */
  requestScan(shard: number): void {
    const cursor = this.#pendingScans.get(shard)?.cursor
    this.#pendingScans.set(shard, { cursor, needsRescan: cursor !== undefined })
  }

  /** Ends the watcher's current wait, for example because the run queue has capacity again. */
  wake(): void {
    Deferred.doneUnsafe(this.#wakeSignal, Exit.void)
  }

  /** Alternates between scanning shards and waiting for notifications. Runs until interrupted. */
  get listen(): Effect.Effect<never> {
    return Effect.forever(
      Effect.catchCause(
        Effect.suspend(() => {
          this.#wakeSignal = Deferred.makeUnsafe()
          return Effect.andThen(this.#runScans(), this.#wait)
        }),
        (cause) =>
          Effect.andThen(
            logWarning("a host could not scan for ready servers; retrying", cause),
            Effect.sleep(STORE_RETRY_MILLIS)
          )
      )
    ).pipe(Effect.ensuring(Effect.sync(() => this.#watches.forEach((watch) => watch.cancel()))))
  }

  /** Runs pending scans until none remain or the run queue is full (invariant 2). */
  #runScans(): Effect.Effect<void, BackendError> {
    return Effect.suspend(() => {
      const next = this.#pendingScans.entries().next()
      if (next.done === true) return Effect.void
      const [shard, scan] = next.value
      // Remove the shard and append it again later, so that other shards are scanned before its next page.
      this.#pendingScans.delete(shard)
      /**
       * Schedules the rest of the scan, from `cursor`. If another scan of the shard was requested while this page was
       * read, the shard is rescanned afterwards (invariant 2).
       */
      const continueAt = (cursor: Uint8Array | undefined) =>
        this.#pendingScans.set(shard, {
          cursor,
          needsRescan: cursor !== undefined && (scan.needsRescan || this.#pendingScans.has(shard))
        })
      return Effect.flatMap(
        Effect.onError(this.#scanPage(shard, scan.cursor), () => Effect.sync(() => continueAt(scan.cursor))),
        (nextPage) => {
          if (nextPage !== undefined) continueAt(nextPage.from)
          else if (scan.needsRescan) continueAt(undefined)
          return nextPage?.isFull === true ? Effect.void : this.#runScans()
        }
      )
    })
  }

  /**
   * Offers one page of ready markers to the host. Returns the cursor of the next page, or `undefined` at the end of the
   * shard.
   */
  #scanPage(shard: number, cursor: Uint8Array | undefined) {
    const prefix = this.#host.indexes.shardPrefix(shard)
    const { begin, end } = Tuple.range([], prefix)
    const read = Effect.flatMap(
      CurrentAttempt,
      (tx) => tx.getRange(cursor ?? begin, end, { limit: PAGE_ROWS, snapshot: true })
    )
    return Effect.map(transact(this.#host.tenant, read), (rows) => {
      for (const { key, value } of rows) {
        const tuid = decodeIndexTuid(key, prefix, 0)
        if (tuid !== undefined && !this.#host.offer(tuid, value)) return { from: key, isFull: true }
      }
      return rows.length < PAGE_ROWS ? undefined : { from: Bytes.keyAfter(rows.at(-1)!.key), isFull: false }
    })
  }

  /**
   * Reads and watches all counters, then waits for a notification, a due alarm or a call to `wake` (invariants 1, 3).
   */
  get #wait(): Effect.Effect<void, BackendError> {
    return Effect.flatMap(
      transact(this.#host.tenant, this.#readAndWatch),
      ({ watches, dueMillis, firstAlarm, snapshot }) =>
        Effect.flatMap(Clock.monotonicTimeNanos, (nanos) => {
          const cancelWatches = Effect.sync(() => {
            for (const watch of watches) watch.cancel()
          })
          const { needsScan, recheckMillis } = this.#compareCounters(snapshot, Number(nanos / 1_000_000n))
          if (dueMillis === 0) return Effect.andThen(cancelWatches, this.#fireDueAlarms(firstAlarm[0]!.key))
          if (needsScan) return cancelWatches
          return Effect.flatMap(
            Random.nextBetween(WATCH_TIMEOUT_MILLIS, 1.5 * WATCH_TIMEOUT_MILLIS),
            (timeoutMillis) => {
              const notified = Effect.raceAllFirst([
                Deferred.await(this.#wakeSignal),
                this.#localNotification,
                Effect.sleep(Math.min(timeoutMillis, dueMillis, recheckMillis)),
                ...watches.map((watch) => Deferred.await(watch.deferred))
              ])
              return Effect.andThen(Effect.ensuring(notified, cancelWatches), Effect.sleep(DEBOUNCE_MILLIS))
            }
          )
        })
    )
  }

  /**
   * Requests a scan of each shard that has new external increments. A counter is ambiguous if its growth could also
   * come from this process's in-flight commits. Returns whether any scan was requested, and the delay until an
   * ambiguous counter must be checked again.
   */
  #compareCounters(
    snapshot: CounterSnapshot,
    nowMillis: number
  ): { readonly needsScan: boolean; readonly recheckMillis: number } {
    let needsScan = false
    let recheckMillis = Infinity
    for (const [shard, counts] of this.#counts.entries()) {
      const value = snapshot.values[shard]!
      const maxExternal = value - BigInt(snapshot.local[shard]!)
      const minExternal = value - BigInt(counts.local + counts.inFlight)
      const { external } = counts
      if (external !== undefined && maxExternal <= external) {
        counts.ambiguousSinceMillis = undefined
        continue
      }
      const isExternal = external === undefined || minExternal > external
      counts.ambiguousSinceMillis ??= nowMillis
      const remainingMillis = counts.ambiguousSinceMillis + MAX_AMBIGUOUS_MILLIS - nowMillis
      if (!isExternal && remainingMillis > 0) {
        recheckMillis = Math.min(recheckMillis, remainingMillis)
        continue
      }
      needsScan = true
      counts.ambiguousSinceMillis = undefined
      counts.external = external === undefined || minExternal > external ? minExternal : external
      this.requestScan(shard)
    }
    return { needsScan, recheckMillis }
  }

  /** Completes when a commit of this process signals one of the watch keys. */
  get #localNotification(): Effect.Effect<void> {
    const { indexes, tenant } = this.#host
    return Effect.callback<void>((resume) => {
      const unsubscribers = Array.from(
        { length: SHARD_COUNT },
        (_, shard) =>
          tenant.backend.notifier.listen(Bytes.toLatin1(indexes.watchKey(shard)), () => {
            for (const unsubscribe of unsubscribers) unsubscribe()
            resume(Effect.void)
          })
      )
      return Effect.sync(() => {
        for (const unsubscribe of unsubscribers) unsubscribe()
      })
    })
  }

  /** The transaction body that reads and watches all counters and reads the earliest alarm. */
  get #readAndWatch() {
    const { indexes } = this.#host
    return Effect.gen({ self: this }, function*() {
      const tx = yield* CurrentAttempt
      const counterRange = Tuple.range([], indexes.watchKeys)
      const alarmRange = Tuple.range([], indexes.alarms)
      const local = this.#counts.map((counts) => counts.local)
      const [rows, firstAlarm] = yield* allReads([
        tx.getRange(counterRange.begin, counterRange.end, { limit: SHARD_COUNT, snapshot: true }),
        tx.getRange(alarmRange.begin, alarmRange.end, { limit: 1, snapshot: true })
      ])
      const counters = new Map(rows.map((row) => [Bytes.toLatin1(row.key), Counters.decodeBigInt(row.value)]))
      const keys = Array.from({ length: SHARD_COUNT }, (_, shard) => indexes.watchKey(shard))
      const values = keys.map((key) => counters.get(Bytes.toLatin1(key)) ?? 0n)
      const watches = this.#watches = keys.map((key) => watchKey(tx, key))
      const due = firstAlarm.length === 0 ? Infinity : decodeAlarmMillis(firstAlarm[0]!.key, indexes)
      return { watches, firstAlarm, snapshot: { values, local }, dueMillis: Math.max(0, due - tx.timeMillis) }
    })
  }

  /**
   * Fires due alarms, including alarms of servers that are placed on other hosts. Enqueuing a timer's message notifies
   * the server's preferred host, like any other enqueue.
   */
  #fireDueAlarms(firstAlarm: Uint8Array): Effect.Effect<void, BackendError> {
    const { fireAlarms, indexes, tenant } = this.#host
    const readDueAlarms = Effect.flatMap(CurrentAttempt, (tx) => {
      const dueEnd = Tuple.pack([Math.floor(tx.timeMillis) + 1], indexes.alarms)
      // A malformed alarm key counts as due but can sort anywhere in the index.
      const end = Tuple.compareBytes(firstAlarm, dueEnd) < 0 ? dueEnd : Ranges.endOf(indexes.alarms)
      return Effect.map(
        tx.getRange(firstAlarm, end, { limit: MAX_ALARMS_PER_SCAN, snapshot: true }),
        (rows) => rows.map((row) => row.key).filter((key) => decodeAlarmMillis(key, indexes) <= tx.timeMillis)
      )
    })
    return Effect.flatMap(
      transact(tenant, readDueAlarms),
      (keys) =>
        Effect.forEach(toAlarmBatches(keys), (batch) => transact(tenant, fireAlarms(batch)), {
          concurrency: ALARM_CONCURRENCY,
          discard: true
        })
    )
  }
}

const toAlarmBatches = (keys: ReadonlyArray<Uint8Array>): ReadonlyArray<ReadonlyArray<Uint8Array>> =>
  Array.from(
    { length: Math.ceil(keys.length / ALARMS_PER_TRANSACTION) },
    (_, batch) => keys.slice(batch * ALARMS_PER_TRANSACTION, (batch + 1) * ALARMS_PER_TRANSACTION)
  )

/**
 * Returns the due time in an alarm key. Returns 0 for a malformed key, so that the alarm fires immediately and is
 * deleted.
 */
const decodeAlarmMillis = (key: Uint8Array, indexes: IndexKeys): number => {
  try {
    const [millis] = Tuple.unpack(key, indexes.alarms.length)
    return typeof millis === "number" ? millis : 0
  } catch {
    return 0
  }
}
