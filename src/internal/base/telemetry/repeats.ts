/**
 * Turns a repeated warning or error into a few log entries and a count. Entries form a _group_ if their texts are equal apart
 * from ids and numbers, and their errors have the same types and were created at the same places.
 *
 * Owner: the tenant layers that share a clock. When the last one closes, the pending counts are written.
 *
 * 1. The first entries of a group are written. After them, an entry is written if its error has a new message, up to a limit,
 *    because a message can contain ids.
 * 2. Every other entry is counted in exactly one summary, which a timer writes. That timer does not keep a process alive.
 * 3. Memory is bounded. A group that must make room for another writes its summary first.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { getOrCreate } from "../collections/getOrCreate.ts"
import { systemClock } from "../platform/effectInternals.ts"
import { monotonicMillis } from "../time/clock.ts"
import { setUnreferencedTimeout } from "../time/sharedTimers.ts"
import { areSimilar, wordsOf } from "./fingerprint.ts"

const MAX_GROUPS = 500

/** Number of a group's messages that are written although they differ only in ids. */
const MAX_SIMILAR_MESSAGES = 5

/** Number of different messages that a group writes in total. */
const MAX_MESSAGES = 20

const FIRST_SUMMARY_MILLIS = 10_000
const SUMMARY_INTERVAL_MILLIS = 60_000

/** A group without an entry for this long starts afresh. It exceeds the longest default delay between a server's retries. */
const QUIET_MILLIS = 300_000

export interface Occurrence {
  readonly group: string
  /** The message of the entry's error, or an empty string. */
  readonly message: string
  /** Number of the group's first entries that are written whatever their message. */
  readonly firstEntries: number
  /** The id by which the entry can be found if it is written. */
  readonly id: string
  /** Writes a summary, with this entry as its example. */
  readonly summarize: (count: number) => void
}

const countMessages = (entries: ReadonlyArray<{ readonly message: string }>): number =>
  new Set(entries.map(({ message }) => message)).size

class Group {
  lastSeenMillis = 0
  readonly #written: Array<{ readonly message: string; readonly words: ReadonlyArray<string>; readonly id: string }> =
    []
  #pending: { count: number; example: Occurrence; readonly cancel: () => void } | undefined
  #summaryMillis = FIRST_SUMMARY_MILLIS

  add(occurrence: Occurrence, clock: Clock.Clock): string | undefined {
    const { firstEntries, id, message } = occurrence
    const words = wordsOf(message)
    const equal = this.#written.find((entry) => entry.message === message)
    const similar = this.#written.filter((entry) => areSimilar(entry.words, words))
    const hasRoom = countMessages(similar) < MAX_SIMILAR_MESSAGES && countMessages(this.#written) < MAX_MESSAGES
    const isNews = equal === undefined && hasRoom
    if (isNews || this.#written.length < firstEntries) {
      this.#written.push({ message, words, id })
      return undefined
    }
    this.#pending ??= {
      count: 0,
      example: occurrence,
      cancel: setUnreferencedTimeout(clock, this.#summaryMillis, () => this.flush())
    }
    this.#pending.count++
    if (similar.length === 0) this.#pending.example = occurrence
    const closest = equal ?? similar[0] ?? this.#written[0]!
    return closest.id
  }

  flush(): void {
    if (this.#pending === undefined) return
    const { cancel, count, example } = this.#pending
    this.#pending = undefined
    this.#summaryMillis = SUMMARY_INTERVAL_MILLIS
    cancel()
    example.summarize(count)
  }
}

class Groups {
  layerCount = 0
  readonly #clock: Clock.Clock
  /** From least to most recently seen. */
  readonly #byKey = new Map<string, Group>()

  constructor(clock: Clock.Clock) {
    this.#clock = clock
  }

  add(occurrence: Occurrence): string | undefined {
    const nowMillis = monotonicMillis(this.#clock)
    for (const [key, oldest] of this.#byKey) {
      if (this.#byKey.size <= MAX_GROUPS && nowMillis - oldest.lastSeenMillis < QUIET_MILLIS) break
      this.#byKey.delete(key)
      oldest.flush()
    }
    const group = this.#byKey.get(occurrence.group) ?? new Group()
    this.#byKey.delete(occurrence.group)
    this.#byKey.set(occurrence.group, group)
    group.lastSeenMillis = nowMillis
    return group.add(occurrence, this.#clock)
  }

  clear(): void {
    for (const group of this.#byKey.values()) group.flush()
    this.#byKey.clear()
  }
}

const groupsByClock = new WeakMap<Clock.Clock, Groups>()

const groupsOf = (clock: Clock.Clock): Groups => getOrCreate(groupsByClock, clock, () => new Groups(clock))

/**
 * Returns `undefined` if the entry must be written. Otherwise counts it, and returns the id of the entry that it
 * repeats. Unless `clock` belongs to a tenant layer, the system clock times the summary: handlers and workflows have
 * clocks of their own, on which no timer may run.
 */
export const countIfRepeated = (clock: Clock.Clock, occurrence: Occurrence): string | undefined =>
  groupsOf(groupsByClock.has(clock) ? clock : systemClock).add(occurrence)

/** Times the summaries with the current clock, and writes the pending ones when the last such scope closes. */
export const summarizeRepeats: Effect.Effect<unknown, never, Scope.Scope> = Clock.clockWith((clock) => {
  const groups = groupsOf(clock)
  const leave = () => {
    groups.layerCount--
    if (groups.layerCount === 0) groups.clear()
  }
  return Effect.acquireRelease(Effect.sync(() => groups.layerCount++), () => Effect.sync(leave))
})
