/** Stores results in `bench/results`, and derives from them the charts and the marked sections of the pages. */
import * as fs from "node:fs"
import * as path from "node:path"
import { drawPlot } from "../../test/support/plot.ts"
import { LOADS, type OverloadRound } from "../overload/benchmark.ts"
import type { RuleRun } from "../rules/benchmark.ts"
import type { ScaleResults } from "../scale/benchmark.ts"
import type { Results, Runs } from "../support/benchmark.ts"
import { formatNumber, median } from "../support/statistics.ts"
import { drawChart } from "./chart.ts"
import { isOurs, ratesOf } from "./comparison.ts"
import { fastPathsTable, rulesTable } from "./gains.ts"
import { listLosses, listSlowerReads } from "./losses.ts"
import { drawScale, scaleTable } from "./scale.ts"
import { TABLES } from "./tables.ts"

const root = path.join(import.meta.dirname, "../..")
export const PAGES = [
  "docs/reference/benchmarks.md",
  "bench/README.md",
  "README.md",
  "docs/decisions/0077-fast-paths.md"
]
const CHARTED = ["carts", "jobs", "bulkJobs", "workflows"]
const SECTION = /(<!-- generated: (\w+) -->)[^]*?(<!-- end -->)/g

const read = (file: string) => fs.readFileSync(path.join(root, file), "utf8").replaceAll("\r\n", "\n")
const write = (file: string, content: string) => fs.writeFileSync(path.join(root, file), content)

const isPublished = (name: string): boolean => fs.existsSync(path.join(root, `bench/results/${name}.json`))

export const loadResults = (name: string): Results<any> => JSON.parse(read(`bench/results/${name}.json`))

export const storeResults = (name: string, results: Results | ScaleResults | Runs<unknown>): void => {
  const shorten = (_: string, value: unknown) => typeof value === "number" ? Number(value.toFixed(4)) : value
  write(`bench/results/${name}.json`, `${JSON.stringify(results, shorten, 2)}\n`)
}

const loadRuns = <Run>(name: string): Runs<Run> =>
  isPublished(name) ? JSON.parse(read(`bench/results/${name}.json`)) : {}

/** Adds a run of one fast path or rule. It keeps the run before, because two runs decide whether a path stays. */
export const storeRun = (name: "fastPaths" | "rules", id: string, run: Results | RuleRun): void => {
  const runs = loadRuns(name)
  storeResults(name, { ...runs, [id]: [...runs[id] ?? [], run].slice(-2) })
}

/** Leaves out the delays, which the sections of the delayed benchmarks state. */
export const describeRun = ({ commit, machine }: Results): string =>
  `Commit ${commit}, ${machine.replace(/, (syncs|round trips) \+ .*/, "")}`

/** Describes each run once. Names its benchmarks only if there are several runs, as after one was published alone. */
const groupByRun = (names: ReadonlyArray<string>, load: typeof loadResults) => {
  const runs = Map.groupBy(names, (name) => describeRun(load(name)))
  return [...runs].map(([run, members]) => ({
    description: runs.size === 1 ? run : `${run}: ${members.join(", ")}`,
    results: members.map(load)
  }))
}

const listConditions = (names: ReadonlyArray<string>, load: typeof loadResults): string =>
  groupByRun(names, load).flatMap(({ description, results }) => [
    `- ${description}`,
    `  - ${[...new Set(results.flatMap(({ packages }) => packages))].map((name) => `\`${name}\``).join(", ")}`
  ]).join("\n")

const listRounds = (names: ReadonlyArray<string>, load: typeof loadResults): string => {
  const describe = ({ rounds, seconds }: Results) => `${rounds} ${rounds === 1 ? "round" : "rounds"} of ${seconds} s`
  const groups = Map.groupBy(names.filter((name) => name !== "catchUp"), (name) => describe(load(name)))
  return [...groups].map(([rounds, members]) => `- ${rounds}: ${members.join(", ")}`).join("\n")
}

const HEADLINES = {
  carts: "Calls that each add an item to one of 10,000 shopping carts",
  jobs: "Empty jobs, added and run one by one",
  workflows: "Workflows of three empty steps"
}

/** The README's summary: the first case of each main benchmark, with the fastest rival first. */
const listHeadlines = (load: typeof loadResults): string => {
  const lines = Object.entries(HEADLINES).map(([name, title]) => {
    const { rows } = load(name).cases[0]!
    const rates = rows.map((row) => ({ row, rate: median(ratesOf(row)) })).sort((a, b) => b.rate - a.rate)
    const ours = formatNumber(rates.find(({ row }) => isOurs(row))!.rate)
    const rivals = rates.filter(({ row }) => !isOurs(row)).map(({ rate, row }) =>
      `${row.contender.replace(/, (.*)/, " ($1)")}: ${formatNumber(rate)}`
    )
    return `| ${title} | ${ours} | ${rivals.join("; ")} |`
  })
  return [
    `These are rates per second on PostgreSQL, which shares ${
      parseInt(load("carts").machine)
    } cores with the application.`,
    "",
    "| Load | effect-dgen | Alternatives |",
    "| --- | ---: | --- |",
    ...lines
  ].join("\n")
}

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
  const casesOnPostgres = (name: string) =>
    load(name).cases.filter(({ rows, title }) => rows.length > 1 && !title.endsWith("on SQLite"))
  const footnotes = groupByRun(CHARTED, load).map(({ description }) => description)
  const scale: ScaleResults = JSON.parse(read("bench/results/scale.json"))
  const sections: Record<string, string> = {
    conditions: listConditions(published, load),
    rounds: listRounds(published, load),
    headline: listHeadlines(load),
    losses: [...listLosses(published.map(load)), ...isPublished("reads") ? listSlowerReads(load("reads")) : []].join(
      "\n"
    ),
    scale: scaleTable(scale),
    fastPaths: fastPathsTable(loadRuns("fastPaths")),
    rules: rulesTable(loadRuns("rules"))
  }
  for (const [name, format] of Object.entries(TABLES)) {
    sections[name] = isPublished(name) ? format(load(name)) : `No results are stored. Run \`npm run bench -- ${name}\`.`
  }
  const fill = (page: string) =>
    read(page).replace(SECTION, (_, begin, name, end) => `${begin}\n\n${sections[name]}\n\n${end}`)
  const files: Record<string, string> = {
    ...Object.fromEntries(PAGES.map((page) => [page, fill(page)])),
    "docs/images/scale.svg": drawScale(scale),
    "docs/images/benchmark.svg": drawChart(CHARTED.flatMap(casesOnPostgres), footnotes)
  }
  const spike = load("overload").cases[0]!.rows[0]!.rounds.at(-1)
  if (spike !== undefined) files["docs/images/overload.svg"] = drawOverload(spike)
  return files
}

export const writePages = (): void => {
  for (const [file, content] of Object.entries(renderFiles())) {
    write(file, content)
    console.error(`Wrote ${file}`)
  }
}
