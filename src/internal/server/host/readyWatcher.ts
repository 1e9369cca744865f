/**
 * What a host hears from other processes: the bells of its definition, and the entries that they ring for.
 *
 * Owner: one a host; its fiber lives in the host's scope and ends with it. It survives failures of the store: it tries again
 * after a pause.
 *
 * 1. All bells are read, and watched, in one transaction that writes nothing (rule R8). One that shows more than this
 *    process's own rings explain leads to a look at its entries, a page at a time. Own rings that may or may not be among
 *    what a bell shows explain it for `UNSURE_MILLIS` at the most. One that was seen and is dropped explains nothing.
 * 2. A look goes on where the last one stopped when the host had no room, and goes round: no entry stands before others
 *    for ever (rule H5). What is missed while a look is on its way may lie before the place where it is: the look begins
 *    again after its end.
 * 3. Nothing polls: the timer behind the watches is for one that was lost, and differs from host to host.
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
import { SHARD_COUNT, type IndexKeys, decodeIndexTuid } from "../storage/readyIndex.ts"

/** Entries that one transaction reads. */
const PAGE_ROWS = 256

/** A lost watch costs this much waiting, and up to half as much again. */
const WATCH_TIMEOUT_MILLIS = 30_000

/** Between two looks at the bells: those who ring meanwhile share one. */
const DEBOUNCE_MILLIS = 5

/** So long a bell that rings by commits of this process, which have not all ended, is taken to ring by them alone. */
const MAX_AMBIGUOUS_MILLIS = 50

/** After a failure of the store. */
const STORE_RETRY_MILLIS = 500

/** Due wake-ups that one look reads. */
const MAX_ALARMS_PER_SCAN = 1_000

/** So many of them one transaction is for, and so many transactions are under way: one waits for the disk, others read. */
const ALARMS_PER_TRANSACTION = 25
const ALARM_CONCURRENCY = 16

/** What bells lead to. */
export interface ReadyWatcherHost {
  readonly tenant: TenantRuntime
  readonly indexes: IndexKeys
  /** A server has something to do. Whether there was room for it. */
  readonly offer: (tuid: Tuple.Tuple, readyMarker: Uint8Array) => boolean
  /** Does what wake-ups are due for. */
  readonly fireAlarms: (keys: ReadonlyArray<Uint8Array>) => Effect.Effect<void, never, Transaction>
}

/** What is known of the rings of one bell. */
interface ShardCounts {
  /** This process's own that were accepted, and those of tries that have not ended. */
  local: number
  inFlight: number
  /** Not more than there were of others at the last look; `undefined` before it. */
  external: bigint | undefined
  /** Since when the bell has shown what may be an own ring or not. */
  ambiguousSinceMillis: number | undefined
}

/** A look at the entries of one bell that has not ended. */
interface ShardScan {
  /** Where its next page begins; `undefined` at its begin. */
  readonly cursor: Uint8Array | undefined
  /** Whether it begins again after its end (2). */
  readonly needsRescan: boolean
}

const FULL_SCAN: ShardScan = { cursor: undefined, needsRescan: false }

/** What a transaction saw of the bells. */
interface CounterSnapshot {
  readonly values: ReadonlyArray<bigint>
  /** How many own rings were accepted before it began to read. */
  readonly local: ReadonlyArray<number>
}

export class ReadyWatcher {
  readonly #host: ReadyWatcherHost
  readonly #counts: Array<ShardCounts> = Array.from(
    { length: SHARD_COUNT },
    () => ({ local: 0, inFlight: 0, external: undefined, ambiguousSinceMillis: undefined })
  )
  /** The bells with entries that nobody has looked at, the one whose turn it is first. */
  readonly #pendingScans = new Map<number, ShardScan>()
  #wakeSignal: Deferred.Deferred<void> = Deferred.makeUnsafe()
  /** The watches of the last look: they end with it, also where an interruption comes before its wait. */
  #watches: ReadonlyArray<KeyWatch> = []

  constructor(host: ReadyWatcherHost) {
    this.#host = host
  }

  /** A try of this process is about to ring. */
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
      // its commit was unknown, and it has been taken for another's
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
        // it was dropped: a look that took it for an own ring may have missed one of others
        isCounted = false
        counts.local--
        this.wake()
      }
    }
  }

  /** Looks at all entries again: the host's share is another. */
  rescanAll(): void {
    for (let shard = 0; shard < SHARD_COUNT; shard++) this.#pendingScans.set(shard, FULL_SCAN)
    this.wake()
  }

  /** Looks again at the entries of one bell. */
  requestScan(shard: number): void {
    const cursor = this.#pendingScans.get(shard)?.cursor
    this.#pendingScans.set(shard, { cursor, needsRescan: cursor !== undefined })
  }

  /** The host has room again. */
  wake(): void {
    Deferred.doneUnsafe(this.#wakeSignal, Exit.void)
  }

  /** Listens for ever. */
  get listen(): Effect.Effect<never> {
    return Effect.forever(
      Effect.catchCause(
        Effect.suspend(() => {
          this.#wakeSignal = Deferred.makeUnsafe()
          return Effect.andThen(this.#runScans(), this.#wait)
        }),
        (cause) =>
          Effect.andThen(
            logWarning("a host could not look for servers that have something to do, it tries again", cause),
            Effect.sleep(STORE_RETRY_MILLIS)
          )
      )
    ).pipe(Effect.ensuring(Effect.sync(() => this.#watches.forEach((watch) => watch.cancel()))))
  }

  /** Looks at the entries of the bells that rang, as long as there is room (2). */
  #runScans(): Effect.Effect<void, BackendError> {
    return Effect.suspend(() => {
      const next = this.#pendingScans.entries().next()
      if (next.done === true) return Effect.void
      const [shard, look] = next.value
      // to the end of the line: the others' turn comes before its next page
      this.#pendingScans.delete(shard)
      /** What the look comes to; what was missed during the page has begun another (2). */
      const continueAt = (cursor: Uint8Array | undefined) =>
        this.#pendingScans.set(shard, { cursor, needsRescan: cursor !== undefined && (look.needsRescan || this.#pendingScans.has(shard)) })
      return Effect.flatMap(
        Effect.onError(this.#scanPage(shard, look.cursor), () => Effect.sync(() => continueAt(look.cursor))),
        (nextPage) => {
          if (nextPage !== undefined) continueAt(nextPage.from)
          else if (look.needsRescan) continueAt(undefined)
          return nextPage?.isFull === true ? Effect.void : this.#runScans()
        }
      )
    })
  }

  /** One page of entries. Succeeds with where the next one begins, if there may be one. */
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
      return rows.length < PAGE_ROWS ? undefined : { from: Bytes.next(rows.at(-1)!.key), isFull: false }
    })
  }

  /** Reads and watches all bells, and waits for one to ring, for a wake-up, or for the host (1, 3). */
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
          return Effect.flatMap(Random.nextBetween(WATCH_TIMEOUT_MILLIS, 1.5 * WATCH_TIMEOUT_MILLIS), (timeoutMillis) => {
            const notified = Effect.raceAllFirst([
              Deferred.await(this.#wakeSignal),
              this.#localNotification,
              Effect.sleep(Math.min(timeoutMillis, dueMillis, recheckMillis)),
              ...watches.map((watch) => Deferred.await(watch.deferred))
            ])
            return Effect.andThen(Effect.ensuring(notified, cancelWatches), Effect.sleep(DEBOUNCE_MILLIS))
          })
        })
    )
  }

  /** Whether others rang, and when a bell that may have been rung by others has to be looked at. */
  #compareCounters(snapshot: CounterSnapshot, nowMillis: number): { readonly needsScan: boolean; readonly recheckMillis: number } {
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

  /** Ends when a commit of this process rings a bell. */
  get #localNotification(): Effect.Effect<void> {
    const { indexes, tenant } = this.#host
    return Effect.callback<void>((resume) => {
      const unsubscribers = Array.from(
        { length: SHARD_COUNT },
        (_, shard) =>
          tenant.backend.notifier.listen(Bytes.toText(indexes.watchKey(shard)), () => {
            for (const unsubscribe of unsubscribers) unsubscribe()
            resume(Effect.void)
          })
      )
      return Effect.sync(() => {
        for (const unsubscribe of unsubscribers) unsubscribe()
      })
    })
  }

  /** The transaction that reads and watches. */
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
      const counters = new Map(rows.map((row) => [Bytes.toText(row.key), Counters.readBigint(row.value)]))
      const keys = Array.from({ length: SHARD_COUNT }, (_, shard) => indexes.watchKey(shard))
      const values = keys.map((key) => counters.get(Bytes.toText(key)) ?? 0n)
      const watches = this.#watches = keys.map((key) => watchKey(tx, key))
      const due = firstAlarm.length === 0 ? Infinity : decodeAlarmMillis(firstAlarm[0]!.key, indexes)
      return { watches, firstAlarm, snapshot: { values, local }, dueMillis: Math.max(0, due - tx.timeMillis) }
    })
  }

  /** Does what wake-ups are due for: whoever works on their servers hears of it like of any other message. */
  #fireDueAlarms(firstAlarm: Uint8Array): Effect.Effect<void, BackendError> {
    const { fireAlarms, indexes, tenant } = this.#host
    const readDueAlarms = Effect.flatMap(CurrentAttempt, (tx) => {
      const dueEnd = Tuple.pack([Math.floor(tx.timeMillis) + 1], indexes.alarms)
      // one whose key says no time may lie anywhere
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

/** When a wake-up is due: at once, where its key says nothing, so that it goes. */
const decodeAlarmMillis = (key: Uint8Array, indexes: IndexKeys): number => {
  try {
    const [millis] = Tuple.unpack(key, indexes.alarms.length)
    return typeof millis === "number" ? millis : 0
  } catch {
    return 0
  }
}
