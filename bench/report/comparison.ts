import { type CaseResult, EFFECT_DGEN, type Row } from "../support/benchmark.ts"
import { median } from "../support/statistics.ts"

export interface Comparison {
  readonly rival: string
  /** The median rate of effect-dgen, divided by that of the rival. */
  readonly ratio: number
  /** Two contenders are level if the ranges of their rounds overlap. */
  readonly verdict: "faster" | "level" | "slower"
}

export const ratesOf = (row: Row): Array<number> => row.rounds.map((round) => round.rate)

export const isOurs = (row: Row): boolean => row.contender === EFFECT_DGEN.title

/** Compares effect-dgen with each other contender that has a result, beginning with the fastest. */
export const compare = ({ rows }: CaseResult): Array<Comparison> => {
  const measured = rows.filter((row) => row.error === undefined)
  const ours = measured.filter(isOurs).flatMap(ratesOf)
  if (ours.length === 0) return []
  const verdictOn = (theirs: ReadonlyArray<number>): Comparison["verdict"] => {
    if (Math.min(...ours) > Math.max(...theirs)) return "faster"
    return Math.max(...ours) < Math.min(...theirs) ? "slower" : "level"
  }
  return measured
    .filter((row) => !isOurs(row))
    .map((row) => ({
      rival: row.contender,
      ratio: median(ours) / median(ratesOf(row)),
      verdict: verdictOn(ratesOf(row))
    }))
    .sort((a, b) => a.ratio - b.ratio)
}

export const formatRatio = (ratio: number): string => `${ratio.toFixed(ratio < 2 ? 2 : 1)}×`
