/** A workflow of three empty steps, each durable before the next. The callers are in the worker's process. */
import { type Benchmark, type Contender, EFFECT_DGEN } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"

const contenders = (callers: number): Array<Contender> => {
  const start = (file: string): Contender["start"] => (environment, processes) =>
    startProcesses(environment, import.meta.resolve(file), { callers }, processes)
  return [{ ...EFFECT_DGEN, start: start("./effectDgen.ts") }, { id: "dbos", title: "DBOS", start: start("./dbos.ts") }]
}

export const workflows: Benchmark = {
  about: "Workflows of three steps, beside DBOS",
  packages: ["@dbos-inc/dbos-sdk"],
  takesProcesses: true,
  cases: [
    { id: "many", title: "Workflows, 64 callers", contenders: contenders(64) },
    { id: "one", title: "Workflows, one caller", contenders: contenders(1) }
  ]
}

export const delayedWorkflows: Benchmark = {
  about: "One caller's workflows beside DBOS, always with --delay 1",
  packages: workflows.packages,
  fixedOptions: { slowSyncMillis: 0, delayMillis: 1 },
  cases: [{
    id: "one",
    title: "Workflows, one caller, with a delay of 1 ms",
    contenders: contenders(1)
  }]
}
