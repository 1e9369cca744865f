/** The options that `fleet` and `realistic` share, and the loop over the stores that these options select. */
import * as fs from "node:fs"
import * as os from "node:os"
import { type Row, ROWS } from "./load.ts"
import { defaultStores, forEachStore, type Store } from "./stores.ts"

export const SHARED_USAGE =
  `  --stores LIST      postgres, sqlite or foundationdb (started temporarily), a PostgreSQL URL whose user can create
                     databases, or fdb:CLUSTER_FILE (the data stays in the cluster). Default: all that can be started
  --seconds N        Length of one measurement. Default: 3
  --runs N           Number of measurements of which the median is reported. Default: 5
  --warm-up N        Seconds of calls before the first measurement, for each process. Default: 4
  --slow-sync MS     Makes every disk sync of the store slower (Linux, needs cc)
  --delay MS         Adds this time to every round trip to the store (Linux, needs cc)
  --json FILE        Also writes all measurements to a file`

export const SHARED_OPTIONS = {
  "stores": { type: "string" },
  "seconds": { type: "string", default: "3" },
  "runs": { type: "string", default: "5" },
  "warm-up": { type: "string", default: "4" },
  "slow-sync": { type: "string", default: "0" },
  "delay": { type: "string", default: "0" },
  "json": { type: "string" },
  "help": { type: "boolean" }
} as const

type NumberName = "seconds" | "runs" | "warm-up" | "slow-sync" | "delay"
type Options = Record<NumberName, string> & { readonly stores?: string; readonly json?: string }

export const numberOption = (options: Options, name: NumberName): number => {
  if (Number(options[name]) >= 0) return Number(options[name])
  throw new Error(`--${name} must be a number that is not negative`)
}

/** Parses a list that is separated by commas, or one of the words `all` and `none`. */
export const listOption = <Name extends string, A extends string>(
  options: Record<NoInfer<Name>, string>,
  name: Name,
  allowed: ReadonlyArray<A>
): ReadonlyArray<A> => {
  if (options[name] === "all") return allowed
  const values = options[name] === "none" ? [] : options[name].split(",") as Array<A>
  if (values.every((value) => allowed.includes(value))) return values
  throw new Error(`--${name} accepts only ${allowed.join(", ")}`)
}

/** Parses a list of rows, which are named by their number of callers. */
export const rowsOption = <Name extends string>(options: Record<NoInfer<Name>, string>, name: Name): Array<Row> =>
  listOption(options, name, ROWS.map(({ callers }) => `${callers}`))
    .map((callers) => ROWS.find((row) => `${row.callers}` === callers)!)

/** Measures each selected store, and prints its results before it starts the next. */
export const reportStores = async <A>(
  options: Options,
  measure: (store: Store) => Promise<A>,
  format: (results: A) => string
): Promise<void> => {
  const [slowSyncMillis, delayMillis] = [numberOption(options, "slow-sync"), numberOption(options, "delay")]
  const store = options.stores?.split(",") ?? defaultStores(delayMillis)
  const stores: Array<A> = []
  await forEachStore({ store, folder: os.tmpdir(), slowSyncMillis, delayMillis }, async (store) => {
    stores.push(await measure(store))
    console.log(`${format(stores.at(-1)!)}\n`)
    // The list of stores is omitted, because a URL can contain a password.
    const json = { options: { ...options, stores: undefined }, cores: os.availableParallelism(), stores }
    if (options.json !== undefined) fs.writeFileSync(options.json, JSON.stringify(json, undefined, 2))
  })
}
