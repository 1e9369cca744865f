/** Says in sentences where effect-dgen loses. It names every faster rival, and for each cost the cheapest one. */
import type { CaseResult, Results } from "../support/benchmark.ts"
import type { WidthRound } from "../width/benchmark.ts"
import { compare, compareCosts, COSTS, formatRatio } from "./comparison.ts"
import { gapsOf } from "./tables.ts"

/** The contenders whose titles do not fit into a sentence. */
const NAMES: Record<string, string> = {
  "Stored procedure": "the stored procedure",
  "SQL, prepared": "prepared SQL",
  "BullMQ, PostgreSQL": "BullMQ on PostgreSQL",
  "BullMQ, Redis": "BullMQ on Redis",
  "OpenWorkflow, as documented": "OpenWorkflow as documented",
  "OpenWorkflow, woken at once": "OpenWorkflow woken at once",
  "node:sqlite, group commit": "node:sqlite with group commit"
}

const nameOf = (rival: string): string => NAMES[rival] ?? rival

const join = (parts: ReadonlyArray<string>): string => new Intl.ListFormat("en-GB").format(parts)

const times = (ratio: number): string => formatRatio(ratio).replace("×", " times")

/** A cost that would be shown as "1.00 times" is no loss, and neither is a rate that would be shown as "100%". */
const isHigher = (ratio: number): boolean => ratio > 1 && formatRatio(ratio) !== formatRatio(1)
const isLower = (ratio: number): boolean => Math.round(100 * ratio) < 100

const describeCase = (result: CaseResult): Array<string> => {
  const rates = compare(result).filter(({ ratio }) => isLower(ratio)).map(({ ratio, rival }, index) =>
    `${Math.round(100 * ratio)}% of ${index === 0 ? "the rate" : "that"} of ${nameOf(rival)}`
  )
  const costs = COSTS.flatMap(({ field, noun }) => {
    const [worst] = compareCosts(result, field)
    return worst !== undefined && isHigher(worst.ratio)
      ? [`${times(worst.ratio)} ${noun} of ${nameOf(worst.rival)}`]
      : []
  })
  const sentences = [
    ...rates.length > 0 ? [`effect-dgen reaches ${join(rates)}.`] : [],
    ...costs.length > 0 ? [`${rates.length > 0 ? "It" : "effect-dgen"} needs ${join(costs)}.`] : []
  ]
  return sentences.length > 0 ? [`- **${result.title}.** ${sentences.join(" ")}`] : []
}

export const listLosses = (all: ReadonlyArray<Results>): Array<string> =>
  all.flatMap(({ cases }) => cases).flatMap(describeCase)

export const listSlowerReads = (results: Results<WidthRound>): Array<string> =>
  gapsOf(results).filter(({ ratio }) => isHigher(ratio)).map(({ ratio, store, title }) =>
    `- **A view on ${store}, ${title}.** effect-dgen needs ${times(ratio)} the CPU time of node:http and SQL.`
  )
