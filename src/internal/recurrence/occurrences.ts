/**
 * The times at which something recurs. Everything that walks a schedule walks it by its `next` alone, so whoever asks
 * for the next tick, for the latest one, or for all in between gets one answer.
 *
 * Ticks of a period are counted from its first time, and do not drift. Ticks of a cron expression are found on the wall
 * clock of its zone:
 *
 * 1. An expression whose hours go on (a star, a stepped star, all hours) has a tick whenever the wall shows a time that
 *    it names: in a repeated hour twice, in a skipped one never.
 * 2. An expression with hours of its own has one tick for each wall time that it names. One that the wall shows twice is
 *    the first of the two, unless `onOverlap` says otherwise; those that the wall skips are one tick, at the moment when
 *    the clock is put forward, unless `onGap` says otherwise.
 */
import * as Effect from "effect/Effect"
import { type CronFields, nextWallTime } from "./calendar.ts"
import { DAY_MILLIS, findTransition, type ZoneOffset } from "./timeZone.ts"

export interface RecurrenceRule {
  /** The first tick after a time, in milliseconds since 1970; `undefined` when none ever comes. */
  readonly next: (afterMillis: number) => number | undefined
}

/** A tick each so many milliseconds, from a first one on: that and all later ones are ticks. */
export const fixedInterval = (firstMillis: number, periodMillis: number): RecurrenceRule => ({
  next: (afterMillis) =>
    firstMillis + Math.max(0, Math.floor((afterMillis - firstMillis) / periodMillis) + 1) * periodMillis
})

/** What happens to the wall times of an expression with hours of its own where the clock is changed. */
export interface DstPolicy {
  readonly onOverlap: "earlier" | "later" | "both"
  readonly onGap: "run" | "skip"
}

/** So much of the calendar is walked at once: changes of a zone lie further apart than this. */
const STEP_MILLIS = DAY_MILLIS

/** Where the search goes on after a tick that is none because its wall time is shown twice, or `undefined` if it is one. */
const skipRepeatedTime = (
  offsetAt: ZoneOffset,
  onOverlap: DstPolicy["onOverlap"],
  occurrence: number,
  offset: number
): number | undefined => {
  if (onOverlap === "both") return undefined
  const otherOffset = onOverlap === "earlier" ? offsetAt(occurrence - STEP_MILLIS) : offsetAt(occurrence + STEP_MILLIS)
  const shift = Math.abs(otherOffset - offset)
  const isEarlier = onOverlap === "earlier"
  // only a clock that is put back shows a time twice
  if (isEarlier ? otherOffset <= offset : otherOffset >= offset) return undefined
  const duplicate = isEarlier ? occurrence - shift : occurrence + shift
  if (offsetAt(duplicate) !== otherOffset) return undefined
  const transition = findTransition(offsetAt, Math.min(duplicate, occurrence), Math.max(duplicate, occurrence))!
  return isEarlier ? transition + shift : transition
}

/** The ticks of an expression; `changes` only if it has hours of its own. */
export const cronRecurrence = (fields: CronFields, offsetAt: ZoneOffset, dstPolicy: DstPolicy | undefined): RecurrenceRule => ({
  next: (afterMillis) => {
    // the first moment that can be a tick, and a moment from which on the offset is known, one before it at first: the
    // first moment can be that of a change
    let from = Math.floor(afterMillis / 1_000) * 1_000 + 1_000
    let since = from - 1_000
    for (;;) {
      const offset = offsetAt(since)
      const wallTime = nextWallTime(fields, from + offset)
      if (wallTime === undefined) return undefined
      const occurrence = wallTime - offset
      const until = since + STEP_MILLIS
      const transition = findTransition(offsetAt, since, until)
      if (occurrence < (transition ?? until)) {
        const resumeAt = dstPolicy === undefined ? undefined : skipRepeatedTime(offsetAt, dstPolicy.onOverlap, occurrence, offset)
        if (resumeAt === undefined) return occurrence
        from = resumeAt
        since = resumeAt
      } else if (transition !== undefined) {
        // the wall goes on somewhere else: what it skips ends there
        if (dstPolicy?.onGap === "run" && wallTime < transition + offsetAt(transition)) return transition
        from = transition
        since = transition
      } else {
        // nothing before the tick can be one, whatever becomes of the offset: no change moves the wall by two days
        from = Math.max(until, occurrence - 2 * STEP_MILLIS)
        since = from
      }
    }
  }
})

/** Nothing is looked for further back: the widest gap between two ticks is that of 29 February on a day of the week. */
const MAX_LOOKBACK_MILLIS = 41 * 366 * DAY_MILLIS

/**
 * The latest tick up to a time, itself included; `undefined` if there is none. It is found fastest when it lies about
 * `guessMillis` back.
 */
export const latestOccurrence = ({ next }: RecurrenceRule, upToMillis: number, guessMillis = 1_000): number | undefined => {
  const isPast = (occurrence: number | undefined): occurrence is number => occurrence !== undefined && occurrence <= upToMillis
  let lookback = guessMillis
  while (!isPast(next(upToMillis - lookback))) {
    if (lookback > MAX_LOOKBACK_MILLIS) return undefined
    lookback *= 2
  }
  let occurrence = next(upToMillis - lookback)!
  let upperBound = upToMillis
  while (isPast(next(occurrence))) {
    const middle = Math.floor((occurrence + upperBound) / 2)
    const later = next(middle)
    if (isPast(later)) occurrence = later
    else upperBound = middle
  }
  return occurrence
}

/** The ticks after a time up to another, at most so many of them, the first ones. */
export const occurrencesBetween = (
  { next }: RecurrenceRule,
  afterMillis: number,
  upToMillis: number,
  limit: number
): ReadonlyArray<number> => {
  const occurrences: Array<number> = []
  let occurrence = next(afterMillis)
  while (occurrence !== undefined && occurrence <= upToMillis && occurrences.length < limit) {
    occurrences.push(occurrence)
    occurrence = next(occurrence)
  }
  return occurrences
}

/** So many steps are taken at once: others get their turn between them. */
const STEPS_PER_YIELD = 200

/**
 * From where on there are at most so many ticks up to a time: `afterMillis`, or the last tick before the latest ones.
 */
export const catchUpStart = Effect.fnUntraced(function*(
  recurrence: RecurrenceRule,
  afterMillis: number,
  upToMillis: number,
  limit: number
) {
  let reached = afterMillis
  for (let i = 0; i <= limit; i++) {
    if (i % STEPS_PER_YIELD === STEPS_PER_YIELD - 1) yield* Effect.yieldNow
    const next = recurrence.next(reached)
    if (next === undefined || next > upToMillis) return afterMillis
    reached = next
  }
  let occurrence = latestOccurrence(recurrence, upToMillis)!
  let gap = 1_000
  for (let i = 0; i < limit; i++) {
    if (i % STEPS_PER_YIELD === STEPS_PER_YIELD - 1) yield* Effect.yieldNow
    const before = latestOccurrence(recurrence, occurrence - 1, gap)!
    gap = occurrence - before
    occurrence = before
  }
  return occurrence
})

/** Clocks that differ by so much are usual: nobody's is called wrong for it. */
export const MAX_CLOCK_SKEW_MILLIS = 60_000

/**
 * Whether a next tick that was stored lies further ahead than the schedule can reach from now: it was stored by a clock
 * that was wrong, or this one is.
 */
export const exceedsClockSkew = ({ next }: RecurrenceRule, storedMillis: number, nowMillis: number): boolean => {
  const furthest = next(nowMillis + MAX_CLOCK_SKEW_MILLIS)
  return furthest === undefined || storedMillis > furthest
}
