// The time axis of an execution's timeline. An execution can sleep for days between steps that take milliseconds, which
// a linear axis would draw at one point. The axis therefore shortens each long *gap*, a time in which no step starts or
// ends, and is linear in the *sections* between those gaps. Positions are percentages of its width.
import { shortAge } from "../../format.ts"

/** A gap is long from this many milliseconds on, if it is also `GAP_RATIO` times as long as all shorter gaps together. */
const MIN_GAP_MILLIS = 10_000
const GAP_RATIO = 4

/** The widths of one long gap, and of all together. */
const GAP_WIDTH = 12
const MAX_GAPS_WIDTH = 40

/** The room for the label of a tick. */
const LABEL_WIDTH = 18

/** Round numbers of milliseconds, seconds, minutes, hours and days. */
const TICK_STEPS = [
  [1, 2, 5, 10, 20, 50, 100, 200, 500],
  [1_000, 60_000].flatMap((unit) => [1, 2, 5, 10, 20, 30].map((count) => count * unit)),
  [1, 2, 6, 12, 24, 48, 120, 240, 720, 2_400, 24_000].map((hours) => hours * 3_600_000)
].flat()

/** An instant and its position. The axis is linear from one to the next. */
interface Point {
  readonly at: number
  readonly left: number
}

/** A tick at a section's start has the time since the axis's start. A minor one has the time since its section's start. */
export interface Tick {
  readonly left: number
  readonly label: string
  readonly isMinor: boolean
}

export interface TimeAxis {
  readonly position: (at: number) => number
  readonly ticks: ReadonlyArray<Tick>
  /** The long gaps, each as its left and right end. */
  readonly gaps: ReadonlyArray<readonly [left: number, right: number]>
}

/** Divides sorted instants at their long gaps, and returns the first and last instant of each section. */
const toSections = (instants: ReadonlyArray<number>): Array<[start: number, end: number]> => {
  const lengths = instants.slice(1).map((at, index) => at - instants[index]!).sort((a, b) => a - b)
  let shorter = 0
  const longFrom = lengths.find((length) => {
    const isLong = shorter > 0 && length >= Math.max(MIN_GAP_MILLIS, GAP_RATIO * shorter)
    shorter += length
    return isLong
  }) ?? Infinity
  const sections: Array<[number, number]> = []
  for (const at of instants) {
    const last = sections.at(-1)
    if (last !== undefined && at - last[1] < longFrom) last[1] = at
    else sections.push([at, at])
  }
  return sections
}

const formatOffset = (millis: number): string => {
  if (millis === 0) return "0"
  return millis < 1_000 ? `${Math.round(millis)} ms` : shortAge(millis)
}

/** `points` has the start and the end of each section. Ticks that would overlap an earlier one of the list are left out. */
const toTicks = (points: ReadonlyArray<Point>, widthPerMilli: number): ReadonlyArray<Tick> => {
  const step = TICK_STEPS.find((millis) => millis * widthPerMilli >= LABEL_WIDTH) ?? Infinity
  const origin = points[0]!.at
  const starts = points.filter((_, index) => index % 2 === 0)
  const major = [points[0]!, points.at(-1)!, ...starts]
    .map(({ at, left }) => ({ left, label: formatOffset(at - origin), isMinor: false }))
  const minor = starts.flatMap(({ at, left }, section) =>
    Array.from({ length: (points[2 * section + 1]!.at - at) / step }, (_, index) => ({
      left: left + (index + 1) * step * widthPerMilli,
      label: (section === 0 ? "" : "+") + formatOffset((index + 1) * step),
      isMinor: true
    }))
  )
  const ticks: Array<Tick> = []
  for (const tick of [...major, ...minor]) {
    if (ticks.every(({ left }) => Math.abs(left - tick.left) >= LABEL_WIDTH)) ticks.push(tick)
  }
  return ticks
}

/** Returns the axis from `start` to the latest of `instants`. Earlier instants, as from a wrong clock, are placed at `start`. */
export const makeTimeAxis = (start: number, instants: ReadonlyArray<number>): TimeAxis => {
  const sections = toSections([start, ...instants.filter((at) => at > start)].sort((a, b) => a - b))
  const gapCount = sections.length - 1
  const gapWidth = Math.min(GAP_WIDTH, MAX_GAPS_WIDTH / gapCount)
  const linearMillis = sections.reduce((sum, [first, last]) => sum + last - first, 0)
  const widthPerMilli = (100 - gapCount * gapWidth) / Math.max(1, linearMillis)
  const points: Array<Point> = []
  for (const [first, last] of sections) {
    const left = points.length === 0 ? 0 : points.at(-1)!.left + gapWidth
    points.push({ at: first, left }, { at: last, left: left + (last - first) * widthPerMilli })
  }
  return {
    position: (at) => {
      const point = points.findLast((point) => point.at <= at)
      return point === undefined ? 0 : point.left + (at - point.at) * widthPerMilli
    },
    ticks: toTicks(points, widthPerMilli),
    gaps: sections.slice(1).map((_, index) => [points[2 * index + 1]!.left, points[2 * index + 2]!.left])
  }
}
