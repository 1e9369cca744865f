/**
 * Workflows with three empty steps, compared with DBOS and Effect's cluster engine. All engines use one PostgreSQL server
 * with synchronous commits, each in its own database and processes. They take turns, and each figure is the median round.
 *
 * - `rates`: at least 1.5 times DBOS with one caller, and 3 times with 64.
 * - `suspended`: 100,000 suspended executions cost a worker no memory and under 1% of a core.
 * - `resume`: resuming after 1,000 steps takes a few transactions.
 *
 * ```sh
 * npm run bench -- workflows [--only rates|suspended|resume] [--store postgres|sqlite|URL] [--engine dbos|cluster|local|remote]
 *   [--callers 1] [--warm-up 10] [--seconds 2] [--rounds 3] [--executions 100000] [--steps 1000] [--folder .data]
 * ```
 */
import { parseArgs } from "node:util"
import { deploy, type Measurement } from "./fleet/deployment.ts"
import { forEachStore, type Store, uniqueName } from "./fleet/stores.ts"
import { measureResume, measureSuspended } from "./workflowsWaiting.ts"

const ENGINES = {
  dbos: { title: "DBOS", system: "dbos", shape: "1x" },
  cluster: { title: "Effect's cluster engine", system: "clusterWorkflows", shape: "1x" },
  local: { title: "effect-dgen", system: "workflows", shape: "1x" },
  remote: { title: "effect-dgen, caller in another process", system: "workflows", shape: "1+1" }
} as const

const TARGETS: Record<number, number | undefined> = { 1: 1.5, 64: 3 }

const options = parseArgs({
  options: {
    only: { type: "string", multiple: true, default: ["rates", "suspended", "resume"] },
    store: { type: "string", multiple: true, default: ["postgres", "sqlite"] },
    engine: { type: "string", multiple: true, default: Object.keys(ENGINES) },
    callers: { type: "string", multiple: true, default: ["1", "64"] },
    seconds: { type: "string", default: "2" },
    "warm-up": { type: "string", default: "10" },
    rounds: { type: "string", default: "3" },
    executions: { type: "string", default: "100000" },
    steps: { type: "string", default: "1000" },
    folder: { type: "string", default: ".data" }
  }
}).values

const medianRound = (rounds: ReadonlyArray<Measurement>): Measurement =>
  rounds.toSorted((a, b) => a.perSecond - b.perSecond)[Math.floor(rounds.length / 2)]!

const measureRates = async (store: Store) => {
  const engines = Object.entries(ENGINES).filter(([name, { system }]) =>
    options.engine.includes(name) && (store.kind === "postgres" || system === "workflows")
  )
  const deployed = []
  for (const [name, { shape, system, title }] of engines) {
    const role = { system, store: await store.create(), tenant: uniqueName(), checkout: undefined }
    const deployment = await deploy(shape, role, store.variables)
    const measure = (callers: number, seconds = options.seconds) =>
      deployment.measure({ workload: "calls", id: 0, servers: 1, callers, millis: 1_000 * Number(seconds) })
    await measure(64, options["warm-up"])
    deployed.push({ name, title, measure, stop: deployment.stop })
  }
  for (const callers of options.callers.map(Number)) {
    const rounds = deployed.map((): Array<Measurement> => [])
    for (let round = 0; round < Number(options.rounds); round++) {
      for (const [index, { measure }] of deployed.entries()) rounds[index]!.push(await measure(callers))
    }
    console.log(`  ${callers} ${callers === 1 ? "caller" : "callers"}`)
    const base = deployed[0]?.name === "dbos" ? medianRound(rounds[0]!) : undefined
    for (const [index, { name, title }] of deployed.entries()) {
      const { cpuMicros, p50Millis, p99Millis, perSecond } = medianRound(rounds[index]!)
      const target = name === "local" && TARGETS[callers] !== undefined ? ` (target: ${TARGETS[callers]})` : ""
      const ratio = base === undefined ? "" : `, ${(perSecond / base.perSecond).toFixed(2)} x DBOS${target}`
      const latency = `median ${p50Millis.toFixed(1)} ms, p99 ${p99Millis.toFixed(0)} ms`
      const cost = `${(cpuMicros / 1_000).toFixed(1)} ms of CPU`
      console.log(`    ${title.padEnd(40)}${perSecond.toFixed(0).padStart(6)}/s  ${latency}, ${cost}${ratio}`)
      const wrong = rounds[index]!.find((round) => round.wrong !== undefined)?.wrong
      if (wrong === undefined) continue
      console.log(`    WRONG: ${wrong}`)
      process.exitCode = 1
    }
  }
  for (const { stop } of deployed) await stop()
}

await forEachStore(options, async (store) => {
  console.log(store.title)
  if (options.only.includes("rates")) await measureRates(store)
  if (options.only.includes("resume")) await measureResume(await store.create(), Number(options.steps))
  if (options.only.includes("suspended")) await measureSuspended(await store.create(), Number(options.executions))
})
