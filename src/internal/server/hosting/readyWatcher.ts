/**
 * Tells a host which of its servers have work (are _ready_), without a watch for each server.
 *
 * A sender always writes a ready marker into the ready index, which is complete but costly to scan. It therefore also
 * notifies the host: in memory if that is in the same process, and otherwise through a log
 * (`queue/notificationLog.ts`). There is one log for each _shard_, a group of servers by the hash of the tuid, and the
 * log `all` is read by every host. The watcher follows the logs of its host's shards, and scans the index whenever it
 * may have missed a notification. It offers the host each ready server that is assigned to it: the _placement_ gives
 * each server one _preferred_ host among the live ones.
 *
 * Suppose that a sender notifies its own process's host, which closes before it runs the server. No log has an entry,
 * so the message would wait for another host's poll. The closing host therefore _hands over_: it asks all hosts to scan
 * (4).
 *
 * Owner: one watcher per host. Its loops run in the host's scope.
 *
 * 1. A log is read from a cursor, in the transaction that renews its fired watch. A notification therefore costs one
 *    read, however many servers are ready or locked, and the hosts of other shards do not read it.
 * 2. A scan starts after each event that can hide a notification: the first read of a log, a change of placement, an
 *    empty log entry (left by a trim or a request to scan), a store failure, a possible loss of commits as in a
 *    restore, and a notification that did not fit in the run queue. A poll (`store/watches/pollGate.ts`) finds the work
 *    of a host that crashed before its peers could notice it.
 * 3. A scan waits while the host's bounded run queue is full. Until it has finished, a notification adds a new server
 *    to the host only if a caller waits for it, so that notifications cannot starve the servers that the scan has not
 *    reached.
 * 4. If this host will not run a server that only it was notified of, it asks all hosts to scan. That includes a server
 *    that it has left to a scan of its own, and one whose sender commits after the watcher has stopped.
 * 5. A delegation, another host's request to run one of its servers (`delegator.ts`), exists only in a log, so no scan
 *    finds it. The host therefore takes its position in the logs before its peers can know of it.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import { backgroundLoop, whenRequested } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { forkScopedClean, runForkClean } from "../../base/platform/asyncContext.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { SharedClass } from "../../base/scheduling/workClass.ts"
import { sleepBeforePoll } from "../../base/time/polling.ts"
import { NO_KEY } from "../../base/time/testTime.ts"
import { decodeLogEntry, type LogName, readAppendCounts, requestScan } from "../../queue/notificationLog.ts"
import { hash, type IndexKeys, ReadyMarkers } from "../../queue/readyIndex.ts"
import * as Table from "../../store/table/table.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { awaitStoreDuringShutdown } from "../../store/transaction/time/storeWaits.ts"
import { PollGate } from "../../store/watches/pollGate.ts"
import { type WatchLoop, withWatchLoop } from "../../store/watches/watchLoop.ts"
import type { AlarmWatcher } from "./alarmWatcher.ts"
import { LogReader } from "./logReader.ts"
import { place, type Placement } from "./placement.ts"

/** Maximum number of ready markers, or of entries of one log, that one transaction reads. */
const PAGE_ROWS = 256

/** Maximum number of entries that one transaction reads from all logs together. */
const MAX_ENTRIES_PER_READ = 1_024

const POLL_INTERVAL_MILLIS = 60_000

/** Minimum age of a log entry when it is deleted. A host that has fallen further behind must scan. */
const LOG_RETENTION_MILLIS = 5_000

/** A server that has work. */
export interface ReadyServer {
  readonly packedTuid: Uint8Array
  /** The value of the ready marker. A value that the host has not seen means new work. */
  readonly readyMarker: string
  /** How the host has learned of the work: from a commit of its own process or of another, or from the ready index. */
  readonly source: "local" | "remote" | "scan"
  /** The wall-clock time until which a caller waits, or 0 if no caller is known. */
  readonly awaitedUntilMillis: number
}

/** Whether an offer may activate a server (create its record in the host's memory), or only schedules an active one. */
export type Admits = "any" | "activeOnly"

/** The parts of a host that the watcher uses. */
export interface ReadyWatcherHost {
  readonly tenant: TenantRuntime
  readonly indexes: IndexKeys
  /** Schedules a ready server. Returns false if the server needs a new activation, and cannot or may not get one. */
  readonly offer: (server: ReadyServer, admits: Admits) => boolean
  /** Schedules a server that another host has delegated. `route` lists the hosts to try after this one. */
  readonly accept: (packedTuid: Uint8Array, route: ReadonlyArray<string>) => void
  /** Fires the alarms, the stored times at which servers next have work. The logs also announce new alarms. */
  readonly alarms: Pick<AlarmWatcher, "wakeAt" | "requestScan">
}

/** The result of one read of a log. */
interface Page {
  readonly reader: LogReader
  /** `undefined` if the reader's position in the log has become invalid. */
  readonly rows: ReadonlyArray<KeyValue> | undefined
  readonly limit: number
}

export class ReadyWatcher {
  readonly #host: ReadyWatcherHost
  #selfId = ""
  #placement: Placement = place("", [""])
  #readers = new Map<LogName, LogReader>()
  /** The key of the last entry that was read from each log, until that entry is trimmed. */
  readonly #untrimmed = new Map<LogReader, Uint8Array>()
  #logLoop: WatchLoop | undefined
  /** The counts of appends that the logs had when they were last compared. */
  #appendCounts: string | undefined
  /** Whether no entry was read since the last poll. */
  #isIdle = true
  /** Whether the current scan has found the run queue full. */
  #isBacklogged = false
  /**
   * Whether the host has refused an in-memory notification since the last change of placement. No log has it, so this
   * host must hand over if it closes or its servers move (4).
   */
  #hasRefusedLocal = false
  /** Set once the watcher has stopped. It replaces the loop that hands over. */
  #forkHandOver: (() => void) | undefined
  readonly #hasCapacity = Latch.makeUnsafe(true)
  readonly #needsScan = Latch.makeUnsafe(false)
  readonly #needsTrim = Latch.makeUnsafe(false)
  readonly #needsHandOver = Latch.makeUnsafe(false)

  constructor(host: ReadyWatcherHost) {
    this.#host = host
    this.#updateReaders()
  }

  get placement(): Placement {
    return this.#placement
  }

  isPreferred(tuidHash: number): boolean {
    return this.#placement.isPreferred(tuidHash)
  }

  /** Recomputes the placement for the given live hosts, and looks for the work of the servers that this host gains. */
  setHosts(selfId: string, hostIds: ReadonlyArray<string>): void {
    this.#selfId = selfId
    this.#placement = place(selfId, hostIds)
    if (this.#hasRefusedLocal) this.handOver()
    this.#hasRefusedLocal = false
    this.#updateReaders()
    // Otherwise the first read of a new log starts the scan.
    if ([...this.#readers.values()].every((reader) => reader.hasPosition)) this.#requestScan()
  }

  /** Forgets how far the logs were read, when that can no longer be trusted. The next read of them starts a scan. */
  restart(): void {
    this.#readers.clear()
    this.#untrimmed.clear()
    this.#updateReaders()
  }

  /** Offers a server to the host, or leaves it to a scan. */
  notify(server: ReadyServer): void {
    // New work without a caller must not take the capacity for which a scan waits.
    const mayActivate = !this.#isBacklogged || server.awaitedUntilMillis > 0
    if (this.#host.offer(server, mayActivate ? "any" : "activeOnly")) return
    if (!this.isPreferred(hash(server.packedTuid))) return this.handOver()
    this.#hasRefusedLocal ||= server.source === "local"
    this.#needsScan.openUnsafe()
  }

  /** Resumes a scan that found the run queue full. */
  onCapacity(): void {
    this.#hasCapacity.openUnsafe()
  }

  /** Asks all hosts to scan, for a server of which only this host was notified. */
  handOver(): void {
    const isNewRequest = this.#needsHandOver.openUnsafe()
    if (isNewRequest) this.#forkHandOver?.()
  }

  /** Takes a position at the end of each log. After a failure, the loop that follows the logs does so. */
  get seekToEnd(): Effect.Effect<void> {
    return Effect.ignore(this.#checkLogsForAppends())
  }

  /** Starts the watcher's loops, which end with the scope. */
  get start(): Effect.Effect<void, never, Scope.Scope> {
    const { indexes, tenant } = this.#host
    const pollGate = new PollGate(tenant)
    const loop = <E>(name: string, step: Effect.Effect<unknown, E>, workClass?: SharedClass) =>
      backgroundLoop({ component: "hosts", name: `${indexes.name}: ${name}`, workClass }, step)
    const write = (run: (tx: Attempt) => void) => runTransaction(tenant, (tx) => Effect.sync(() => run(tx)))
    const handOver = write((tx) => requestScan(tx, indexes))
    const trim = Effect.suspend(() => {
      const lastReadKeys = [...this.#untrimmed]
      const clear = write((tx) => {
        for (const [reader, last] of lastReadKeys) {
          // After `restart`, the remembered keys can be invalid, and `#untrimmed` no longer has them.
          if (this.#untrimmed.has(reader)) reader.trim(tx, last)
        }
      })
      return Effect.map(Effect.delay(clear, LOG_RETENTION_MILLIS), () => {
        for (const [reader, last] of lastReadKeys) {
          if (this.#untrimmed.get(reader) === last) this.#untrimmed.delete(reader)
        }
      })
    })
    const scheduleScan = Effect.map(
      sleepBeforePoll(POLL_INTERVAL_MILLIS, NO_KEY),
      () => {
        if (pollGate.tryPoll(POLL_INTERVAL_MILLIS)) this.#needsScan.openUnsafe()
      }
    )
    const loops = [
      withWatchLoop(tenant, (logLoop) => loop("reading the notification log", this.#followLog(logLoop), "delivery")),
      loop("scanning for ready servers", whenRequested(this.#needsScan, this.#scan())),
      loop("scheduling a scan", scheduleScan),
      loop("trimming the notification log", whenRequested(this.#needsTrim, trim)),
      loop("notifying other hosts", whenRequested(this.#needsHandOver, handOver))
    ]
    const lastHandOver = Effect.suspend(() =>
      this.#needsHandOver.closeUnsafe()
        ? awaitStoreDuringShutdown(tenant.backend, Effect.ignore(handOver))
        : Effect.void
    )
    const stop = Effect.withFiber(({ context }) => {
      if (this.#hasRefusedLocal) this.handOver()
      // The yield lets the notifications of one commit share a request.
      this.#forkHandOver = () => {
        runForkClean(context)(Effect.andThen(Effect.yieldNow, lastHandOver))
      }
      return lastHandOver
    })
    return Effect.andThen(
      Effect.addFinalizer(() => stop),
      Effect.forEach(loops, (run) => forkScopedClean(run), { discard: true })
    )
  }

  #requestScan(): void {
    this.#needsScan.openUnsafe()
    this.#host.alarms.requestScan()
  }

  /** Keeps one reader for each log that concerns this host. */
  #updateReaders(): void {
    const previous = this.#readers
    this.#readers = new Map()
    for (const name of ["all" as const, ...this.#placement.shards]) {
      this.#readers.set(name, previous.get(name) ?? new LogReader(this.#host.indexes, name))
    }
    this.#logLoop?.wake()
  }

  /** Reads the new log entries, offers their servers and waits for the next notification. */
  #followLog(loop: WatchLoop) {
    const { indexes, tenant } = this.#host
    this.#logLoop = loop
    const watchLogs = (tx: Attempt) => {
      const mayAllHaveChanged = loop.watch(tx, indexes.watchKey("all"))
      const changed: Array<LogReader> = []
      for (const [name, reader] of this.#readers) {
        const mayHaveChanged = name !== "all" && loop.watch(tx, indexes.watchKey(name))
        if (mayAllHaveChanged || mayHaveChanged || reader.isBehind) changed.push(reader)
      }
      return changed
    }
    const readChanged = Effect.map(
      runTransaction(tenant, (tx) => readPages(tx, watchLogs(tx))),
      (pages) => this.#onPages(pages)
    )
    const read = Effect.suspend(() => {
      if (!loop.isPoll) return readChanged
      const wasIdle = this.#isIdle
      this.#isIdle = true
      return wasIdle ? this.#checkLogsForAppends(watchLogs) : readChanged
    })
    return Effect.onError(loop.iterate(read), () => Effect.sync(() => this.restart()))
  }

  /**
   * Reads the logs that are known to be behind, and finds out with one read whether any other may be. The poll of an idle
   * host would otherwise cost a read for each shard.
   */
  #checkLogsForAppends(watchLogs?: (tx: Attempt) => void) {
    const read = runTransaction(this.#host.tenant, (tx) => {
      watchLogs?.(tx)
      const behind = [...this.#readers.values()].filter((reader) => reader.isBehind)
      return allReads([readPages(tx, behind), readAppendCounts(tx, this.#host.indexes)])
    })
    return Effect.map(read, ([pages, appendCounts]) => {
      if (appendCounts !== this.#appendCounts) {
        for (const reader of this.#readers.values()) reader.isBehind = true
        this.#logLoop?.wake()
      }
      this.#appendCounts = appendCounts
      this.#onPages(pages)
    })
  }

  #onPages(pages: ReadonlyArray<Page>): void {
    if (pages.some(({ reader }) => !reader.hasPosition)) this.#requestScan()
    for (const { limit, reader, rows } of pages) {
      if (rows === undefined) return this.restart()
      const isFirstRead = !reader.hasPosition
      reader.advance(rows, limit)
      if (reader.isBehind) this.#logLoop?.wake()
      const last = rows.at(-1)
      if (last === undefined) continue
      const isAlreadyTrimmed = isFirstRead && last.value.length === 0
      if (isAlreadyTrimmed) continue
      this.#untrimmed.set(reader, last.key)
      this.#needsTrim.openUnsafe()
      if (!isFirstRead) this.#onEntries(reader.name, rows)
    }
  }

  #onEntries(log: LogName, rows: ReadonlyArray<KeyValue>): void {
    this.#isIdle = false
    for (const { value } of rows) {
      const entry = decodeLogEntry(value)
      if (entry === undefined) {
        this.#requestScan()
        continue
      }
      if (log !== "all" && entry.alarmMillis < Infinity) this.#host.alarms.wakeAt(entry.alarmMillis, log)
      const readyMarker = Bytes.toLatin1(entry.readyMarker)
      for (const [index, packedTuid] of entry.packedTuids.entries()) {
        if (!this.isPreferred(hash(packedTuid))) continue
        this.notify({ packedTuid, readyMarker, source: "remote", awaitedUntilMillis: entry.deadlines[index] ?? 0 })
      }
      for (const { packedTuid, route } of entry.delegations) {
        if (route[0] === this.#selfId) this.#host.accept(packedTuid, route.slice(1))
      }
    }
  }

  /** Offers the ready servers of this host's shards, page by page. */
  #scan() {
    const { indexes, offer, tenant } = this.#host
    const readyMarkers = ReadyMarkers.of(indexes)
    const readPage = (begin: Uint8Array) =>
      runTransaction(tenant, (tx) => readyMarkers.range(tx, { begin, limit: PAGE_ROWS, snapshot: true }))
    const scan = Effect.gen({ self: this }, function*() {
      const shards = this.#placement.shards.map((shard) => readyMarkers.bounds({ within: [shard] }))
      for (let begin = skipTo(shards, readyMarkers.prefix); begin !== undefined;) {
        const rows = yield* readPage(begin)
        for (const { key, value } of rows.filter(Table.isIntact)) {
          // The key is `[shard, tuid]`.
          const packedTuid = Tuple.pack(key[1])
          if (!this.isPreferred(hash(packedTuid))) continue
          const readyMarker = Bytes.toLatin1(value)
          while (!offer({ packedTuid, readyMarker, source: "scan", awaitedUntilMillis: 0 }, "any")) {
            this.#isBacklogged = true
            this.#hasCapacity.closeUnsafe()
            yield* this.#hasCapacity.await
          }
        }
        begin = rows.length < PAGE_ROWS ? undefined : skipTo(shards, keyAfter(rows.at(-1)!.rawKey))
      }
    })
    return Effect.ensuring(scan, Effect.sync(() => this.#isBacklogged = false))
  }
}

/** Reads a page of each log. The reads start together, so they share one round trip. */
const readPages = (tx: Attempt, readers: ReadonlyArray<LogReader>): Effect.Effect<ReadonlyArray<Page>> => {
  const limit = Math.min(PAGE_ROWS, Math.floor(MAX_ENTRIES_PER_READ / readers.length))
  const readPage = (reader: LogReader) =>
    Effect.mapEager(reader.read(tx, limit), (rows): Page => ({ reader, rows, limit }))
  return allReads(readers.map(readPage))
}

/** Returns the first key at or after `key` that is in one of the sorted ranges. */
const skipTo = (ranges: ReadonlyArray<Tuple.KeyRange>, key: Uint8Array): Uint8Array | undefined => {
  const next = ranges.find(({ end }) => Tuple.compareBytes(key, end) < 0)
  if (next === undefined) return undefined
  return Tuple.compareBytes(key, next.begin) < 0 ? next.begin : key
}
