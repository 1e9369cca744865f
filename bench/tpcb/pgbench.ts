import { execFile } from "node:child_process"
import { promisify } from "node:util"
import { program } from "../../test/backend/postgres/programs.ts"
import type { Environment, Running } from "../support/benchmark.ts"
import { startDatabaseCosts } from "../support/databaseCosts.ts"
import { queryOnce } from "../support/sql.ts"

export const startPgbench = async (environment: Environment, branches: number, clients: number): Promise<Running> => {
  const { url } = environment
  const pgbench = (...args: Array<string>) => promisify(execFile)(program("pgbench"), [...args, url])
  await pgbench("--initialize", `--scale=${branches}`)
  let completed = 0
  const measure = async (seconds: number) => {
    const endDatabaseCosts = await startDatabaseCosts(environment)
    const { stdout } = await pgbench("--no-vacuum", "--protocol=prepared", `--client=${clients}`, `--time=${seconds}`)
    const processed = Number(/actually processed: (\d+)/.exec(stdout)![1])
    completed += processed
    return { rate: Number(/tps = ([\d.]+)/.exec(stdout)![1]), failures: 0, ...await endDatabaseCosts(processed) }
  }
  const verify = async () => {
    const { stored } = await queryOnce(url, "SELECT count(*)::int AS stored FROM pgbench_history")
    if (stored !== completed) throw new Error(`pgbench reported ${completed} transactions, but stored ${stored}`)
  }
  return { warmUp: measure, measure, verify }
}
