/**
 * Makes a hosted server's timers fire even while no process has that server in memory. The time of each server's next
 * timer is stored as an _alarm_, in an index that is sorted by shard (a group of servers) and time. A host's watcher
 * sleeps until the earliest alarm of its own servers is due, and then fires it, which makes that server run. The
 * `Placement` says which servers and shards are this host's own.
 *
 * Hosts also cover for each other. Suppose that a timer is due at 12:00:00, and its host stalls just before. The timer
 * would wait until that host recovers or is declared dead. Instead, a host that knows of the alarm finds it still there
 * at 12:00:01, and fires it (invariant 3).
 *
 * Owner: one watcher per host. Its loop runs in the host's scope.
 *
 * 1. For each shard, the watcher knows a time that is not later than any of its own alarms. It takes that time from the
 *    index, and lowers it when the host is notified of a new alarm (`wakeAt`). It reads the shard when that time has
 *    come.
 * 2. A notification can be missed, so the watcher also _scans_: it reads the first alarm of every shard. It scans when
 *    the host may have missed one (`requestScan`), and every `POLL_MILLIS` if any host has been notified since the last
 *    scan. That costs an idle host one read. A host that fires alarms also scans, at most once per `LATE_MILLIS`,
 *    because it is not notified of other hosts' alarms.
 * 3. The watcher remembers the first alarm of another host that it has read in a shard. If that alarm is still there
 *    after it has been due and known for `LATE_MILLIS`, its host is stalled, has a wrong clock or sees another
 *    placement. The watcher then fires the shard's alarms that are so late, for as long as it finds any. A host that
 *    works off a backlog removes the remembered alarm in time, so its peers do not read that backlog.
 */
import * as Array from "effect/Array"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { backgroundLoop } from "../../base/background/backgroundLoop.ts"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { isPollDormant } from "../../base/time/polling.ts"
import { readNotificationCounts } from "../../queue/notificationLog.ts"
import { getIndexKeys, hash, type IndexKeys, SHARD_COUNT } from "../../queue/readyIndex.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction, transact } from "../../store/transaction/retries/retryLoop.ts"
import { PollGate } from "../../store/watches/pollGate.ts"
import { type WatchLoop, withWatchLoop } from "../../store/watches/watchLoop.ts"
import type { Definition } from "../definition/model/model.ts"
import { type AlarmRow, Alarms, dueMillisOf, readEachShard, shardRange } from "../storage/rows/alarmIndex.ts"
import { fireDueAlarms } from "./dueTimers.ts"
import type { Placement } from "./placement.ts"

const POLL_MILLIS = 30_000

/** How long an alarm may be overdue before another host fires it. */
const LATE_MILLIS = 1_000

/** Number of alarms in the first read of a shard. It doubles for as long as all of them are due. */
const FIRST_READ_ALARMS = 4

/** Bounds a burst: the alarms of one read fire together, and on a busy store other transactions wait behind them. */
const MAX_ALARMS_PER_READ = 200

/**
 * Number of alarms fired per transaction. The scheduler decides how many of these transactions run at a time.
 */
const ALARMS_PER_TRANSACTION = 25

/** Returns whether an alarm is this host's to fire. Its key is `[shard, due time, tuid]`, or `undefined` if damaged. */
const isOwn = ({ isPreferred }: Placement, { key }: AlarmRow): boolean =>
  key === undefined || isPreferred(hash(Tuple.pack(key[2])))

/** What a watcher knows of one shard of the alarm index. */
class ShardAlarms {
  readonly shard: number
  /** No alarm of this host's servers in the shard is due before this time. */
  #dueMillis = Infinity
  /** Where the next read continues in a backlog. */
  #backlogCursor: Uint8Array | undefined
  /** The number of alarms that the last read asked for. */
  #limit = FIRST_READ_ALARMS
  /** An alarm of another host, and the time by which that host should have fired it. */
  #peerCheck: { readonly key: Uint8Array; readonly atMillis: number } | undefined
  /** Whether the last read found late alarms of another host. */
  #isCoveringForPeer = false

  constructor(shard: number) {
    this.shard = shard
  }

  /** The earliest known alarm of this host's servers. A due time of 0 only requests a read. */
  get firstAlarmMillis(): number {
    return this.#dueMillis || Infinity
  }

  get readAtMillis(): number {
    return Math.min(this.#dueMillis, this.#peerCheck?.atMillis ?? Infinity)
  }

  wakeAt(alarmMillis: number): void {
    if (Math.floor(alarmMillis) > this.#dueMillis) return
    this.#dueMillis = Math.min(this.#dueMillis, alarmMillis)
    // The new alarm may sort before `#backlogCursor`, so the next read starts at the beginning of the shard.
    this.#backlogCursor = undefined
  }

  /** Schedules a check of another host's alarm, unless an earlier one is pending. */
  #checkPeerAt(atMillis: number, { rawKey }: AlarmRow): void {
    if (atMillis < (this.#peerCheck?.atMillis ?? Infinity)) this.#peerCheck = { key: rawKey, atMillis }
  }

  /**
   * Schedules a check of the first alarm that a scan has found in another host's shard. It replaces the check of an alarm
   * that has gone, after which no check would be left, because the next scan reads the shard only after a notification.
   */
  checkFirstAlarm(first: AlarmRow, now: number): void {
    const hasGone = this.#peerCheck !== undefined && Tuple.compareBytes(this.#peerCheck.key, first.rawKey) < 0
    if (hasGone && !this.#isCoveringForPeer) this.#peerCheck = undefined
    this.#checkPeerAt(Math.max(dueMillisOf(first), now) + LATE_MILLIS, first)
  }

  /** Returns the bounds of the next read. Notifications from now on count for the read after it. */
  beginRead(indexes: IndexKeys, placement: Placement, maxLimit: number) {
    const { begin, end } = shardRange(indexes, this.shard)
    const firstLimit = placement.shards.includes(this.shard) ? FIRST_READ_ALARMS : 1
    const isBacklog = this.#backlogCursor !== undefined || this.#isCoveringForPeer
    this.#limit = isBacklog ? Math.min(maxLimit, 2 * this.#limit) : firstLimit
    this.#dueMillis = Infinity
    return { begin: this.#backlogCursor ?? begin, end, limit: this.#limit }
  }

  /** Returns the alarms of a read that this host must fire, and schedules the next read. */
  endRead(rows: ReadonlyArray<AlarmRow>, isFull: boolean, placement: Placement, now: number): ReadonlyArray<AlarmRow> {
    const { others = [], own = [] } = Object.groupBy(rows, (row) => isOwn(placement, row) ? "own" : "others")
    const isOwnShard = placement.shards.includes(this.shard)
    const late = this.#findLate(others, isOwnShard, now)
    const [due, [next]] = Array.span(own, (row) => dueMillisOf(row) <= now)
    this.#backlogCursor = undefined
    if (next !== undefined) this.wakeAt(dueMillisOf(next))
    // Only a server's host is notified of its next alarm, which may be late too. The shard is therefore read again.
    if (late.length > 0) this.wakeAt(0)
    const last = rows.at(-1)!
    // An alarm of this host can follow a full page.
    if (isFull && isOwnShard && dueMillisOf(last) < Math.floor(this.#dueMillis)) {
      this.#dueMillis = dueMillisOf(last)
      if (this.#dueMillis <= now) this.#backlogCursor = keyAfter(last.rawKey)
    }
    return [...late, ...due]
  }

  /** Returns the overdue alarms of other hosts that this host fires for them, and schedules the next check. */
  #findLate(others: ReadonlyArray<AlarmRow>, isOwnShard: boolean, now: number): ReadonlyArray<AlarmRow> {
    let isPeerLate = this.#isCoveringForPeer
    if (this.#peerCheck !== undefined && this.#peerCheck.atMillis <= now) {
      isPeerLate ||= others.length > 0 && Tuple.compareBytes(others[0]!.rawKey, this.#peerCheck.key) <= 0
      this.#peerCheck = undefined
    }
    const [late, [next]] = Array.span(others, (row) => isPeerLate && dueMillisOf(row) + LATE_MILLIS <= now)
    this.#isCoveringForPeer = late.length > 0
    if (next === undefined) return late
    if (isPeerLate) this.#checkPeerAt(dueMillisOf(next) + LATE_MILLIS, next)
    else if (isOwnShard) this.#checkPeerAt(Math.max(dueMillisOf(next), now) + LATE_MILLIS, next)
    return late
  }
}

export class AlarmWatcher {
  readonly #tenant: TenantRuntime
  readonly #definition: Definition
  readonly #indexes: IndexKeys
  readonly #placement: () => Placement
  /** The shards that may have an alarm to fire or to check. */
  readonly #shards = new Map<number, ShardAlarms>()
  /** The time at which the loop next reads a shard. */
  #readAtMillis = Infinity
  /** The earliest of the alarms that are being read or fired, which their shards have forgotten meanwhile. */
  #firingMillis = Infinity
  #needsScan = true
  /** The time from which `POLL_MILLIS` is counted. */
  #pollMillis = 0
  /** The time at which fired alarms last led to a scan. */
  #scanAfterFiringMillis = -Infinity
  /**
   * The stored counts of notifications at the last scan. A periodic scan stops if they are unchanged. `undefined`
   * if the index was empty, because the scan then costs only one read too.
   */
  #notificationCounts: string | undefined
  #loop: WatchLoop | undefined

  constructor(tenant: TenantRuntime, definition: Definition, placement: () => Placement) {
    this.#placement = placement
    this.#tenant = tenant
    this.#definition = definition
    this.#indexes = getIndexKeys(tenant.prefix, definition.name)
  }

  /** Whether the definition may have an alarm. */
  get hasAlarm(): boolean {
    return this.#needsScan || this.#shards.size > 0
  }

  /** The due time of the earliest alarm that this host knows and has not fired yet, or `Infinity`. */
  get firstAlarmMillis(): number {
    return Math.min(this.#firingMillis, ...[...this.#shards.values()].map((shard) => shard.firstAlarmMillis))
  }

  wakeAt(alarmMillis: number, shard: number): void {
    this.#shard(shard).wakeAt(alarmMillis)
    if (alarmMillis >= this.#readAtMillis) return
    this.#readAtMillis = alarmMillis
    this.#loop?.wake()
  }

  requestScan(): void {
    this.#needsScan = true
    this.#loop?.wake()
  }

  /** Runs until interrupted. */
  get run(): Effect.Effect<never> {
    return withWatchLoop(this.#tenant, (loop) => {
      this.#loop = loop
      const gate = new PollGate(this.#tenant)
      const { prefix } = Alarms.of(this.#indexes)
      // Only a poll tells this host of the alarms that it must cover for another host.
      const concern = (key: Uint8Array) =>
        this.#placement().shards.length < SHARD_COUNT && Ranges.inSubtree(key, prefix)
      const step = Clock.clockWith((clock) => {
        const now = clock.currentTimeMillisUnsafe()
        const elapsedMillis = Math.abs(now - this.#pollMillis)
        const isPoll = elapsedMillis >= POLL_MILLIS && !isPollDormant(clock, concern, elapsedMillis)
        if (elapsedMillis >= POLL_MILLIS || this.#needsScan) this.#pollMillis = now
        if (this.#needsScan || (isPoll && gate.tryPoll(POLL_MILLIS))) return this.#runAndReplan(this.#scan())
        const shards = [...this.#shards.values()]
        const due = shards.filter(({ readAtMillis }) => readAtMillis <= now)
        if (due.length > 0) return this.#runAndReplan(this.#readAndFire(due))
        for (const { readAtMillis, shard } of shards) if (readAtMillis === Infinity) this.#shards.delete(shard)
        this.#readAtMillis = Math.min(...shards.map(({ readAtMillis }) => readAtMillis))
        const sincePollMillis = Math.abs(now - this.#pollMillis)
        loop.wakeAfter(this.#readAtMillis - now)
        loop.pollAfter(POLL_MILLIS - sincePollMillis, sincePollMillis, concern)
        return Effect.void
      })
      return backgroundLoop(
        { component: "hosts", name: `${this.#definition.name}: firing alarms` },
        loop.iterate(this.#tenant.gate.whenOpen(step))
      )
    })
  }

  #shard(shard: number): ShardAlarms {
    return getOrCreate(this.#shards, shard, () => new ShardAlarms(shard))
  }

  /** Runs a read of the index, after which the loop plans again. A failed read has forgotten due times, so a scan follows it. */
  #runAndReplan(read: Effect.Effect<void, BackendError>): Effect.Effect<void, BackendError> {
    return Effect.map(Effect.onError(read, () => Effect.sync(() => this.#needsScan = true)), () => {
      this.#firingMillis = Infinity
      this.#loop?.wake()
    })
  }

  /** Finds the first alarm of each shard. */
  #scan(): Effect.Effect<void, BackendError> {
    const indexes = this.#indexes
    const countsAtLastScan = this.#needsScan ? undefined : this.#notificationCounts
    this.#needsScan = false
    const read = Effect.fnUntraced(function*(tx: Attempt) {
      const isUnchanged = countsAtLastScan !== undefined &&
        countsAtLastScan === (yield* readNotificationCounts(tx, indexes))
      if (isUnchanged) return { counts: countsAtLastScan, now: tx.timeMillis, shards: [] }
      const shards = yield* readEachShard(tx, indexes, { limit: 1 })
      const counts = shards.length === 0 ? undefined : yield* readNotificationCounts(tx, indexes)
      return { counts, now: tx.timeMillis, shards }
    })
    return Effect.map(runTransaction(this.#tenant, read), ({ counts, now, shards }) => {
      this.#notificationCounts = counts
      for (const [shard, [first]] of shards.entries()) {
        if (first === undefined) continue
        if (this.#placement().shards.includes(shard)) this.#shard(shard).wakeAt(dueMillisOf(first))
        else this.#shard(shard).checkFirstAlarm(first, now)
      }
    })
  }

  #requestScanForLatePeers(now: number): void {
    if (this.#placement().shards.length === SHARD_COUNT) return
    if (Math.abs(now - this.#scanAfterFiringMillis) < LATE_MILLIS) return
    this.#scanAfterFiringMillis = now
    this.#needsScan = true
  }

  /** Reads a page of each of the shards, and fires the due alarms. */
  #readAndFire(shards: ReadonlyArray<ShardAlarms>): Effect.Effect<void, BackendError> {
    this.#firingMillis = this.firstAlarmMillis
    const maxLimit = Math.floor(MAX_ALARMS_PER_READ / shards.length)
    const ranges = shards.map((shard) => ({
      shard,
      ...shard.beginRead(this.#indexes, this.#placement(), maxLimit)
    }))
    const read = (tx: Attempt) =>
      allReads(ranges.map(({ shard, ...range }) => {
        const limit = tx.pageSize(range.limit)
        const rows = Alarms.of(this.#indexes).range(tx, { ...range, limit, snapshot: true })
        return Effect.map(rows, (rows) => ({ shard, rows, isFull: rows.length === limit, now: tx.timeMillis }))
      }))
    const fire = (keys: ReadonlyArray<Uint8Array>) =>
      transact(this.#tenant, fireDueAlarms(this.#definition, this.#indexes, keys))
    return Effect.flatMap(runTransaction(this.#tenant, read), (pages) => {
      const due = pages.flatMap(({ isFull, now, rows, shard }) => shard.endRead(rows, isFull, this.#placement(), now))
      if (due.length > 0) this.#requestScanForLatePeers(pages[0]!.now)
      const keys = due.sort((a, b) => dueMillisOf(a) - dueMillisOf(b)).map(({ rawKey }) => rawKey)
      return Effect.forEach(Array.chunksOf(keys, ALARMS_PER_TRANSACTION), fire, {
        concurrency: "unbounded",
        discard: true
      })
    })
  }
}
