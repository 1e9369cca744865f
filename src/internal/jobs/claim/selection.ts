/**
 * Chooses the jobs of one claim, so that the concurrency keys of a type share a worker's free slots fairly. If one
 * customer adds a million jobs and another then adds one, that job does not wait for the million.
 *
 * There can be too many keys to read them all. For each _level_ (one priority within a _lane_, such as new or retried
 * jobs), the store therefore has a _ready marker_ for each key that may have due jobs there. Claims walk these markers
 * in a circle (`KeyRing`), and each continues where the last has ended. A claim _visits_ only a few keys: it reads
 * their due jobs, running counts and limits (`QueueVisit`). A visited queue at its place in a ring is a `Stop`. The
 * claim then fills the slots one by one from these stops.
 *
 * Owner: the claim, which discards the selection when its transaction ends.
 *
 * 1. For each slot, every lane proposes a job of its highest priority, and `LaneShares` chooses the lane that is
 *    furthest below its share of the slots.
 * 2. Within a level, the slot goes to the queue with the fewest running jobs among those that the claim has visited,
 *    and among equal ones to the first in the ring. With plain round-robin, a key with slow jobs would come to hold
 *    every slot.
 * 3. A few slots go by round-robin instead, or a key would wait for as long as one of its jobs runs while other keys
 *    have none.
 * 4. A claim visits `VISITS` keys of a level, and more only if they lack jobs. Its cost therefore depends neither on a
 *    backlog nor on the number of keys, apart from ready markers that it removes, which no later claim sees again.
 */
import * as Effect from "effect/Effect"
import type * as Random from "effect/Random"
import type * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { type Lane, LANES, LaneShares } from "../definition/lanes.ts"
import { type Level, toLevel } from "../definition/layout.ts"
import { compareClaimOrder, elementToMapKey, type JobScope } from "../definition/model.ts"
import type { ClaimHistory } from "../maintenance/claimHistory.ts"
import { ReadyMarkers } from "../storage/readyKeys.ts"
import { KeyRing, positionAt, type Stop } from "./keyRing.ts"
import type { QueueEntry } from "./queueCursor.ts"
import { QueueVisit } from "./queueVisit.ts"

/** The number of keys of a level that a claim visits at first. */
export const VISITS = 8

/** The number of keys after which a claim ends, so that it stays short. */
const MAX_VISITS = 512

/** The chance that a slot goes by round-robin, per competing queue beyond the first: 3/32 with four queues. */
const ROUND_ROBIN_PROBABILITY = 1 / 32

/** A job that the selection has chosen. */
export interface Choice {
  readonly visit: QueueVisit
  readonly entry: QueueEntry
  /** Whether it has got its slot by round-robin, although another queue had fewer running jobs. */
  readonly isRoundRobin: boolean
}

/**
 * The queues from which a lane could start its next job. `priority` and `scheduledAt` are those of the most urgent job.
 */
interface Proposal extends Level {
  readonly scheduledAt: number
  readonly ring: KeyRing | undefined
  readonly stops: ReadonlyArray<Stop>
}

const toProposal = (lane: Lane, ring: KeyRing | undefined, stops: ReadonlyArray<Stop>): Proposal => {
  const heads = stops.map(({ visit }) => visit.cursor.head(lane)!)
  const { priority, scheduledAt } = heads.reduce((a, b) => compareClaimOrder(b, a) < 0 ? b : a)
  return { lane, priority, scheduledAt, ring, stops: stops.filter((_, n) => heads[n]!.priority === priority) }
}

/** What the selection needs of its claim. */
export interface SelectionRules {
  readonly history: ClaimHistory
  readonly shares: LaneShares
  readonly random: Random.Random
  /** The latest due time to claim, if the caller has given one instead of the current time. */
  readonly fixedDueAt: number | undefined
  /** Whether any key may have stored limits that override those of the job type. */
  readonly hasKeyLimits: boolean
  /** The number of slots that may go by round-robin. */
  readonly roundRobinSlots: number
  /** Reads the first page of a queue from which about `count` jobs will be chosen. */
  readonly open: (visit: QueueVisit, count: number) => Effect.Effect<void>
  /** Returns the page size for finding `count` further jobs. */
  readonly pageRows: (count: number) => number
  /** Whether the claim still takes jobs from a lane. It does not once the type's rate limit is used up, for example. */
  readonly isLaneOpen: (lane: Lane) => boolean
  /** Returns `false` for a job that another fiber is claiming, or that is left to other workers. */
  readonly isAvailable: (entry: QueueEntry) => boolean
}

/** The rings of one lane, from the highest priority down. */
interface LaneRings {
  readonly lane: Lane
  readonly rings: Array<KeyRing>
  /** The key from which the ready markers of lower priorities are still unread, or `undefined` if there are none. */
  begin: Uint8Array | undefined
}

export class Selection {
  /** The visits of concurrency keys. */
  readonly visits = new Map<string, QueueVisit>()
  readonly #jobScope: JobScope
  readonly #rules: SelectionRules
  /** The one queue of all jobs without a concurrency key. It has no ready markers. */
  readonly #unkeyed: QueueVisit
  readonly #lanes: ReadonlyArray<LaneRings>
  /** The visits whose jobs and limits have not been read yet. */
  #unreadVisits: Array<QueueVisit> = []
  #hasUnkeyedCount = false
  #roundRobinSlots: number
  #lastVisit: QueueVisit | undefined
  /** Whether the claim has ended because it has visited too many keys. */
  isCutShort = false

  /** The cursor of `unkeyed` must have been filled. Without `hasKeys`, the selection reads no ready markers. */
  constructor(jobScope: JobScope, rules: SelectionRules, unkeyed: QueueVisit, hasKeys: boolean) {
    const readyMarkers = ReadyMarkers.of(jobScope.keys)
    this.#jobScope = jobScope
    this.#rules = rules
    this.#unkeyed = unkeyed
    this.#roundRobinSlots = rules.roundRobinSlots
    this.#lanes = LANES.map((lane, number) => ({
      lane,
      rings: [],
      begin: hasKeys ? readyMarkers.bounds({ within: [number] }).begin : undefined
    }))
  }

  /** Chooses the next job, and counts it as started. `wanted` is the number of jobs that the claim still lacks. */
  *next(wanted: number): Effect.fn.Return<Choice | undefined> {
    for (;;) {
      if (this.#lastVisit?.cursor.needsFill) yield* this.#lastVisit.cursor.fill(this.#rules.pageRows(wanted))
      const lanes = this.#lanes.filter(({ lane }) => this.#rules.isLaneOpen(lane))
      const unread = lanes.filter((lane) => this.#needsReadyMarkers(lane))
      if (unread.length > 0) {
        this.isCutShort = this.visits.size >= MAX_VISITS &&
          unread.some((lane) => this.#findRingsToExtend(lane).length > 0)
        if (this.isCutShort) return undefined
        yield* this.#readReadyMarkers(unread, wanted)
        continue
      }
      const proposals = lanes.flatMap((lane) => this.#propose(lane) ?? []).sort(compareClaimOrder)
      const proposal = this.#rules.shares.choose(proposals)
      if (proposal === undefined) return undefined
      const choice = this.#take(proposal)
      if (choice !== undefined) return choice
    }
  }

  /** Takes back the counts of a job that has not started. */
  cancel({ entry, visit }: Choice): void {
    visit.count(entry.lane, -1)
    this.#rules.shares.slots[entry.lane]--
  }

  /** Records where the next claim continues. */
  savePositions(): void {
    const rings = this.#lanes.flatMap(({ rings }) => rings)
    this.#rules.history.setPositions(rings.map((ring) => [ring, ring.nextPosition]))
  }

  // --- choosing ---

  /**
   * Returns whether a queue has a job for a level, and its key's limits leave `room` to start it. Its first job may
   * have a higher priority than the ready marker.
   */
  #canStartJob({ readyMarker, visit }: Stop, { lane, priority }: Level): boolean {
    const head = visit.cursor.head(lane)
    if (head === undefined || visit.room(lane) === 0) return false
    return readyMarker === undefined ? head.priority === priority : head.priority >= priority
  }

  #propose({ lane, rings }: LaneRings): Proposal | undefined {
    const proposals: Array<Proposal> = []
    for (const ring of rings) {
      const stops = ring.stops.filter((stop) => this.#canStartJob(stop, ring))
      if (stops.length > 0) proposals.push(toProposal(lane, ring, stops))
    }
    // In a level that has a ring, the jobs without a key wait for their place in it.
    const head = this.#unkeyed.cursor.head(lane)
    if (head !== undefined && !rings.some(({ priority }) => priority === head.priority)) {
      proposals.push(toProposal(lane, undefined, [{ visit: this.#unkeyed, readyMarker: undefined, isServed: false }]))
    }
    const [first] = proposals.sort(compareClaimOrder)
    // A key is in the ring of each of its priorities, but is served in that of its first job.
    return proposals.find(({ priority, ring }) => priority === first!.priority && ring?.priority === priority) ?? first
  }

  /** Advances the queue that is served next. Returns `undefined` if its job is not available to this claim. */
  #take({ lane, ring, stops }: Proposal): Choice | undefined {
    const { isAvailable, random, shares } = this.#rules
    const fewest = stops.reduce((a, b) => b.visit.running < a.visit.running ? b : a)
    const nextInRing = stops.find(({ isServed }) => !isServed) ?? fewest
    const isRoundRobin = nextInRing.visit.running > fewest.visit.running && this.#roundRobinSlots > 0 &&
      random.nextDoubleUnsafe() < ROUND_ROBIN_PROBABILITY * (Math.min(stops.length, VISITS) - 1)
    const stop = isRoundRobin ? nextInRing : fewest
    const { visit } = stop
    const entry = this.#chooseEntry(visit, lane)
    visit.cursor.advance(entry)
    this.#lastVisit = visit
    if (!isAvailable(entry)) {
      visit.cursor.leave(entry)
      return undefined
    }

    if (isRoundRobin) this.#roundRobinSlots--
    visit.count(entry.lane, 1)
    shares.take(entry.lane)
    stop.isServed = true
    if (ring !== undefined) {
      ring.taken++
      ring.lastServed = stop
    }
    return { visit, entry, isRoundRobin }
  }

  /**
   * Returns a queue's next job for a slot of `lane`. If the key's limit allows only one more start, its lanes alternate
   * instead. With a limit of 1, for example, its new jobs could otherwise keep its retries from ever running.
   */
  #chooseEntry(visit: QueueVisit, lane: Lane): QueueEntry {
    const { history, isLaneOpen, random } = this.#rules
    if (visit.room(lane) > 1) return visit.cursor.head(lane)!
    const heads = LANES.flatMap((lane) => isLaneOpen(lane) && visit.room(lane) > 0 && visit.cursor.head(lane) || [])
    const candidates = heads.filter(({ priority }) => priority >= visit.cursor.head(lane)!.priority).sort(
      compareClaimOrder
    )
    if (candidates.length === 1) return candidates[0]!
    const lastLane = history.lastLaneOf(visit.concurrencyKey!) ??
      candidates[Math.floor(random.nextDoubleUnsafe() * candidates.length)]!.lane
    return new LaneShares(lastLane).choose(candidates)!
  }

  // --- reading ---

  /** Returns the rings that have more ready markers, and no queue that could start a job. */
  #findRingsToExtend({ rings }: LaneRings): ReadonlyArray<KeyRing> {
    return rings.filter((ring) => !ring.isComplete && !ring.stops.some((stop) => this.#canStartJob(stop, ring)))
  }

  /** Returns whether the next lower priority could compete for the lane's next slot. */
  #needsLowerPriority({ begin, lane, rings }: LaneRings): boolean {
    const last = rings.at(-1)
    if (begin === undefined) return false
    if (last === undefined) return true
    if ((this.#unkeyed.cursor.head(lane)?.priority ?? -Infinity) >= last.priority) return false
    return last.isComplete && !last.stops.some((stop) => this.#canStartJob(stop, last))
  }

  #needsReadyMarkers(lane: LaneRings): boolean {
    return this.#needsLowerPriority(lane) || this.#findRingsToExtend(lane).length > 0
  }

  /** Reads further ready markers of some lanes, and then the queues that they name. */
  *#readReadyMarkers(lanes: ReadonlyArray<LaneRings>, wanted: number): Effect.fn.Return<void> {
    yield* allReads(lanes.map((lane) => Effect.gen(() => this.#addRings(lane))))
    const rings = lanes.flatMap((lane) => this.#findRingsToExtend(lane))
    // No earlier claim has left a position in these rings, so they start at a random stop.
    const unplaced = rings.filter((ring) => ring.stops.length === 0 && !this.#rules.history.getPosition(ring))
    const visitOf = (key: Tuple.Element | undefined) => this.#visitOf(key)
    yield* allReads(rings.map((ring) => ring.extend(this.#estimateKeysToVisit(ring, wanted), visitOf)))
    for (const ring of unplaced) ring.rotate(this.#rules.random.nextDoubleUnsafe())
    const visits = this.#unreadVisits
    this.#unreadVisits = []
    const jobsPerQueue = Math.ceil(wanted / visits.length)
    // The running count of the jobs without a key matters only if they compete with keys (invariant 2).
    const needsUnkeyedCount = !this.#hasUnkeyedCount && visits.length > 0 &&
      LANES.some((lane) => this.#unkeyed.cursor.head(lane))
    this.#hasUnkeyedCount ||= needsUnkeyedCount
    yield* allReads([
      needsUnkeyedCount ? this.#unkeyed.readUnkeyedCount() : Effect.void,
      ...visits.flatMap((visit) => [visit.readKey(this.#rules.hasKeyLimits), this.#rules.open(visit, jobsPerQueue)])
    ])
  }

  /** Adds a ring for the lane's next lower priority that has ready markers, if that priority could get a slot. */
  *#addRings(laneRings: LaneRings): Effect.fn.Return<void> {
    const { keys, tx } = this.#jobScope
    const { history, random } = this.#rules
    const readyMarkers = ReadyMarkers.of(keys)
    const { end } = readyMarkers.bounds({ within: [LANES.indexOf(laneRings.lane)] })
    while (this.#needsLowerPriority(laneRings)) {
      const [row] = yield* readyMarkers.range(tx, { begin: laneRings.begin, end, limit: 1, snapshot: true })
      if (row?.key === undefined) {
        laneRings.begin = row && keyAfter(row.rawKey)
        continue
      }
      // A ready marker's first two columns are its lane and its negated priority.
      const level = toLevel(row.key[0], row.key[1])
      const position = history.getPosition(level) ?? positionAt(this.#jobScope, level, random.nextDoubleUnsafe())
      const ring = new KeyRing(this.#jobScope, level, position)
      laneRings.rings.push(ring)
      laneRings.begin = ring.bounds.end
    }
  }

  /** Returns the number of keys that probably have `wanted` more jobs, judging by those that the ring has visited. */
  #estimateKeysToVisit({ stops, taken }: KeyRing, wanted: number): number {
    if (stops.length === 0) return VISITS
    const estimate = taken === 0 ? stops.length : Math.ceil(wanted * stops.length / taken)
    return Math.max(VISITS / 2, Math.min(estimate, MAX_VISITS - this.visits.size))
  }

  #visitOf(concurrencyKey: Tuple.Element | undefined): QueueVisit {
    if (concurrencyKey === undefined) return this.#unkeyed
    const mapKey = elementToMapKey(concurrencyKey)
    let visit = this.visits.get(mapKey)
    if (visit === undefined) {
      visit = new QueueVisit(this.#jobScope, concurrencyKey, this.#rules.fixedDueAt)
      this.visits.set(mapKey, visit)
      this.#unreadVisits.push(visit)
    }
    return visit
  }
}
