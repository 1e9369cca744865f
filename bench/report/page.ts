/** Stores results in `bench/results`, and derives from them the charts and the marked sections of the benchmarks page. */
import * as fs from "node:fs"
import * as path from "node:path"
import { drawPlot } from "../../test/support/plot.ts"
import { LOADS, type OverloadRound } from "../overload/benchmark.ts"
import type { ScaleResults } from "../scale/benchmark.ts"
import { type Results, WARM_UP_SECONDS } from "../support/benchmark.ts"
import { drawChart } from "./chart.ts"
import { compare, compareCosts, COSTS, formatRatio } from "./comparison.ts"
import { drawScale, scaleTable } from "./scale.ts"
import { TABLES } from "./tables.ts"

const root = path.join(import.meta.dirname, "../..")
const PAGE = "docs/reference/benchmarks.md"
const CHARTED = ["carts", "jobs", "bulkJobs", "workflows", "tpcb"]
const SECTION = /(<!-- generated: (\w+) -->)[^]*?(<!-- end -->)/g

const read = (file: string) => fs.readFileSync(path.join(root, file), "utf8").replaceAll("\r\n", "\n")
const write = (file: string, content: string) => fs.writeFileSync(path.join(root, file), content)

const isPublished = (name: string): boolean => fs.existsSync(path.join(root, `bench/results/${name}.json`))

export const loadResults = (name: string): Results<any> => JSON.parse(read(`bench/results/${name}.json`))

export const storeResults = (name: string, results: Results | ScaleResults): void => {
  const shorten = (_: string, value: unknown) => typeof value === "number" ? Number(value.toFixed(4)) : value
  write(`bench/results/${name}.json`, `${JSON.stringify(results, shorten, 2)}\n`)
}

const describeRun = ({ commit, machine, rounds, seconds }: Results) =>
  `Commit ${commit}, ${rounds} ${rounds === 1 ? "round" : "rounds"} of ${seconds} s, ${machine}`

/** Describes each run once. Names its benchmarks only if there are several runs, as after one was published alone. */
const groupByRun = (names: ReadonlyArray<string>, load: typeof loadResults) => {
  const runs = Map.groupBy(names, (name) => describeRun(load(name)))
  return [...runs].map(([run, members]) => ({
    description: runs.size === 1 ? run : `${run}: ${members.join(", ")}`,
    results: members.map(load)
  }))
}

const listConditions = (names: ReadonlyArray<string>, load: typeof loadResults): string => {
  const warmed = names.filter((name) => !["coldStart", "tenants", "catchUp", "retention", "diskReads"].includes(name))
  const warmUps = warmed.map(load).flatMap(({ cases }) => cases.map((result) => result.warmUpSeconds))
  const caveat = Math.min(...warmUps) < WARM_UP_SECONDS
    ? `. V8 needs about ${WARM_UP_SECONDS} s, which new runs allow, so these figures may understate the systems that run in Node`
    : ""
  return [
    ...groupByRun(names, load).flatMap(({ description, results }) => [
      `- ${description}`,
      `  - ${[...new Set(results.flatMap(({ packages }) => packages))].map((name) => `\`${name}\``).join(", ")}`
    ]),
    `- Warm-up: ${
      [...new Set([Math.min(...warmUps), Math.max(...warmUps)])].join(" to ")
    } s for each row, except in a cold start, for many tenants and on large stores${caveat}`
  ].join("\n")
}

const listLosses = (all: ReadonlyArray<Results>): string =>
  all.flatMap(({ cases }) => cases).flatMap((result) => {
    const describe = (noun: string, losses: ReadonlyArray<{ ratio: number; rival: string }>) =>
      losses.map(({ ratio, rival }) => `${formatRatio(ratio)} ${noun} of ${rival}`).join("; ")
    const lines = [
      describe("the rate", compare(result).filter(({ ratio }) => ratio < 1)),
      ...COSTS.map(({ field, noun }) => describe(noun, compareCosts(result, field).filter(({ ratio }) => ratio > 1)))
    ].filter((line) => line !== "")
    if (lines.length <= 1) return lines.map((line) => `- **${result.title}:** ${line}`)
    return [`- **${result.title}:**`, ...lines.map((line) => `  - ${line}`)]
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
export const renderFiles = (load = loadResults): Record<string, string> => {
  const published = Object.keys(TABLES).filter(isPublished)
  const casesWithRivals = (name: string) => load(name).cases.filter(({ rows }) => rows.length > 1)
  const footnotes = groupByRun(CHARTED, load).map(({ description }) => description)
  const scale: ScaleResults = JSON.parse(read("bench/results/scale.json"))
  const sections: Record<string, string> = {
    conditions: listConditions(published, load),
    losses: listLosses(published.map(load)),
    scale: scaleTable(scale)
  }
  for (const [name, format] of Object.entries(TABLES)) {
    sections[name] = isPublished(name) ? format(load(name)) : `No results are stored. Run \`npm run bench -- ${name}\`.`
  }
  const files: Record<string, string> = {
    [PAGE]: read(PAGE).replace(SECTION, (_, begin, name, end) => `${begin}\n\n${sections[name]}\n\n${end}`),
    "docs/images/scale.svg": drawScale(scale),
    "docs/images/benchmark.svg": drawChart(CHARTED.flatMap(casesWithRivals), footnotes)
  }
  const spike = load("overload").cases[0]!.rows[0]!.rounds.at(-1)
  if (spike !== undefined) files["docs/images/overload.svg"] = drawOverload(spike)
  return files
}

export const writePage = (): void => {
  for (const [file, content] of Object.entries(renderFiles())) {
    write(file, content)
    console.error(`Wrote ${file}`)
  }
}
