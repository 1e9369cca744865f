/**
 * The watches of one backend layer.
 *
 * Owner: the backend layer. Each watch has a base version: the version at which its transaction read or wrote the key.
 *
 * 1. A watch fires on the first commit after its base version whose summary includes its key (`writeSummary.ts`).
 *    Spurious firing is allowed. A watch is removed before its callback runs, so each watch completes once.
 * 2. Commits are reported by this backend layer's own commit results, by notifications and by polls of the conflict
 *    log, in any order and possibly more than once. Each report names the previous version of its partition, so the
 *    reports form a chain. All commits up to a partition's `position` have been reported.
 * 3. Recent commits are retained for watches that are armed with an older base version. If the base version is older
 *    than the retained commits, the watch fires immediately. Arming a watch therefore needs no query.
 * 4. The conflict log is polled only while a partition has watches: when a notification leaves a gap in the chain or
 *    has no summary, when a subscription becomes active, when an announced commit is not reported, and on a timer.
 */
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { SortedMap } from "../embedded/sortedMap.ts"
import { type Partition, partitionOf } from "./partitions.ts"
import { hashKey, type WriteSummary } from "./writeSummary.ts"

/**
 * Poll interval in milliseconds while notifications work. It bounds the delay for a commit whose notification was never
 * sent, if no other commit follows.
 */
const LISTENING_POLL_INTERVAL_MILLIS = 30_000

/** Poll interval in milliseconds while notifications are unavailable, and after a failed poll. */
const FALLBACK_POLL_INTERVAL_MILLIS = 250

/** Time in milliseconds to wait for the report of an announced commit. */
const ANNOUNCEMENT_TIMEOUT_MILLIS = 250

/** Maximum number of retained commits per partition (invariant 3). */
const MAX_RECENT_COMMITS = 256

/** The report of one commit in one partition (invariant 2). */
export interface CommitEvent {
  readonly previousVersion: bigint
  readonly version: bigint
  /** `undefined` means that the commit may have written any key. */
  readonly summary: WriteSummary | undefined
}

export interface WatchRegistryOptions {
  /** Returns the newest version, and the commits after `since` if the conflict log still has all of them. */
  readonly readChanges: (
    partition: Partition,
    since: bigint
  ) => Promise<{ readonly newestVersion: bigint; readonly events: ReadonlyArray<CommitEvent> | undefined }>
  /** Subscribes to a partition's notifications. The backend layer calls `poll` each time that takes effect. */
  readonly subscribe: (partition: Partition) => void
  readonly isListening: (partition: Partition) => boolean
}

interface ArmedWatch {
  readonly request: WatchRequest
  readonly key: string
  readonly hash: number
  readonly baseVersion: bigint
}

const includes = (summary: WriteSummary | undefined, { hash, key }: ArmedWatch): boolean =>
  summary === undefined || summary.keyHashes.includes(hash) ||
  summary.ranges.some(([begin, end]) => begin <= key && key < end)

/** The watches of one partition. */
export class PartitionWatches {
  readonly #partition: Partition
  readonly #options: WatchRegistryOptions
  readonly #byHash = new Map<number, Set<ArmedWatch>>()
  readonly #byKey = new SortedMap<Set<ArmedWatch>>()
  /** The reported commits above `#retainedAbove`, keyed by their previous version. */
  readonly #recent = new Map<bigint, CommitEvent>()
  #retainedAbove = 0n
  #newestReported = 0n
  #position = 0n
  /** Whether there may be commits above `#position` that only a poll will report. */
  #needsPoll = true
  #isPolling = false
  #timer: NodeJS.Timeout | undefined
  #announcementTimer: NodeJS.Timeout | undefined
  #announcedVersion = 0n

  constructor(partition: Partition, options: WatchRegistryOptions) {
    this.#partition = partition
    this.#options = options
  }

  /** The newest version of the partition, except for notifications in transit. `undefined` if it is not known. */
  get currentVersion(): bigint | undefined {
    return this.#needsPoll || this.#isPolling || !this.#options.isListening(this.#partition)
      ? undefined
      : this.#position
  }

  /** Registers a watch, or fires it immediately if its key may have changed since `baseVersion`. */
  arm(request: WatchRequest, baseVersion: bigint): void {
    const key = Bytes.toLatin1(request.key)
    const watch: ArmedWatch = { request, key, hash: hashKey(key), baseVersion }
    const isIdle = this.#byHash.size === 0 && this.currentVersion === undefined
    if (isIdle && baseVersion > this.#position) {
      // No watch needs the commits that were missed.
      this.#retainedAbove = baseVersion > this.#retainedAbove ? baseVersion : this.#retainedAbove
      this.#advance(baseVersion)
    }
    if (this.#mayHaveChanged(watch)) {
      // A failover may have lost the retained commits. No poll would discover that while every watch fires here.
      if (isIdle && !this.#isPolling) {
        this.#reset(baseVersion)
        this.#needsPoll = true
      }
      return request.fire()
    }
    this.#byHash.set(watch.hash, (this.#byHash.get(watch.hash) ?? new Set<ArmedWatch>()).add(watch))
    this.#byKey.set(key, (this.#byKey.get(key) ?? new Set<ArmedWatch>()).add(watch))
    request.isReliable = true
    request.onCancel = () => this.#remove(watch)
    if (this.#timer === undefined) this.restartTimer()
    if (this.#needsPoll && this.#options.isListening(this.#partition)) this.poll()
  }

  hasRecorded(previousVersion: bigint, version: bigint): boolean {
    return this.#recent.get(previousVersion)?.version === version
  }

  /** Records a commit and fires the watches on its keys. */
  record(event: CommitEvent): void {
    const { previousVersion, summary, version } = event
    if (this.hasRecorded(previousVersion, version)) return
    if (version > this.#newestReported) this.#newestReported = version
    this.#recent.set(previousVersion, event)
    this.#advance(this.#position)
    if (this.#recent.size > MAX_RECENT_COMMITS) {
      const oldest = this.#recent.values().next().value!
      this.#recent.delete(oldest.previousVersion)
      if (oldest.version > this.#retainedAbove) this.#retainedAbove = oldest.version
    }
    if (this.#byHash.size === 0) return
    const matches = summary === undefined ? this.#all() : []
    for (const hash of summary?.keyHashes ?? []) for (const watch of this.#byHash.get(hash) ?? []) matches.push(watch)
    for (const [begin, end] of summary?.ranges ?? []) {
      for (const [, watches] of this.#byKey.range(begin, end)) for (const watch of watches) matches.push(watch)
    }
    for (const watch of matches) if (watch.baseVersion < version && this.#remove(watch)) watch.request.fire()
  }

  /** Records the commit of a notification, and polls if earlier commits are missing (invariant 4). */
  recordNotification(event: CommitEvent): void {
    this.record(event)
    if (this.#position < event.version) this.poll()
  }

  /** Polls unless `version` is reported soon. Its writer may be killed before it sends the notification. */
  expect(version: bigint): void {
    if (version > this.#announcedVersion) this.#announcedVersion = version
    clearTimeout(this.#announcementTimer)
    this.#announcementTimer = setTimeout(() => {
      if (this.#position < this.#announcedVersion) this.poll()
      this.#announcedVersion = 0n
    }, ANNOUNCEMENT_TIMEOUT_MILLIS)
  }

  /** Polls the conflict log, or remembers to do so when a watch is armed. */
  poll(): void {
    this.#needsPoll = true
    if (this.#isPolling || this.#byHash.size === 0) return
    this.#isPolling = true
    this.#needsPoll = false
    const since = this.#position
    this.#options.readChanges(this.#partition, since).then(
      ({ events, newestVersion }) => {
        if (events === undefined) this.#reset(newestVersion)
        else for (const event of events) this.record(event)
        this.#advance(newestVersion > this.#position ? newestVersion : this.#position)
        this.#isPolling = false
        if (this.#needsPoll) this.poll()
      },
      () => {
        this.#isPolling = false
        this.#needsPoll = true
        this.restartTimer(FALLBACK_POLL_INTERVAL_MILLIS)
      }
    )
  }

  /** Restarts the poll timer, which runs until it finds no watches. */
  restartTimer(
    millis = this.#options.isListening(this.#partition) ? LISTENING_POLL_INTERVAL_MILLIS : FALLBACK_POLL_INTERVAL_MILLIS
  ): void {
    clearTimeout(this.#timer)
    this.#timer = this.#byHash.size === 0 ? undefined : setTimeout(() => {
      this.restartTimer()
      this.poll()
    }, millis)
  }

  /** Forgets all commits and fires all watches, because the store may have lost commits. */
  rewind(): void {
    this.#needsPoll = true
    this.#reset(0n)
  }

  close(failure: BackendError): void {
    clearTimeout(this.#announcementTimer)
    for (const watch of this.#all()) if (this.#remove(watch)) watch.request.fail(failure)
    this.restartTimer()
  }

  /** Invariant 3. */
  #mayHaveChanged(watch: ArmedWatch): boolean {
    for (const { summary, version } of watch.baseVersion < this.#newestReported ? this.#recent.values() : []) {
      if (version > watch.baseVersion && includes(summary, watch)) return true
    }
    return watch.baseVersion < this.#retainedAbove
  }

  /** Moves the position to `version`, and from there along the chain of reported commits. */
  #advance(version: bigint): void {
    this.#position = version
    for (let next = this.#recent.get(version); next !== undefined; next = this.#recent.get(next.version)) {
      this.#position = next.version
    }
  }

  /** Starts again at `version`, because the conflict log was trimmed or a lagging standby was promoted. */
  #reset(version: bigint): void {
    for (const { version: reported } of this.#recent.values()) if (reported > version) this.#needsPoll = true
    this.#recent.clear()
    this.#position = this.#retainedAbove = version
    for (const watch of this.#all()) if (this.#remove(watch)) watch.request.fire()
  }

  #all(): Array<ArmedWatch> {
    return Array.from(this.#byHash.values()).flatMap((watches) => [...watches])
  }

  /** Returns whether the watch was still armed. */
  #remove(watch: ArmedWatch): boolean {
    const [withHash, withKey] = [this.#byHash.get(watch.hash), this.#byKey.get(watch.key)]
    if (withHash?.delete(watch) !== true) return false
    if (withHash.size === 0) this.#byHash.delete(watch.hash)
    if (withKey!.delete(watch) && withKey!.size === 0) this.#byKey.delete(watch.key)
    return true
  }
}

export class WatchRegistry {
  readonly #partitions = new Map<Partition, PartitionWatches>()
  readonly #options: WatchRegistryOptions
  /** Set when the backend layer closes. A commit that is still in flight can arm a watch afterwards. */
  #failure: BackendError | undefined

  constructor(options: WatchRegistryOptions) {
    this.#options = options
  }

  arm(request: WatchRequest, baseVersion: bigint): void {
    if (this.#failure !== undefined) return request.fail(this.#failure)
    const partition = partitionOf(request.key)
    let watches = this.#partitions.get(partition)
    if (watches === undefined) {
      this.#partitions.set(partition, watches = new PartitionWatches(partition, this.#options))
      this.#options.subscribe(partition)
    }
    watches.arm(request, baseVersion)
  }

  /** Returns the watches of a partition, or `undefined` if it never had one. */
  of(partition: Partition): PartitionWatches | undefined {
    return this.#partitions.get(partition)
  }

  rewind(): void {
    for (const watches of this.#partitions.values()) watches.rewind()
  }

  close(failure: BackendError): void {
    this.#failure = failure
    for (const watches of this.#partitions.values()) watches.close(failure)
  }
}
