/**
 * Wakes a waiter when its key is written. PostgreSQL cannot watch a row, so each commit sends a summary of the keys
 * that it wrote by NOTIFY, which a listening connection receives. Notifications can be lost, so the summary is also
 * stored in the table `conflict_log`, under the commit's _partition_ (normally one tenant). Two queries make up for
 * lost ones:
 *
 * - A _check_ reads only the newest version of each watched partition. It is cheap, and runs periodically.
 * - A _poll_ reads the new commits of one partition from that log, when some may have been missed.
 *
 * A commit can also be reported too early. A consumer finds its queue empty at version 7, a message is committed and
 * reported at version 8, and only then is the watch armed. The report of version 8 is retained, so the watch fires.
 *
 * Owner: the backend layer. Each watch has a base version: the version at which its transaction read or wrote the key.
 * An atomic add does not count as such a write, because its result includes changes that the transaction has not seen.
 *
 * 1. A watch fires on the first commit after its base version whose summary includes its key (`writeSummary.ts`).
 *    Spurious firing is allowed. A watch is removed before its callback runs, so each watch completes once.
 * 2. Commits are reported by this backend layer's own commit results, by notifications and by polls of the conflict
 *    log, in any order and possibly more than once. Each report names the previous version of its partition, so the
 *    reports form a chain. A partition's position, `#reportedUpTo`, is the end of the unbroken chain.
 * 3. Recent commits are retained for watches that are armed with an older base version. If the base version is older
 *    than the retained commits, the watch fires immediately. Arming a watch therefore needs no query.
 * 4. The conflict log is polled only while a partition has watches: when a notification leaves a gap in the chain or
 *    has no summary, when the listener starts to listen for the partition, and when a check finds another version than
 *    its position.
 * 5. A check is one query for all partitions that have watches. The listener runs it periodically, so a notification
 *    that was lost or never sent delays a watch by one interval. Without notifications, it runs much more often.
 * 6. A partition that has had no watch for several intervals is forgotten.
 * 7. A migration first changes the store's format version, which is not reported as a commit. A check that finds this
 *    fires all watches, so that their waiters read again and get the error.
 */
import type { WatchRequest } from "../../../../Backend.ts"
import { type BackendError, isBackendError } from "../../../../BackendError.ts"
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { runClean } from "../../../base/platform/asyncContext.ts"
import { FORMAT_VERSION } from "../../shared/format.ts"
import { SortedMap } from "../../shared/sortedMap.ts"
import { type Partition, partitionOf } from "../common/partitions.ts"
import type { Row, Statement } from "../connections/connection.ts"
import { array } from "../sql/parameters.ts"
import { hasPendingCommits } from "../sql/readFunctions.ts"
import { hashKey, type WriteSummary } from "./writeSummary.ts"

/**
 * Interval in milliseconds between checks while notifications work. If they silently stop, a check notices that soon
 * enough for a call to an actor to get its reply by polling, within its default timeout.
 */
export const CHECK_INTERVAL_MILLIS = 2_000

/** Number of intervals without a watch after which a partition is forgotten. */
const MAX_UNUSED_INTERVALS = 5

/** Interval in milliseconds between checks while notifications are unavailable, and after a failed poll. */
const FREQUENT_CHECK_INTERVAL_MILLIS = 250

/** Maximum number of retained commits per partition. */
const MAX_RECENT_COMMITS = 256

/** The report of one commit in one partition. */
export interface CommitEvent {
  readonly previousVersion: bigint
  readonly version: bigint
  /** `undefined` means that the commit may have written any key. */
  readonly summary: WriteSummary | undefined
}

export type Execute = (statements: ReadonlyArray<Statement>) => Promise<ReadonlyArray<Row>>

export interface WatchRegistryOptions {
  /** Schema name, quoted as a SQL identifier. */
  readonly schema: string
  /** Runs statements on a pooled connection. */
  readonly execute: Execute
  /** Returns the newest version, and the commits after `since` if the conflict log still has all of them. */
  readonly readChanges: (
    partition: Partition,
    since: bigint
  ) => Promise<{ readonly newestVersion: bigint; readonly events: ReadonlyArray<CommitEvent> | undefined }>
  /** The listener calls `poll` whenever its LISTEN takes effect, and `startFrequentChecks` when it stops working. */
  readonly listener: {
    readonly addPartition: (partition: Partition) => void
    readonly removePartition: (partition: Partition) => void
    readonly isListening: (partition: Partition) => boolean
    readonly check: () => void
    /**
     * Asks other processes to notify of every commit in the partition. A busy process otherwise sends one notification
     * for several, which would delay the watches that feed an application's subscription (`isSubscription`).
     */
    readonly announceSubscribers: (partition: Partition) => void
  }
}

interface ArmedWatch {
  readonly request: WatchRequest
  readonly key: string
  readonly hash: number
  readonly baseVersion: bigint
  /** The version of the watch's own commit, if that is above its base version and must not fire it. */
  readonly ownVersion: bigint | undefined
}

const isLater = (version: bigint, watch: ArmedWatch): boolean =>
  version > watch.baseVersion && version !== watch.ownVersion

const includes = (summary: WriteSummary | undefined, { hash, key }: Pick<ArmedWatch, "hash" | "key">): boolean =>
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
  /** All commits up to this version have been reported. */
  #reportedUpTo = 0n
  /** Whether there may be commits above `#reportedUpTo` that only a poll will report. */
  #needsPoll = true
  #isPolling = false
  readonly #startFrequentChecks: () => void
  /** Number of check intervals since the partition last had a watch. */
  unusedIntervals = 0

  constructor(partition: Partition, options: WatchRegistryOptions, startFrequentChecks: () => void) {
    this.#startFrequentChecks = startFrequentChecks
    this.#partition = partition
    this.#options = options
  }

  /** The newest version of the partition, except for notifications in transit. `undefined` if it is not known. */
  get currentVersion(): bigint | undefined {
    const mayBeBehind = this.#needsPoll || this.#isPolling || !this.#isListening
    return mayBeBehind ? undefined : this.#reportedUpTo
  }

  /** The newest known version, or `undefined` without watches, because no check then looks for later commits. */
  get checkedVersion(): bigint | undefined {
    return this.hasWatches ? this.#reportedUpTo : undefined
  }

  get hasWatches(): boolean {
    return this.#byHash.size > 0
  }

  /** Whether the watches depend on frequent checks, because notifications are unavailable or a poll has failed. */
  get needsFrequentChecks(): boolean {
    if (!this.hasWatches) return false
    const isPollOverdue = this.#needsPoll && !this.#isPolling
    return !this.#isListening || isPollOverdue
  }

  get #isListening(): boolean {
    return this.#options.listener.isListening(this.#partition)
  }

  /** Registers a watch, or fires it immediately if its key may have changed since `baseVersion`. */
  arm(request: WatchRequest, baseVersion: bigint, ownVersion?: bigint): void {
    this.unusedIntervals = 0
    const key = Bytes.toLatin1(request.key)
    const watch: ArmedWatch = { request, key, hash: hashKey(key), baseVersion, ownVersion }
    const isIdle = this.#byHash.size === 0 && this.currentVersion === undefined
    if (isIdle && baseVersion > this.#reportedUpTo) {
      // No watch needs the commits that were missed.
      if (baseVersion > this.#retainedAbove) this.#retainedAbove = baseVersion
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
    this.#add(watch)
    request.isReliable = true
    const onCancel = () => this.#remove(watch)
    request.onCancel = onCancel
    if (!this.#isListening) this.#startFrequentChecks()
    else if (this.#needsPoll) this.poll()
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
    this.#advance(this.#reportedUpTo)
    if (this.#recent.size > MAX_RECENT_COMMITS) {
      const oldest = this.#recent.values().next().value!
      this.#recent.delete(oldest.previousVersion)
      if (oldest.version > this.#retainedAbove) this.#retainedAbove = oldest.version
    }
    if (this.#byHash.size === 0) return
    for (const watch of this.#matching(summary)) {
      if (!isLater(version, watch)) continue
      const wasArmed = this.#remove(watch)
      if (!wasArmed) continue
      if (watch.request.isSubscription === true) this.#options.listener.announceSubscribers(this.#partition)
      watch.request.fire()
    }
  }

  /** Returns the watches whose keys the summary may include. A watch can be listed more than once. */
  #matching(summary: WriteSummary | undefined): ReadonlyArray<ArmedWatch> {
    if (summary === undefined) return this.#all()
    const matches: Array<ArmedWatch> = []
    for (const hash of summary.keyHashes) {
      const watches = this.#byHash.get(hash)
      if (watches === undefined) continue
      for (const watch of watches) matches.push(watch)
    }
    for (const [begin, end] of summary.ranges) {
      for (const [, watches] of this.#byKey.range(begin, end)) {
        for (const watch of watches) matches.push(watch)
      }
    }
    return matches
  }

  /** Records the commit of a notification, and polls if earlier commits are missing. */
  recordNotification(event: CommitEvent): void {
    this.record(event)
    if (this.#reportedUpTo < event.version) this.poll()
  }

  /** Polls the conflict log, or remembers to do so when a watch is armed. */
  poll(): void {
    this.#needsPoll = true
    if (this.#isPolling || this.#byHash.size === 0) return
    this.#isPolling = true
    this.#needsPoll = false
    const since = this.#reportedUpTo
    this.#options.readChanges(this.#partition, since).then(
      ({ events, newestVersion }) => {
        if (events === undefined) this.#reset(newestVersion)
        else for (const event of events) this.record(event)
        this.#advance(newestVersion > this.#reportedUpTo ? newestVersion : this.#reportedUpTo)
        this.#isPolling = false
        if (this.#needsPoll) this.poll()
      },
      () => {
        this.#isPolling = false
        this.#needsPoll = true
        this.#startFrequentChecks()
      }
    )
  }

  /**
   * Begins a check. The returned function takes the partition's newest version, polls if necessary, and returns whether
   * that version had not been reported.
   */
  beginCheck(): (version: bigint) => boolean {
    const before = this.#reportedUpTo
    return (version) => {
      const isUnreported = version > this.#reportedUpTo
      if (isUnreported || version < before || this.#needsPoll) this.poll()
      return isUnreported
    }
  }

  /** Forgets all commits and fires all watches, because the store may have lost commits. */
  rewind(): void {
    this.#needsPoll = true
    this.#reset(0n)
  }

  close(failure: BackendError): void {
    for (const watch of this.#all()) {
      const wasArmed = this.#remove(watch)
      if (wasArmed) watch.request.fail(failure)
    }
  }

  /** Whether a commit after the watch's base version may have written its key. The answer needs no query. */
  #mayHaveChanged(watch: ArmedWatch): boolean {
    if (watch.baseVersion < this.#retainedAbove) return true
    if (watch.baseVersion >= this.#newestReported) return false
    for (const { summary, version } of this.#recent.values()) {
      if (isLater(version, watch) && includes(summary, watch)) return true
    }
    return false
  }

  /** Moves `#reportedUpTo` to `version`, and from there along the chain of reported commits. */
  #advance(version: bigint): void {
    this.#reportedUpTo = version
    for (let next = this.#recent.get(version); next !== undefined; next = this.#recent.get(next.version)) {
      this.#reportedUpTo = next.version
    }
  }

  /** Starts again at `version`, because the conflict log was trimmed or a lagging standby was promoted. */
  #reset(version: bigint): void {
    for (const { version: reported } of this.#recent.values()) if (reported > version) this.#needsPoll = true
    this.#recent.clear()
    this.#reportedUpTo = version
    this.#retainedAbove = version
    for (const watch of this.#all()) {
      const wasArmed = this.#remove(watch)
      if (wasArmed) watch.request.fire()
    }
  }

  #all(): Array<ArmedWatch> {
    return Array.from(this.#byHash.values()).flatMap((watches) => [...watches])
  }

  #add(watch: ArmedWatch): void {
    getOrCreate(this.#byHash, watch.hash, () => new Set()).add(watch)
    getOrCreate(this.#byKey, watch.key, () => new Set()).add(watch)
  }

  /** Returns whether the watch was still armed. */
  #remove(watch: ArmedWatch): boolean {
    const withHash = this.#byHash.get(watch.hash)
    if (withHash === undefined || !withHash.has(watch)) return false
    withHash.delete(watch)
    if (withHash.size === 0) this.#byHash.delete(watch.hash)
    const withKey = this.#byKey.get(watch.key)!
    withKey.delete(watch)
    if (withKey.size === 0) this.#byKey.delete(watch.key)
    return true
  }
}

export class WatchRegistry {
  readonly #partitions = new Map<Partition, PartitionWatches>()
  readonly #options: WatchRegistryOptions
  /** Set when the backend layer closes. A commit that is still in flight can arm a watch afterwards. */
  #failure: BackendError | undefined
  #checkTimer: NodeJS.Timeout | undefined
  #frequentCheckTimer: NodeJS.Timeout | undefined
  #isCheckingThroughPool = false

  constructor(options: WatchRegistryOptions) {
    this.#options = options
  }

  arm(request: WatchRequest, baseVersion: bigint, ownVersion?: bigint): void {
    if (this.#failure !== undefined) return request.fail(this.#failure)
    const partition = partitionOf(request.key)
    let watches = this.#partitions.get(partition)
    if (watches === undefined) {
      watches = new PartitionWatches(partition, this.#options, () => this.startFrequentChecks())
      this.#partitions.set(partition, watches)
      this.#checkTimer ??= runClean(() => setInterval(() => this.#onCheckInterval(), CHECK_INTERVAL_MILLIS))
      this.#options.listener.addPartition(partition)
    }
    watches.arm(request, baseVersion, ownVersion)
  }

  /** Returns whether a commit after `version` may have written a key. */
  async wasWritten(key: Uint8Array, version: bigint): Promise<boolean> {
    const { events } = await this.#options.readChanges(partitionOf(key), version)
    if (events === undefined) return true
    const text = Bytes.toLatin1(key)
    return events.some(({ summary }) => includes(summary, { key: text, hash: hashKey(text) }))
  }

  /** Returns the watches of a partition, or `undefined` if it has had none lately. */
  of(partition: Partition): PartitionWatches | undefined {
    return this.#partitions.get(partition)
  }

  /** Checks the partitions that have watches, and returns whether any has an unreported commit. */
  async check(execute: Execute): Promise<boolean> {
    const watched = [...this.#partitions].filter(([, watches]) => watches.hasWatches)
    if (watched.length === 0) return false
    const checks = watched.map(([, watches]) => watches.beginCheck())
    const { schema } = this.#options
    // Pending commits are writes that an application's own SQL transaction has committed to a side table. They have no
    // version yet. The result -1 causes a poll, which has them applied.
    const text = `SELECT CASE WHEN ${hasPendingCommits(schema, "w.partition")} THEN -1 ELSE (SELECT version
      FROM ${schema}.conflict_log g WHERE g.partition = w.partition ORDER BY version DESC LIMIT 1) END,
      (SELECT format <> ${FORMAT_VERSION} FROM ${schema}.meta)
      FROM unnest($1::bytea[]) WITH ORDINALITY w(partition, n) ORDER BY n`
    const rows = await execute([{ text, values: [array("bytea", watched.map(([partition]) => partition))] }])
    const hasOtherFormat = rows[0]![1] === "t"
    if (hasOtherFormat) {
      this.rewind()
      return false
    }
    // Every check must finish, because it may start a poll.
    const areUnreported = checks.map((finish, index) => finish(BigInt(rows[index]![0] ?? 0)))
    return areUnreported.includes(true)
  }

  /** Starts a check on a pooled connection, unless one is in flight. A failure is left to the next check. */
  checkThroughPool(): void {
    if (this.#isCheckingThroughPool) return
    this.#isCheckingThroughPool = true
    // A store that is being migrated refuses new connections.
    const onFailure = (cause: unknown) => {
      if (isBackendError(cause) && cause.reason._tag === "FormatMismatch") this.rewind()
    }
    void this.check(this.#options.execute).catch(onFailure).finally(() => {
      this.#isCheckingThroughPool = false
    })
  }

  /** Checks frequently for as long as any partition needs it. */
  startFrequentChecks(): void {
    if (this.#failure !== undefined) return
    this.#frequentCheckTimer ??= runClean(() =>
      setTimeout(() => {
        this.#frequentCheckTimer = undefined
        if (![...this.#partitions.values()].some((watches) => watches.needsFrequentChecks)) return
        this.checkThroughPool()
        this.startFrequentChecks()
      }, FREQUENT_CHECK_INTERVAL_MILLIS)
    )
  }

  rewind(): void {
    for (const watches of this.#partitions.values()) watches.rewind()
  }

  close(failure: BackendError): void {
    this.#failure = failure
    clearInterval(this.#checkTimer)
    clearTimeout(this.#frequentCheckTimer)
    for (const watches of this.#partitions.values()) watches.close(failure)
  }

  /** Forgets partitions that have had no watch for a while, and starts the periodic check for missed commits. */
  #onCheckInterval(): void {
    for (const [partition, watches] of this.#partitions) {
      watches.unusedIntervals = watches.hasWatches ? 0 : watches.unusedIntervals + 1
      if (watches.unusedIntervals <= MAX_UNUSED_INTERVALS) continue
      this.#partitions.delete(partition)
      this.#options.listener.removePartition(partition)
    }
    this.#options.listener.check()
  }
}
