import { execFile } from "node:child_process"
import { promisify } from "node:util"
import { program } from "../../test/backend/postgres/programs.ts"
import type { Running } from "../support/benchmark.ts"
import { queryOnce } from "../support/sql.ts"

export const startPgbench = async (url: string, branches: number, clients: number): Promise<Running> => {
  const pgbench = (...args: Array<string>) => promisify(execFile)(program("pgbench"), [...args, url])
  await pgbench("--initialize", `--scale=${branches}`)
  let completed = 0
  const measure = async (seconds: number) => {
    const { stdout } = await pgbench("--no-vacuum", "--protocol=prepared", `--client=${clients}`, `--time=${seconds}`)
    completed += Number(/actually processed: (\d+)/.exec(stdout)![1])
    return { rate: Number(/tps = ([\d.]+)/.exec(stdout)![1]), failures: 0 }
  }
  const verify = async () => {
    const { stored } = await queryOnce(url, "SELECT count(*)::int AS stored FROM pgbench_history")
    if (stored !== completed) throw new Error(`pgbench reported ${completed} transactions, but stored ${stored}`)
  }
  return { warmUp: measure, measure, verify }
}
