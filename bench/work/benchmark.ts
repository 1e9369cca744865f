/**
 * Counts the function calls and the allocated bytes of one operation, and names the files that cause most. The counts
 * vary far less than times, so they show a saving of a few percent.
 */
import { parseArgs } from "node:util"
import { parseCount } from "../support/commandLine.ts"
import { openPostgres, type Postgres } from "../support/postgres.ts"
import { startProcesses } from "../support/processes.ts"
import { newSqliteUrl } from "../support/sql.ts"
import { sum } from "../support/statistics.ts"
import type { Counted, Settings } from "./counted.ts"

const CASES = ["cart", "job", "workflow"] as const
const STORES = ["sqlite", "postgres"] as const

/** The warm-up is a number of operations, which is slow on a busy machine and while V8 counts calls. */
const MAX_WARM_UP_SECONDS = 600

export const WORK_HELP = `npm run bench -- work [options]

Options:
  --case LIST       Counts only these operations, separated by commas: ${CASES.join(", ")}
  --store LIST      Uses only these stores: ${STORES.join(", ")}
  --seconds N       Length of each count. Default: 5
  --files N         The number of files that are listed for each count. Default: 10`

const parseList = <A extends string>(option: string, text: string | undefined, known: ReadonlyArray<A>) => {
  const names = text?.split(",") ?? known
  const unknown = names.find((name) => !known.includes(name as A))
  if (unknown !== undefined) throw new Error(`There is no ${option} "${unknown}"`)
  return names as ReadonlyArray<A>
}

/** Throws if `args` are invalid. */
export const parseWork = (args: Array<string>) => {
  const options = {
    case: { type: "string" },
    store: { type: "string" },
    seconds: { type: "string", default: "5" },
    files: { type: "string", default: "10" }
  } as const
  const { values } = parseArgs({ args, options })
  return {
    cases: parseList("case", values.case, CASES),
    stores: parseList("store", values.store, STORES),
    seconds: parseCount("seconds", values.seconds),
    files: parseCount("files", values.files)
  }
}

/** Returns the amount of each file for one operation, largest first. Each count has a new process and an empty store. */
const count = async (postgres: Postgres, store: typeof STORES[number], settings: Settings, seconds: number) => {
  await using cleanUp = new AsyncDisposableStack()
  const environment = await postgres.makeEnvironment(cleanUp)
  const url = store === "sqlite" ? newSqliteUrl(environment.folder) : environment.url
  const { runAll } = await startProcesses({ ...environment, url }, import.meta.resolve("./counted.ts"), settings)
  await runAll("warmUp", undefined, MAX_WARM_UP_SECONDS)
  const { byFile, completed, failures } = (await runAll<Counted>("count", seconds, seconds))[0]!
  if (failures > 0) throw new Error(`${failures} operations failed`)
  return Object.entries(byFile).map(([file, amount]) => ({ file, amount: amount / completed }))
    .sort((a, b) => b.amount - a.amount)
}

const format = (amount: number): string => Math.round(amount).toLocaleString("en")

export const runWork = async ({ cases, files, seconds, stores }: ReturnType<typeof parseWork>): Promise<void> => {
  const postgres = await openPostgres({ url: undefined, slowSyncMillis: 0, delayMillis: 0 })
  for (const load of cases) {
    for (const store of stores) {
      for (const unit of ["function calls", "allocated bytes"] as const) {
        const rows = await count(postgres, store, { load, unit }, seconds)
        console.log(`${load} on ${store}: ${format(sum(rows.map(({ amount }) => amount)))} ${unit}`)
        for (const { amount, file } of rows.slice(0, files)) console.log(`${format(amount).padStart(10)}  ${file}`)
      }
    }
  }
  postgres.close()
}
