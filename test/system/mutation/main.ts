/** Mutation testing. `docs/internals/maintaining.md` describes the commands. */
import { spawn } from "node:child_process"
import { hash } from "node:crypto"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { parseArgs } from "node:util"
import { findMutants, type Mutant, withFaults, withProbes } from "./mutants.ts"
import type { Plan, TestName, TestRecord } from "./plan.ts"

/** The code in `src/internal` that commits, deletes, deduplicates, redacts or authorizes. */
const SCOPE = [
  "adapters/{persistence,proxy/server}",
  "backend/{embedded,shared,postgres/commits,postgres/userTransaction}",
  "base/redaction",
  "jobs/{claim,maintenance,operations,schedules,storage,worker}",
  "queue",
  "server/{api,core,extensions,features,hosting,state,storage}",
  "store/{messaging,processes,table,tenant,transaction,userTransaction}",
  "tools/{admin/audit,admin/display,admin/jobs,admin/operation,admin/servers,admin/shared,admin/tenants,admin/workflows,dashboard/api}",
  "workflows"
].map((folder) => `${folder}/**/*.ts`).concat(
  "backend/{postgres/common/writeSet,postgres/driver/internals,sqlite/store,sqlite/database,foundationdb/transaction}.ts",
  "store/monitoring/{activityRows,auditRows}.ts",
  "tools/dashboard/*.ts"
)

const FOLDER = path.resolve(".data/mutation")
const COVERAGE = path.join(FOLDER, "coverage.jsonl")

/** About how long it takes to load a test file. */
const FILE_MILLIS = 150

const mutantsIn = (patterns: ReadonlyArray<string>): Array<Mutant> =>
  fs.globSync(patterns, { cwd: "src/internal" }).toSorted()
    .flatMap((file) => findMutants(file, fs.readFileSync(`src/internal/${file}`, "utf8")))

/** Selects by `FOLDER`, `FILE`, `FILE:LINE` or `FILE:LINE:ID`. */
const select = (selectors: ReadonlyArray<string>): Array<Mutant> => {
  const parts = selectors.map((selector) => selector.split(":") as [string, string?, string?])
  const found = mutantsIn(parts.map(([name]) => name.endsWith(".ts") ? name : `${name}/**/*.ts`))
  return parts.flatMap(([name, line, id]) => {
    const selected = found.filter((mutant) =>
      mutant.file.startsWith(name) && (id ? mutant.id === id : !line || mutant.line === Number(line))
    )
    if (selected.length === 0) throw new Error(`There is no mutant at src/internal/${[name, line, id].join(" ")}`)
    return selected
  })
}

const sourcesOf = (mutants: ReadonlyArray<Mutant>, rewrite: typeof withFaults): Plan["sources"] =>
  Object.fromEntries(Array.from(
    Map.groupBy(mutants, ({ file }) => file),
    ([file, own]) => [pathToFileURL(`src/internal/${file}`).href, rewrite(own)]
  ))

const readRecords = (file: string): Array<TestRecord> =>
  fs.existsSync(file) ? fs.readFileSync(file, "utf8").trimEnd().split("\n").map((line) => JSON.parse(line)) : []

/** Returns Vitest's exit code, or `null` if no test has ended for `hangMillis`. Without that limit, shows its output. */
const runVitest = async (plan: Plan, args: ReadonlyArray<string>, hangMillis?: number): Promise<number | null> => {
  const file = path.join(FOLDER, `plan-${process.pid}.json`)
  fs.writeFileSync(file, JSON.stringify(plan))
  const config = path.join(import.meta.dirname, "vitest.config.ts")
  const child = spawn(process.execPath, ["node_modules/vitest/vitest.mjs", "run", "--config", config, ...args], {
    env: { ...process.env, EFFECT_DGEN_MUTATION_PLAN: file },
    stdio: hangMillis === undefined ? "inherit" : "ignore",
    // A worker in an endless loop ends only with its process group.
    detached: true
  })
  const kill = () => process.kill(-child.pid!, "SIGKILL")
  const abort = () => kill() && process.exit(1)
  process.once("SIGINT", abort).once("SIGTERM", abort)
  const timer = hangMillis === undefined ? undefined : setTimeout(kill, hangMillis)
  fs.watchFile(plan.records, { interval: 1000 }, () => timer?.refresh())
  const [code] = await once(child, "exit")
  process.off("SIGINT", abort).off("SIGTERM", abort)
  clearTimeout(timer)
  fs.unwatchFile(plan.records)
  fs.rmSync(file)
  return code
}

const wordsOf = (file: string) =>
  file.replace(/\..*/, "").split(/\/|(?=[A-Z])/).map((word) => word.toLowerCase().slice(0, 5))

/** Returns the covering tests that fit into `millis`. Quick tests come first, and those with a path like the mutant's. */
const nearestTests = (mutant: Mutant, covering: ReadonlyArray<TestRecord>, millis: number): Array<TestRecord> => {
  const words = new Set([...wordsOf(mutant.file), ...mutant.kind === "snapshot" ? ["races"] : []])
  const distanceOf = (test: TestRecord) =>
    (test.millis + FILE_MILLIS) * (["unit", "memory"].includes(test.project) ? 1 : 3) /
    4 ** wordsOf(test.file).filter((word) => words.has(word)).length
  const ranked = covering.map((test) => ({ test, distance: distanceOf(test) })).sort((a, b) => a.distance - b.distance)
  const files = new Set<string>()
  let spent = 0
  return ranked.map(({ test }) => test).filter((test) => {
    if (spent + files.size * FILE_MILLIS > millis) return false
    files.add(test.project + test.file)
    spent += test.millis
    return true
  })
}

/** Plants the faults together, and runs the tests, or else the test file, until one fails. */
const attack = async (mutants: ReadonlyArray<Mutant>, tests: ReadonlyArray<TestRecord> | string) => {
  if (tests.length === 0) return { verdict: "uncovered" }
  const records = path.join(FOLDER, `records-${process.pid}.jsonl`)
  const isFile = typeof tests === "string"
  const names = isFile ? undefined : tests.map(({ file, project, title }): TestName => ({ file, project, title }))
  const code = await runVitest(
    { sources: sourcesOf(mutants, withFaults), tests: names, records },
    ["--bail=1", "--maxWorkers=1", ...isFile ? [tests, "--project=!postgres", "--project=!sqlite"] : []],
    60_000 + (isFile ? 0 : 3 * Math.max(...tests.map(({ millis }) => millis)))
  )
  const ended = readRecords(records)
  fs.rmSync(records, { force: true })
  const failed = ended.find(({ hasPassed }) => !hasPassed)
  if (failed !== undefined) return { verdict: `caught by [${failed.project}] ${failed.title}`, failed }
  return {
    verdict: `${code === 0 ? "survived" : code === null ? "hung after" : "crashed after"} ${ended.length} tests`
  }
}

const describe = ({ file, id, kind, line, node, replacement }: Mutant): string =>
  `${file}:${line}:${id} ${kind} \`${node.getText().replaceAll(/\s+/g, " ").slice(0, 100)}\`` +
  (kind === "guard" || kind === "operand" ? ` → ${replacement}` : "")

const listOrRun = async (command: "list" | "run", args: Array<string>) => {
  const { positionals, values } = parseArgs({
    args,
    allowPositionals: true,
    options: {
      sample: { type: "string" },
      seed: { type: "string", default: "1" },
      seconds: { type: "string", default: "20" },
      tests: { type: "string" },
      together: { type: "boolean" }
    }
  })
  const candidates = positionals.length === 0 ? mutantsIn(SCOPE) : select(positionals)
  const lotOf = ({ id }: Mutant) => hash("sha1", `${values.seed} ${id}`)
  const mutants = values.sample === undefined
    ? candidates
    : candidates.toSorted((a, b) => lotOf(a) < lotOf(b) ? -1 : 1).slice(0, Number(values.sample))

  if (values.tests === undefined && !fs.existsSync(COVERAGE)) throw new Error("Run `npm run mutate -- coverage` first.")
  const covering = new Map(mutants.map(({ id }) => [id, new Array<TestRecord>()]))
  for (const test of new Map(readRecords(COVERAGE).map((test) => [test.project + test.title, test])).values()) {
    if (test.hasPassed) { for (const id of test.covered.split(" ")) covering.get(id)?.push(test) }
  }

  const failures: Array<TestRecord> = []
  for (const group of values.together ? [mutants] : mutants.map((mutant) => [mutant])) {
    for (const mutant of group) console.log(`${describe(mutant)} (${covering.get(mutant.id)!.length} covering)`)
    if (command === "list") continue
    const tests = group.flatMap((mutant) =>
      nearestTests(mutant, covering.get(mutant.id)!, Number(values.seconds) * 1000)
    )
    const { failed, verdict } = await attack(group, values.tests ?? [...new Set(tests)])
    console.log(`  ${verdict}`)
    if (failed !== undefined) failures.push(failed)
  }
  // A test that also fails without a fault has caught nothing.
  if (failures.length > 0) console.log(`The unchanged source ${(await attack([], failures)).verdict}`)
}

const [command, ...args] = process.argv.slice(2)
fs.mkdirSync(FOLDER, { recursive: true })
if (command === "coverage") {
  process.exitCode = await runVitest({ sources: sourcesOf(mutantsIn(SCOPE), withProbes), records: COVERAGE }, args) ?? 1
} else if (command === "list" || command === "run") await listOrRun(command, args)
else throw new Error("The commands are coverage, list and run. docs/internals/maintaining.md describes them.")
