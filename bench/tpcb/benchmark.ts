/** The default transaction of pgbench, which resembles TPC-B: it changes an account, a teller and a branch, and logs that. */
import { type Benchmark, type Contender, EFFECT_DGEN } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { startPgbench } from "./pgbench.ts"

const CALLERS = 64
const REPLICAS = 2

const contenders = (branches: number): Array<Contender> => [
  {
    ...EFFECT_DGEN,
    start: (environment) =>
      startProcesses(
        environment,
        import.meta.resolve("./effectDgen.ts"),
        { branches, callers: CALLERS / REPLICAS },
        REPLICAS
      )
  },
  { id: "pgbench", title: "pgbench", start: (environment) => startPgbench(environment, branches, CALLERS) }
]

export const tpcb: Benchmark = {
  about: "TPC-B, beside pgbench",
  packages: [],
  cases: [{ id: "many", title: "TPC-B, ten branches", contenders: contenders(10) }]
}
