/**
 * Runs the simulation scenarios over many seeds, with one process per core.
 *
 * `npm run simulate -- --seeds 100` runs 100 seeds. Each runs every scenario, which takes about a minute of CPU time.
 *
 * `npm run simulate -- --seed 4711` runs one seed and prints its history.
 */
import { Cause, Effect, Logger } from "effect"
import { fork } from "node:child_process"
import * as os from "node:os"
import { parseArgs } from "node:util"
import { scenarios } from "./scenarios.ts"

const { values } = parseArgs({
  options: {
    seeds: { type: "string", default: "20" },
    from: { type: "string", default: "1" },
    seed: { type: "string" },
    scenario: { type: "string" },
    worker: { type: "string" }
  }
})

const chosen = scenarios.filter((scenario) => values.scenario === undefined || scenario.name === values.scenario)
if (chosen.length === 0) {
  const names = scenarios.map(({ name }) => name).join(", ")
  console.error(`There is no scenario "${values.scenario}". Choose one of: ${names}`)
  process.exit(2)
}

const command = (scenario: string, seed: number) => `npm run simulate -- --scenario ${scenario} --seed ${seed}`

const runSeed = (scenario: (typeof scenarios)[number], seed: number) =>
  scenario.run(seed).pipe(
    Effect.catchDefect((defect) => Effect.fail(new Error(Cause.pretty(Cause.die(defect))))),
    Effect.result,
    Effect.provide(Logger.layer([])),
    Effect.runPromise
  )

/** Runs one seed and prints its full history. Returns whether it passed. */
const replaySeed = async (seed: number): Promise<boolean> => {
  let passed = true
  for (const scenario of chosen) {
    const result = await runSeed(scenario, seed)
    if (result._tag === "Failure") {
      console.log(`${scenario.name}: ${result.failure.message}`)
      passed = false
      continue
    }
    console.log(result.success.history.join("\n"))
    console.log(`${scenario.name}, seed ${seed}: ${result.success.problems.join("\n") || "passed"}`)
    passed &&= result.success.problems.length === 0
  }
  return passed
}

/** Runs every `step`th seed in a child process and reports the results to the parent. */
const runWorker = async (index: number, step: number, from: number, count: number) => {
  for (let seed = from + index; seed < from + count; seed += step) {
    for (const scenario of chosen) {
      const result = await runSeed(scenario, seed)
      const problems = result._tag === "Failure" ? [result.failure.message] : result.success.problems
      if (problems.length > 0) process.send?.({ seed, scenario: scenario.name, problems })
    }
    process.send?.({ seed })
  }
  process.disconnect!()
}

interface Report {
  readonly seed: number
  readonly scenario?: string
  readonly problems?: ReadonlyArray<string>
}

const runAll = async (count: number): Promise<boolean> => {
  const workers = Math.max(1, Math.min(os.availableParallelism(), count))
  const started = performance.now()
  const failures: Array<Required<Report>> = []
  let done = 0
  const showProgress = () => {
    const seconds = (performance.now() - started) / 1000
    const filled = Math.round((done / count) * 30)
    const bar = "#".repeat(filled).padEnd(30, ".")
    process.stderr.write(
      `\r[${bar}] ${done}/${count} seeds, ${(done / seconds).toFixed(1)} per second, ${failures.length} failed `
    )
  }
  await Promise.all(Array.from({ length: workers }, (_, index) =>
    new Promise<void>((resolve) => {
      const args = process.argv.slice(2).concat("--worker", `${index}/${workers}`)
      const child = fork(import.meta.filename, args, { execArgv: process.execArgv })
      child.on("message", (report: Report) => {
        if (report.problems === undefined) done++
        else failures.push(report as Required<Report>)
        if (process.stderr.isTTY || done === count) showProgress()
      })
      child.on("exit", () => resolve())
    })))
  failures.sort((a, b) => a.seed - b.seed)
  const seconds = (performance.now() - started) / 1000
  console.log(
    `\n${done} seeds in ${seconds.toFixed(0)} s, ${(done / seconds).toFixed(1)} per second, ${failures.length} failed`
  )
  for (const { problems, scenario, seed } of failures.slice(0, 5)) {
    console.log(`${scenario}, seed ${seed}: ${problems.join("; ")}\n  ${command(scenario, seed)}`)
  }
  for (const { scenario, seed } of failures.slice(5)) console.log(`  ${command(scenario, seed)}`)
  if (done < count) console.log(`${count - done} seeds did not run because a worker exited early`)
  return failures.length === 0 && done === count
}

const [from, count] = [Number(values.from), Number(values.seeds)]
if (values.worker !== undefined) {
  const [index, step] = values.worker.split("/").map(Number)
  await runWorker(index!, step!, from, count)
} else {
  const passed = values.seed === undefined ? await runAll(count) : await replaySeed(Number(values.seed))
  process.exitCode = passed ? 0 : 1
}
