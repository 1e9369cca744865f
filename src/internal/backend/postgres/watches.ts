/**
 * The watches of a layer.
 *
 * Owner: the layer. A watch has a base: the version of which its transaction saw, or wrote, the key's value.
 *
 * 1. A watch fires at the first commit above its base that wrote its key. This layer's own commits are told here as they are
 *    answered; those of others are looked for in the lane's log, in which all of them are, in order.
 * 2. Of both, the latest are remembered, for watches whose base is older. A watch whose base is older than what is remembered
 *    fires at once: to fire without a change is allowed.
 * 3. It is looked when a notification comes, after connecting to hear them, and by a timer behind: in a quiet store one small
 *    query a lane each `QUIET_MILLIS`. While nothing can be heard the timer is quick.
 * 4. An entry is taken out before its watch is told, so each is told once.
 */
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { type Partition, partitionOf } from "./partitions.ts"
import type { ReadWriteSet } from "./writeSet.ts"

/** How late the commit of a process is seen that died before it could tell of it. */
const LISTENING_POLL_INTERVAL_MILLIS = 30_000

/** How late a commit of another process is seen while nothing can be heard. */
const FALLBACK_POLL_INTERVAL_MILLIS = 250

/** So many commits of a lane are remembered. */
const MAX_RECENT_COMMITS = 256

interface StringRange {
  readonly begin: string
  readonly end: string
}

/** What a commit wrote. */
interface CommitEvent {
  readonly version: bigint
  readonly keys: ReadonlyArray<string>
  readonly ranges: ReadonlyArray<StringRange>
}

interface ArmedWatch {
  readonly request: WatchRequest
  readonly baseVersion: bigint
}

/** The events of one kind, own or others', that are remembered: all above `floor`. */
class RecentCommits {
  readonly events: Array<CommitEvent> = []
  completeAbove: bigint

  constructor(floor: bigint) {
    this.completeAbove = floor
  }

  add(event: CommitEvent): void {
    this.events.push(event)
    if (this.events.length > MAX_RECENT_COMMITS) this.completeAbove = this.events.shift()!.version
  }

  /** Whether a key was written, or may have been, after a version. */
  mayHaveWritten(key: string, baseVersion: bigint): boolean {
    return baseVersion < this.completeAbove || this.events.some((event) => event.version > baseVersion && writesKey(event, key))
  }
}

const writesKey = ({ keys, ranges }: CommitEvent, key: string): boolean =>
  keys.includes(key) || ranges.some(({ begin, end }) => begin <= key && key < end)

interface PartitionState {
  readonly partition: Partition
  readonly entries: Map<string, Set<ArmedWatch>>
  readonly local: RecentCommits
  /** Of others: those up to its `seen` have been looked at. */
  external: RecentCommits
  polledVersion: bigint
  isPolling: boolean
  needsRepoll: boolean
}

/** What others committed in a lane. */
export interface ExternalChanges {
  readonly newestVersion: bigint
  /** Whether nothing since the last look is missing. */
  readonly isComplete: boolean
  readonly events: ReadonlyArray<CommitEvent>
}

/** What the watches ask of the layer. */
export interface WatchRegistryOptions {
  readonly readChanges: (partition: Partition, since: bigint) => Promise<ExternalChanges>
  /** Sees to it that notifications of a lane are heard; `looked` is called each time from when on they are. */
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

  /** Arms a watch. */
  arm(request: WatchRequest, baseVersion: bigint): void {
    const partition = partitionOf(request.key)
    const key = Bytes.toText(request.key)
    const state = this.#stateFor(partition)
    if (state.entries.size === 0) {
      state.polledVersion = baseVersion
      state.external = new RecentCommits(baseVersion)
    }
    if (state.local.mayHaveWritten(key, baseVersion) || state.external.mayHaveWritten(key, baseVersion)) return request.fire()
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

  /** This layer has committed. */
  recordLocalCommit(partition: Partition, version: bigint, rwSets: ReadonlyArray<ReadWriteSet>): void {
    const state = this.#stateFor(partition)
    const keys: Array<string> = []
    const ranges: Array<StringRange> = []
    for (const { clears, points, versionstamped } of rwSets) {
      for (const key of points.keys()) keys.push(key)
      for (const mutation of versionstamped) if (mutation.op === "versionstampedValue") keys.push(Bytes.toText(mutation.key))
      for (const { begin, end } of clears) ranges.push({ begin: Bytes.toText(begin), end: Bytes.toText(end) })
    }
    const event = { version, keys, ranges }
    state.local.add(event)
    this.#fireMatching(state, event)
  }

  /** Looks for what others committed in a lane, unless nobody waits for it. */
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
        // the timer looks again
        state.isPolling = false
      }
    )
  }

  /** The lanes that somebody waits for. */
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

  /** Nothing is heard any more, or all is again. */
  onListenerStatusChange(): void {
    if (this.#timer !== undefined) this.#schedule()
  }

  /** See (3). */
  #schedule(): void {
    clearTimeout(this.#timer)
    const needsFallback = this.partitions.some((partition) => !this.#options.isListening(partition))
    this.#timer = setTimeout(() => {
      for (const partition of this.partitions) this.poll(partition)
      this.#schedule()
    }, needsFallback ? FALLBACK_POLL_INTERVAL_MILLIS : LISTENING_POLL_INTERVAL_MILLIS)
  }
}
