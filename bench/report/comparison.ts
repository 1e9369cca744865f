import { type CaseResult, EFFECT_DGEN, type Row } from "../support/benchmark.ts"
import { median } from "../support/statistics.ts"

export interface Comparison {
  readonly rival: string
  /** The median of effect-dgen, divided by that of the rival. */
  readonly ratio: number
  /** Two contenders are level if the ranges of their rounds overlap. */
  readonly verdict: "faster" | "level" | "slower"
}

export const ratesOf = (row: Row): Array<number> => row.rounds.map((round) => round.rate)

/** What an operation costs PostgreSQL, with the words for it in a sentence and above a column. */
export const COSTS = [
  { field: "databaseMicros", noun: "the database CPU", heading: "Database CPU, µs" },
  { field: "walBytes", noun: "the WAL", heading: "WAL, bytes" }
] as const

export type Cost = typeof COSTS[number]["field"]

/** Is empty for a contender that does not use PostgreSQL. */
export const costsOf = (row: Row, cost: Cost): Array<number> => row.rounds.flatMap((round) => round[cost] ?? [])

export const isOurs = (row: Row): boolean => row.contender === EFFECT_DGEN.title

const compareBy = (rows: ReadonlyArray<Row>, valuesOf: (row: Row) => Array<number>, better: "higher" | "lower") => {
  const measured = rows.filter((row) => valuesOf(row).length > 0)
  const ours = measured.filter(isOurs).flatMap(valuesOf)
  if (ours.length === 0) return []
  const verdictOn = (theirs: ReadonlyArray<number>): Comparison["verdict"] => {
    const isHigher = Math.min(...ours) > Math.max(...theirs)
    if (!isHigher && Math.max(...ours) >= Math.min(...theirs)) return "level"
    return isHigher === (better === "higher") ? "faster" : "slower"
  }
  return measured
    .filter((row) => !isOurs(row))
    .map((row): Comparison => ({
      rival: row.contender,
      ratio: median(ours) / median(valuesOf(row)),
      verdict: verdictOn(valuesOf(row))
    }))
    .sort((a, b) => better === "higher" ? a.ratio - b.ratio : b.ratio - a.ratio)
}

/** Compares the rate of effect-dgen with that of each other contender that has a result, beginning with the fastest. */
export const compare = ({ rows }: CaseResult): Array<Comparison> => compareBy(rows, ratesOf, "higher")

/** Compares a cost in the same way, beginning with the cheapest rival. The verdict "faster" means a lower cost. */
export const compareCosts = ({ rows }: CaseResult, cost: Cost): Array<Comparison> =>
  compareBy(rows, (row) => costsOf(row, cost), "lower")

export const formatRatio = (ratio: number): string =>
  `${ratio < 0.01 ? Number(ratio.toPrecision(1)) : ratio.toFixed(ratio < 2 ? 2 : 1)}×`
