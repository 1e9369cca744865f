// The entry point of the benchmarks: `npm run bench -- NAME [options]`. Without a name, it lists them.
import { spawnSync } from "node:child_process"
import { join } from "node:path"
import { installIfNeeded } from "../scripts/install.mjs"
import { storeResults, writePage } from "./report/page.ts"
import { scaleTable } from "./report/scale.ts"
import { rateTables, TABLES } from "./report/tables.ts"
import { parseRules, RULES_HELP, runRules } from "./rules/benchmark.ts"
import { parseScale, runScale, SCALE_HELP } from "./scale/benchmark.ts"
import { BENCHMARKS, helpFor, parseRun } from "./support/commandLine.ts"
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

const measure = async (names) => {
  if (wantsHelp) return console.log(helpFor(names))
  const { benchmarks, options } = parseOrExit(() => parseRun(names, args), helpFor(names))
  requirePrograms(benchmarks)
  if (benchmarks.some(({ packages }) => packages.length > 0)) installIfNeeded(folder)
  exitOnSignals()
  // Each temporary server adds exit listeners.
  process.setMaxListeners(0)
  const failed = []
  for (const benchmark of benchmarks) {
    const ownOptions = { ...options, ...benchmark.fixedOptions }
    console.error("Preparing PostgreSQL ...")
    const postgres = await openPostgres(ownOptions)
    const results = await runBenchmark(benchmark, postgres, ownOptions)
    postgres.close()
    if (options.shouldPublish) storeResults(benchmark.name, results)
    console.log(`\n${(TABLES[benchmark.name] ?? rateTables)(results)}\n`)
    if (results.cases.some(({ rows }) => rows.some((row) => row.error !== undefined))) failed.push(benchmark.name)
  }
  if (options.shouldPublish) writePage()
  if (failed.length > 0) console.error(`A contender failed in: ${failed.join(", ")}`)
  process.exit(failed.length > 0 ? 1 : 0)
}

const simulateScale = async () => {
  if (wantsHelp) return console.log(SCALE_HELP)
  const options = parseOrExit(() => parseScale(args), SCALE_HELP)
  const results = await runScale(options)
  console.log(`\n${scaleTable(results)}\n`)
  if (!options.shouldPublish) return
  storeResults("scale", results)
  writePage()
}

const simulateRules = () =>
  wantsHelp ? console.log(RULES_HELP) : runRules(parseOrExit(() => parseRules(args), RULES_HELP))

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
  scale: { about: "A simulation of how rates and costs change from 1 to 64 processes", run: simulateScale },
  rules: { about: "A simulation of each adaptive rule, switched on and off", run: simulateRules },
  work: { about: "The function calls and the allocated bytes of a cart, a job and a workflow", run: countWork },
  all: {
    about: "All benchmarks of the page except scale and foundationDb, in about an hour",
    run: () => measure(Object.keys(TABLES).filter((name) => name !== "foundationDb"))
  },
  page: withoutOptions("Renews the benchmarks page and the charts from the stored results", writePage),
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
  for (const [name, { about }] of Object.entries(COMMANDS)) console.log(`  ${name.padEnd(14)}${about}`)
}
