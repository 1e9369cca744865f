import { assert, it } from "@effect/vitest"
import { spawnSync } from "node:child_process"
import { FAST_PATHS } from "../../bench/fastPaths/benchmark.ts"
import { applyPatch } from "../../bench/fastPaths/patch.ts"
import { compare } from "../../bench/report/comparison.ts"
import { fastPathsTable } from "../../bench/report/gains.ts"
import { listLosses } from "../../bench/report/losses.ts"
import { describeRun, loadResults, PAGES, renderFiles } from "../../bench/report/page.ts"
import { TABLES } from "../../bench/report/tables.ts"
import { RULES } from "../../bench/rules/benchmark.ts"
import { parseRun } from "../../bench/support/commandLine.ts"
import { read, root } from "./documents.ts"

it("the pages and the charts show the stored results", () => {
  for (const [file, expected] of Object.entries(renderFiles())) {
    assert.strictEqual(read(file), expected, `${file} is out of date. Run npm run bench -- page`)
  }
})

it("every published benchmark has stored results, and one table", () => {
  const pages = PAGES.map(read).join("\n")
  assert.notInclude(pages, "No results are stored")
  for (const name of Object.keys(TABLES)) assert.lengthOf(pages.split(`<!-- generated: ${name} -->`), 2, name)
})

it("all published results come from one unmodified commit and one machine", () => {
  const { commit } = loadResults("scale")
  assert.match(commit, /^[0-9a-f]+$/)
  const expected = describeRun({ ...loadResults("carts"), commit })
  const others = Object.keys(TABLES).filter((name) => describeRun(loadResults(name)) !== expected)
  assert.deepStrictEqual(others, [], `These differ from "${expected}". Run npm run bench -- all --publish`)
})

it("--help describes every benchmark of the page, and starts none", () => {
  const names = Object.keys(TABLES)
  const help = spawnSync(process.execPath, ["bench/main.mjs", names.join(), "--help"], { cwd: root, encoding: "utf8" })
  assert.strictEqual(help.status, 0, help.stderr)
  assert.notInclude(help.stderr, "PostgreSQL")
  for (const name of names) assert.include(help.stdout, `npm run bench -- ${name} [options]`)
})

it("a benchmark refuses to publish only some of its contenders", () => {
  assert.throws(() => parseRun(["jobs"], ["--publish", "--only", "dgen"]), /every row/)
})

it("a fast path can be published alone, and has the delays of its own situation", () => {
  const { benchmarks } = parseRun(["fastPaths"], ["--publish", "--case", "speculate,eager"])
  assert.deepStrictEqual(benchmarks.map(({ fixedOptions }) => fixedOptions?.delayMillis), [1, undefined])
  assert.throws(() => parseRun(["fastPaths"], ["--publish", "--only", "off"]), /every row/)
  assert.throws(() => parseRun(["workflows"], ["--publish", "--case", "many"]), /every row/)
  assert.throws(() => parseRun(["fastPaths"], ["--url", "postgres://db"]), /leave out --url/)
})

it("the gain of a fast path compares the rounds that follow each other, in each of its runs", () => {
  const run = (load: number, ...rates: Array<Array<number>>) => ({
    ...loadResults("carts"),
    cases: [{
      title: "Case",
      load,
      rows: rates.map((each) => ({ contender: "", rounds: each.map((rate) => ({ rate, failures: 0 })) }))
    }]
  })
  const table = fastPathsTable({ eager: [run(2, [30, 100, 300], [20, 110, 200]), run(9, [10], [10])] })
  assert.include(table, "(`eager`) | 1.50×; 1.00× | 2 of 3; 0 of 1 | 100; 10 | 2; 9 |")
  assert.include(table, "(`guests`) | Not measured |")
})

it("a benchmark that no page shows refuses to publish", () => {
  assert.throws(() => parseRun(["carts", "width"], ["--publish"]), /No page shows width/)
})

it("the page and the chart name the commit of a benchmark that was published alone", () => {
  const files = renderFiles((name) => ({
    ...loadResults(name),
    ...name === "jobs" ? { commit: "newer", packages: ["effect@2"] } : { commit: "older", packages: ["effect@1"] },
    machine: "a laptop"
  }))
  const [older, newer] = ["older", "newer"].map((commit) => `Commit ${commit}, a laptop`)
  const [chart, page] = [files["docs/images/benchmark.svg"]!, files["docs/reference/benchmarks.md"]!]
  assert.include(chart, `>${older}: carts, bulkJobs, workflows<`)
  assert.include(chart, `>${newer}: jobs<`)
  assert.include(page, `- ${newer}: jobs\n  - \`effect@2\`\n`)
})

it("a benchmark refuses a number of processes that it would ignore, or that the page would not state", () => {
  assert.strictEqual(parseRun(["jobs"], ["--processes", "3"]).options.processes, 3)
  assert.throws(() => parseRun(["carts"], ["--processes", "3"]), /does not apply to carts/)
  assert.throws(() => parseRun(["jobs"], ["--processes", "3", "--publish"]), /leave out --processes/)
})

it("the benchmark with delays refuses a server whose disk it cannot slow down", () => {
  assert.throws(() => parseRun(["carts", "delayed"], ["--url", "postgres://db"]), /leave out --url/)
})

it("the jobs benchmark says how to get a missing Redis, before it starts anything", () => {
  const run = spawnSync(process.execPath, ["bench/main.mjs", "jobs"], {
    cwd: root,
    encoding: "utf8",
    env: { ...process.env, PATH: "" }
  })
  assert.strictEqual(run.status, 2)
  assert.match(run.stderr, /^BullMQ needs redis-server on the PATH\. Install it/)
})

it("the patch that switches a fast path or an adaptive rule off still applies to the source", () => {
  for (const { patch } of [...Object.values(FAST_PATHS), ...Object.values(RULES)]) {
    const source = read(`src/internal/${patch.file}`)
    assert.notStrictEqual(applyPatch(patch, source), source)
  }
})

it("the page lists a higher cost for the database as a loss, and the chart shows its CPU time beside the rate", () => {
  const row = (contender: string, rate: number, costs?: { databaseMicros: number; walBytes: number }) => ({
    contender,
    rounds: [{ rate, failures: 0, ...costs }]
  })
  const rows = [
    row("effect-dgen", 100, { databaseMicros: 300, walBytes: 900 }),
    row("lean", 200, { databaseMicros: 200, walBytes: 300 }),
    row("heavy", 50, { databaseMicros: 600, walBytes: 1_800 }),
    row("elsewhere", 50)
  ]
  const cases = [{ title: "Case", rows }]
  const files = renderFiles((name) => ({ ...loadResults(name), ...name === "carts" && { cases } }))
  const page = files["docs/reference/benchmarks.md"]!
  assert.include(
    page,
    "- **Case.** effect-dgen reaches 50% of the rate of lean. It needs 1.50 times the database CPU of lean and 3.0 times the WAL of lean.\n"
  )
  assert.include(page, "| heavy | 50 | faster, 2.0× | 600 | 1,800 |\n| elsewhere | 50 | faster, 2.0× | – | – |")
  assert.include(files["docs/images/benchmark.svg"], ">▼ more, 1.50×<")
})

it("the page does not list a cost or a rate that rounds to the rival's as a loss", () => {
  const rows = Object.entries({ "effect-dgen": 449, rival: 448 }).map(([contender, databaseMicros]) => ({
    contender,
    rounds: [{ rate: 1e6 / databaseMicros, failures: 0, databaseMicros, walBytes: 100 }]
  }))
  assert.deepStrictEqual(listLosses([{ ...loadResults("carts"), cases: [{ title: "Case", load: 0, rows }] }]), [])
})

it("a comparison begins with the fastest rival, and claims no win over an overlapping range or a failed run", () => {
  const row = (contender: string, ...rates: Array<number>) => ({
    contender,
    rounds: rates.map((rate) => ({ rate, failures: 0 }))
  })
  const rows = [
    row("effect-dgen", 90, 100, 140),
    row("slow", 40, 50, 60),
    row("close", 70, 80, 95),
    row("fast", 150, 200, 210),
    { ...row("broken"), error: "exited" }
  ]
  assert.deepStrictEqual(compare({ title: "Case", rows }), [
    { rival: "fast", ratio: 0.5, verdict: "slower" },
    { rival: "close", ratio: 1.25, verdict: "level" },
    { rival: "slow", ratio: 2, verdict: "faster" }
  ])
})
