/**
 * The watches of one backend layer.
 *
 * Owner: the backend layer. Each watch has a base version: the version at which its transaction read or wrote the key.
 *
 * 1. A watch fires on the first commit after its base version that wrote its key. The backend layer reports its own
 *    commits directly when they complete. External commits are found by polling the partition's conflict log, which
 *    contains all commits in order.
 * 2. Recent local and external commits are retained for watches that are armed with an older base version. If the base
 *    version is older than the retained commits, the watch fires immediately. Spurious firing is allowed.
 * 3. The conflict log is polled when a notification arrives, when a subscription becomes active, and on a timer. In an
 *    idle store, the timer costs one small query per partition every `LISTENING_POLL_INTERVAL_MILLIS`. The interval is
 *    shorter while notifications are unavailable.
 * 4. A watch is removed before its callback runs, so each watch completes once.
 */
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { type Partition, partitionOf } from "./partitions.ts"
import type { ReadWriteSet } from "./writeSet.ts"

/**
 * Poll interval in milliseconds while notifications work. It bounds the delay for a commit whose process crashed before
 * sending NOTIFY.
 */
const LISTENING_POLL_INTERVAL_MILLIS = 30_000

/** Poll interval in milliseconds while notifications are unavailable. */
const FALLBACK_POLL_INTERVAL_MILLIS = 250

/** Maximum number of recent commits that a `RecentCommits` buffer retains. */
const MAX_RECENT_COMMITS = 256

interface StringRange {
  readonly begin: string
  readonly end: string
}

/** The keys and ranges that one commit wrote. */
interface CommitEvent {
  readonly version: bigint
  readonly keys: ReadonlyArray<string>
  readonly ranges: ReadonlyArray<StringRange>
}

interface ArmedWatch {
  readonly request: WatchRequest
  readonly baseVersion: bigint
}

/**
 * A bounded buffer of a partition's local or external commits. It contains all such commits with a version above
 * `completeAbove`.
 */
class RecentCommits {
  readonly events: Array<CommitEvent> = []
  completeAbove: bigint

  constructor(completeAbove: bigint) {
    this.completeAbove = completeAbove
  }

  add(event: CommitEvent): void {
    this.events.push(event)
    if (this.events.length > MAX_RECENT_COMMITS) this.completeAbove = this.events.shift()!.version
  }

  /** Returns whether the key was, or may have been, written after `baseVersion`. */
  mayHaveWritten(key: string, baseVersion: bigint): boolean {
    return baseVersion < this.completeAbove ||
      this.events.some((event) => event.version > baseVersion && writesKey(event, key))
  }
}

const writesKey = ({ keys, ranges }: CommitEvent, key: string): boolean =>
  keys.includes(key) || ranges.some(({ begin, end }) => begin <= key && key < end)

interface PartitionState {
  readonly partition: Partition
  readonly entries: Map<string, Set<ArmedWatch>>
  readonly local: RecentCommits
  /** External commits up to `polledVersion`. */
  external: RecentCommits
  polledVersion: bigint
  isPolling: boolean
  needsRepoll: boolean
}

/** The result of polling a partition's conflict log for external commits. */
export interface ExternalChanges {
  readonly newestVersion: bigint
  /** False if the conflict log no longer covers the whole interval since the previous poll. */
  readonly isComplete: boolean
  readonly events: ReadonlyArray<CommitEvent>
}

export interface WatchRegistryOptions {
  readonly readChanges: (partition: Partition, since: bigint) => Promise<ExternalChanges>
  /**
   * Subscribes to a partition's notifications. The backend layer calls `poll` each time the subscription becomes
   * active.
   */
  readonly subscribe: (partition: Partition) => void
  readonly isListening: (partition: Partition) => boolean
}

export class WatchRegistry {
  readonly #states = new Map<Partition, PartitionState>()
  readonly #options: WatchRegistryOptions
  #timer: NodeJS.Timeout | undefined
  #count = 0

  constructor(options: WatchRegistryOptions) {
    this.#options = options
  }

  /** Registers a watch, or fires it immediately if its key may have changed since `baseVersion`. */
  arm(request: WatchRequest, baseVersion: bigint): void {
    const partition = partitionOf(request.key)
    const key = Bytes.toLatin1(request.key)
    const state = this.#stateFor(partition)
    if (state.entries.size === 0) {
      state.polledVersion = baseVersion
      state.external = new RecentCommits(baseVersion)
    }
    if (state.local.mayHaveWritten(key, baseVersion) || state.external.mayHaveWritten(key, baseVersion)) {
      return request.fire()
    }
    const entry: ArmedWatch = { request, baseVersion }
    const entries = state.entries.get(key)
    if (entries === undefined) state.entries.set(key, new Set([entry]))
    else entries.add(entry)
    this.#count++
    request.isReliable = true
    request.onCancel = () => this.#remove(state, key, entry)
    this.#options.subscribe(partition)
    if (this.#timer === undefined) this.#schedule()
    if (state.entries.size === 1 && this.#options.isListening(partition)) this.poll(partition)
  }

  /** Records a commit of this backend layer and fires the watches on the keys that it wrote. */
  recordLocalCommit(partition: Partition, version: bigint, rwSets: ReadonlyArray<ReadWriteSet>): void {
    const state = this.#stateFor(partition)
    const keys: Array<string> = []
    const ranges: Array<StringRange> = []
    for (const { clears, points, versionstamped } of rwSets) {
      for (const key of points.keys()) keys.push(key)
      for (const mutation of versionstamped) {
        if (mutation.op === "versionstampedValue") keys.push(Bytes.toLatin1(mutation.key))
      }
      for (const { begin, end } of clears) ranges.push({ begin: Bytes.toLatin1(begin), end: Bytes.toLatin1(end) })
    }
    const event = { version, keys, ranges }
    state.local.add(event)
    this.#fireMatching(state, event)
  }

  /** Polls a partition's conflict log for external commits. Does nothing if the partition has no watches. */
  poll(partition: Partition): void {
    const state = this.#states.get(partition)
    if (state === undefined || state.entries.size === 0) return
    if (state.isPolling) {
      state.needsRepoll = true
      return
    }
    state.isPolling = true
    state.needsRepoll = false
    const { external, polledVersion } = state
    this.#options.readChanges(partition, polledVersion).then(
      (changes) => {
        state.isPolling = false
        if (state.external === external) this.#applyChanges(state, changes)
        if (state.needsRepoll || state.external !== external) this.poll(partition)
      },
      () => {
        // The timer retries the poll.
        state.isPolling = false
      }
    )
  }

  /** The partitions that have at least one watch. */
  get partitions(): ReadonlyArray<Partition> {
    return Array.from(this.#states.values()).filter(({ entries }) => entries.size > 0).map(({ partition }) => partition)
  }

  close(failure: BackendError): void {
    clearTimeout(this.#timer)
    this.#timer = undefined
    for (const state of this.#states.values()) {
      for (const entries of Array.from(state.entries.values())) {
        for (const { request } of Array.from(entries)) {
          request.onCancel?.()
          request.fail(failure)
        }
      }
    }
  }

  #applyChanges(state: PartitionState, { events, isComplete, newestVersion }: ExternalChanges): void {
    if (newestVersion > state.polledVersion) state.polledVersion = newestVersion
    if (!isComplete) {
      state.external = new RecentCommits(state.polledVersion)
      for (const [key, entries] of Array.from(state.entries)) {
        for (const entry of Array.from(entries)) this.#fire(state, key, entry)
      }
      return
    }
    for (const event of events) {
      state.external.add(event)
      this.#fireMatching(state, event)
    }
  }

  #fireMatching(state: PartitionState, event: CommitEvent): void {
    if (state.entries.size === 0) return
    const fireKey = (key: string) => {
      const entries = state.entries.get(key)
      if (entries === undefined) return
      for (const entry of Array.from(entries)) {
        if (entry.baseVersion < event.version) this.#fire(state, key, entry)
      }
    }
    for (const key of event.keys) fireKey(key)
    for (const { begin, end } of event.ranges) {
      for (const key of Array.from(state.entries.keys())) if (begin <= key && key < end) fireKey(key)
    }
  }

  #fire(state: PartitionState, key: string, entry: ArmedWatch): void {
    this.#remove(state, key, entry)
    entry.request.fire()
  }

  #remove(state: PartitionState, key: string, entry: ArmedWatch): void {
    const entries = state.entries.get(key)
    if (entries === undefined || !entries.delete(entry)) return
    if (entries.size === 0) state.entries.delete(key)
    if (--this.#count > 0) return
    clearTimeout(this.#timer)
    this.#timer = undefined
  }

  #stateFor(partition: Partition): PartitionState {
    let state = this.#states.get(partition)
    if (state === undefined) {
      state = {
        partition,
        entries: new Map(),
        local: new RecentCommits(-1n),
        external: new RecentCommits(-1n),
        polledVersion: 0n,
        isPolling: false,
        needsRepoll: false
      }
      this.#states.set(partition, state)
    }
    return state
  }

  /** Adjusts the poll interval after notifications became available or unavailable. */
  onListenerStatusChange(): void {
    if (this.#timer !== undefined) this.#schedule()
  }

  /** Restarts the poll timer (invariant 3). */
  #schedule(): void {
    clearTimeout(this.#timer)
    const needsFallback = this.partitions.some((partition) => !this.#options.isListening(partition))
    this.#timer = setTimeout(() => {
      for (const partition of this.partitions) this.poll(partition)
      this.#schedule()
    }, needsFallback ? FALLBACK_POLL_INTERVAL_MILLIS : LISTENING_POLL_INTERVAL_MILLIS)
  }
}
