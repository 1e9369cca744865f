/** How rates and costs change with the number of processes. It is a simulation, so it needs no store and has its own options. */
import { parseArgs } from "node:util"
import { parseCount } from "../support/commandLine.ts"
import { describeCommit } from "../support/run.ts"
import { type LoadId, LOADS } from "./loads.ts"
import { describeFigures, type Figures, measureMean } from "./measure.ts"

export interface LoadResult {
  readonly id: LoadId
  readonly title: string
  /** The means over the seeds, for each of `sizes`. */
  readonly figures: ReadonlyArray<Figures>
}

/** The content of `bench/results/scale.json`. */
export interface ScaleResults {
  readonly commit: string
  readonly seeds: number
  /** The numbers of processes. */
  readonly sizes: ReadonlyArray<number>
  readonly loads: ReadonlyArray<LoadResult>
}

export const SCALE_HELP = `npm run bench -- scale [options]

Options:
  --case LIST       Runs only these loads, separated by commas: ${Object.keys(LOADS).join(", ")}
  --sizes LIST      The numbers of processes. Gains are relative to the first. Default: 1,4,16
  --seeds N         Each figure is the mean of the seeds from 1 to N. Default: 2
  --publish         Stores the results in bench/results, and renews the pages and the charts`

const OPTIONS = {
  case: { type: "string" },
  sizes: { type: "string", default: "1,4,16" },
  seeds: { type: "string", default: "2" },
  publish: { type: "boolean", default: false }
} as const

/** Throws if `args` are invalid. */
export const parseScale = (args: Array<string>) => {
  const { values } = parseArgs({ args, options: OPTIONS })
  const ids = values.case?.split(",") ?? Object.keys(LOADS)
  const unknown = ids.find((id) => !Object.hasOwn(LOADS, id))
  if (unknown !== undefined) throw new Error(`There is no load "${unknown}"`)
  if (values.publish && values.case !== undefined) throw new Error("--publish needs every load, so leave out --case")
  return {
    ids: ids as Array<LoadId>,
    sizes: values.sizes.split(",").map((size) => parseCount("sizes", size)),
    seeds: parseCount("seeds", values.seeds),
    shouldPublish: values.publish
  }
}

export const runScale = async ({ ids, seeds, sizes }: ReturnType<typeof parseScale>): Promise<ScaleResults> => {
  const commit = describeCommit()
  const loads: Array<LoadResult> = []
  for (const id of ids) {
    const figures: Array<Figures> = []
    for (const size of sizes) {
      figures.push(await measureMean(LOADS[id], size, seeds))
      console.error(`${id} × ${size}: ${describeFigures(figures.at(-1)!)}`)
    }
    loads.push({ id, title: LOADS[id].title, figures })
  }
  return { commit, seeds, sizes, loads }
}
