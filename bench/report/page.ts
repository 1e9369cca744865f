/** Stores results in `bench/results`, and derives from them the charts and the marked sections of the benchmarks page. */
import * as fs from "node:fs"
import * as path from "node:path"
import { drawPlot } from "../../test/support/plot.ts"
import { LOADS, type OverloadRound } from "../overload/benchmark.ts"
import type { Results } from "../support/benchmark.ts"
import { drawChart } from "./chart.ts"
import { compare, formatRatio } from "./comparison.ts"
import { TABLES } from "./tables.ts"

const root = path.join(import.meta.dirname, "../..")
const PAGE = "docs/reference/benchmarks.md"
const SECTION = /(<!-- generated: (\w+) -->)[^]*?(<!-- end -->)/g

const read = (file: string) => fs.readFileSync(path.join(root, file), "utf8").replaceAll("\r\n", "\n")
const write = (file: string, content: string) => fs.writeFileSync(path.join(root, file), content)

const loadResults = (name: string): Results<any> => JSON.parse(read(`bench/results/${name}.json`))

export const storeResults = (name: string, results: Results): void => {
  const shorten = (_: string, value: unknown) => typeof value === "number" ? Number(value.toFixed(4)) : value
  write(`bench/results/${name}.json`, `${JSON.stringify(results, shorten, 2)}\n`)
}

const describeRun = ({ commit, machine, rounds, seconds }: Results) =>
  `Commit ${commit}, ${rounds} ${rounds === 1 ? "round" : "rounds"} of ${seconds} s, ${machine}`

/** Names the benchmarks only if they ran under different conditions. */
const listConditions = (names: ReadonlyArray<string>): string => {
  const runs = Map.groupBy(names, (name) => describeRun(loadResults(name)))
  const all = names.map(loadResults)
  const warmUps = all.flatMap(({ cases }) => cases.map((result) => result.warmUpSeconds))
  const packages = [...new Set(all.flatMap((results) => results.packages))]
  return [
    ...[...runs].map(([run, members]) => runs.size === 1 ? `- ${run}` : `- ${run}: ${members.join(", ")}`),
    `- Warm-up: ${[...new Set([Math.min(...warmUps), Math.max(...warmUps)])].join(" to ")} s for each row`,
    `- ${packages.map((name) => `\`${name}\``).join(", ")}`
  ].join("\n")
}

const listLosses = (all: ReadonlyArray<Results>): string =>
  all.flatMap(({ cases }) => cases).flatMap((result) => {
    const losses = compare(result).filter(({ ratio }) => ratio < 1)
    const shares = losses.map(({ ratio, rival }) => `${formatRatio(ratio)} the rate of ${rival}`)
    return losses.length === 0 ? [] : [`- **${result.title}:** ${shares.join("; ")}`]
  }).join("\n")

const drawOverload = ({ eachSecond }: OverloadRound): string =>
  drawPlot({
    title: `Calls arrive at ${LOADS.join(" and then ")} times the capacity`,
    times: eachSecond.map((_, second) => second + 1),
    unit: "s",
    parts: LOADS.length,
    panels: [
      {
        heading: "Calls per second",
        lines: (["answered", "offered", "rejected"] as const).map((name) => ({
          name,
          values: eachSecond.map((second) => second[name])
        }))
      },
      { heading: "Median latency, ms", lines: [{ values: eachSecond.map((second) => second.p50Millis ?? 0) }] }
    ]
  })

/** Returns the content that each generated file should have, by its path in the repository. */
export const renderFiles = (): Record<string, string> => {
  const compared = ["carts", "jobs", "workflows", "tpcb"].map(loadResults)
  const sections: Record<string, string> = {
    conditions: listConditions(Object.keys(TABLES)),
    losses: listLosses(compared)
  }
  for (const [name, format] of Object.entries(TABLES)) sections[name] = format(loadResults(name))
  const files: Record<string, string> = {
    [PAGE]: read(PAGE).replace(SECTION, (_, begin, name, end) => `${begin}\n\n${sections[name]}\n\n${end}`),
    "docs/images/benchmark.svg": drawChart(compared.map(({ cases }) => cases), [...new Set(compared.map(describeRun))])
  }
  const spike = loadResults("overload").cases[0]!.rows[0]!.rounds.at(-1)
  if (spike !== undefined) files["docs/images/overload.svg"] = drawOverload(spike)
  return files
}

export const writePage = (): void => {
  for (const [file, content] of Object.entries(renderFiles())) {
    write(file, content)
    console.error(`Wrote ${file}`)
  }
}
