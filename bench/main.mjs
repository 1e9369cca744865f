// The entry point of the benchmarks: `npm run bench -- NAME [options]`. Without a name, it lists them.
import { spawnSync } from "node:child_process"
import { join } from "node:path"
import { installIfNeeded } from "../scripts/install.mjs"
import { storeResults, storeRun, writePages } from "./report/page.ts"
import { scaleTable } from "./report/scale.ts"
import { TABLES, UNPUBLISHED_TABLES } from "./report/tables.ts"
import { parseRules, RULES_HELP, runRule } from "./rules/benchmark.ts"
import { parseScale, runScale, SCALE_HELP } from "./scale/benchmark.ts"
import { BENCHMARKS, DEFAULTS, helpFor, parseRun } from "./support/commandLine.ts"
import { openPostgres } from "./support/postgres.ts"
import { describePrograms, runBenchmark } from "./support/run.ts"
import { parseWork, runWork, WORK_HELP } from "./work/benchmark.ts"

const folder = import.meta.dirname
const [command, ...args] = process.argv.slice(2)
const wantsHelp = process.argv.includes("--help") || process.argv.includes("-h")

const parseOrExit = (parse, help) => {
  try {
    return parse()
  } catch (error) {
    console.error(`${error.message}\n\n${help}`)
    process.exit(2)
  }
}

const requirePrograms = (benchmarks) => {
  try {
    benchmarks.forEach(describePrograms)
  } catch (error) {
    console.error(error.message)
    process.exit(2)
  }
}

/** Without a listener, these signals would skip the exit listeners that stop the servers. */
const exitOnSignals = () => {
  for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1))
}

/** Stores the results at once, so that a later failure cannot lose them. Returns whether every contender has finished. */
const measureOne = async (benchmark, givenOptions) => {
  const options = { ...DEFAULTS, ...benchmark.defaults, ...givenOptions, ...benchmark.fixedOptions }
  if (benchmark.hasOneRound) options.rounds = 1
  console.error("Preparing PostgreSQL ...")
  const postgres = await openPostgres(options)
  const results = await runBenchmark(benchmark, postgres, options).finally(postgres.close)
  if (options.shouldPublish) {
    if (benchmark.hasSeparateCases) storeRun(benchmark.name, benchmark.cases[0].id, results)
    else storeResults(benchmark.name, results)
  }
  console.log(`\n${{ ...TABLES, ...UNPUBLISHED_TABLES }[benchmark.name](results)}\n`)
  return results.cases.every(({ rows }) => rows.every((row) => row.error === undefined))
}

const measureScale = async (options) => {
  const results = await runScale(options)
  if (options.shouldPublish) storeResults("scale", results)
  console.log(`\n${scaleTable(results)}\n`)
  return true
}

const measure = async (names, { withScale = false } = {}) => {
  if (wantsHelp) return console.log(helpFor(names))
  const { benchmarks, options } = parseOrExit(() => parseRun(names, args), helpFor(names))
  requirePrograms(benchmarks)
  if (benchmarks.some(({ packages }) => packages.length > 0)) installIfNeeded(folder)
  exitOnSignals()
  // Each temporary server adds exit listeners.
  process.setMaxListeners(0)
  const steps = benchmarks.map((benchmark) => [benchmark.name, () => measureOne(benchmark, options)])
  if (withScale) steps.push(["scale", () => measureScale({ ...parseScale([]), shouldPublish: options.shouldPublish })])
  const failed = []
  for (const [name, step] of steps) {
    if (!await step().catch(console.error)) failed.push(name)
  }
  if (failed.length > 0) console.error(`These failed, in whole or in part: ${failed.join(",")}`)
  if (options.shouldPublish) writePages()
  process.exit(failed.length > 0 ? 1 : 0)
}

const simulateScale = async () => {
  if (wantsHelp) return console.log(SCALE_HELP)
  const options = parseOrExit(() => parseScale(args), SCALE_HELP)
  await measureScale(options)
  if (options.shouldPublish) writePages()
}

const simulateRules = () => {
  if (wantsHelp) return console.log(RULES_HELP)
  const { ids, seeds, shouldPublish } = parseOrExit(() => parseRules(args), RULES_HELP)
  for (const id of ids) {
    const run = runRule(id, seeds)
    if (shouldPublish) storeRun("rules", id, run)
  }
  if (shouldPublish) writePages()
}

const countWork = () => {
  if (wantsHelp) return console.log(WORK_HELP)
  exitOnSignals()
  return runWork(parseOrExit(() => parseWork(args), WORK_HELP))
}

const runNode = (file, nodeArgs) =>
  process.exit(spawnSync(process.execPath, [join(folder, file), ...nodeArgs], { stdio: "inherit" }).status ?? 1)

const checkTypes = () => {
  installIfNeeded(folder)
  runNode("../node_modules/typescript/bin/tsc", ["-p", folder])
}

const withoutOptions = (about, run) => ({ about, run: wantsHelp ? () => console.log(about) : run })

const COMMANDS = {
  ...Object.fromEntries(
    Object.entries(BENCHMARKS).map(([name, { about }]) => [name, { about, run: () => measure([name]) }])
  ),
  scale: { about: "A simulation of how rates and costs change with the number of processes", run: simulateScale },
  rules: { about: "A simulation of each adaptive rule, switched on and off", run: simulateRules },
  work: { about: "The function calls and the allocated bytes of a cart, a job and a workflow", run: countWork },
  all: {
    about: "All published benchmarks, and then scale, in about two hours",
    run: () => measure(Object.keys(TABLES), { withScale: true })
  },
  page: withoutOptions("Renews the pages and the charts from the stored results", writePages),
  check: withoutOptions("Type-checks bench/, including the files that use competing libraries", checkTypes)
}

if (Object.hasOwn(COMMANDS, command)) {
  await COMMANDS[command].run()
} else if (command?.split(",").every((name) => Object.hasOwn(BENCHMARKS, name))) {
  await measure(command.split(","))
} else {
  if (command !== undefined && !wantsHelp) {
    console.error(`There is no benchmark "${command}".\n`)
    process.exitCode = 2
  }
  console.log("npm run bench -- NAME[,NAME] [options]    NAME --help lists the options.\n")
  for (const [name, { about }] of Object.entries(COMMANDS)) console.log(`  ${name.padEnd(18)}${about}`)
}
