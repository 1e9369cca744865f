/** Simulates one load on a patched library, and prints its figures as JSON: `node child.ts SETTINGS`. */
import { enableCompileCache } from "node:module"
import { type Patch, withPatches } from "../fastPaths/patch.ts"
import type { RULE_LOADS } from "./loads.ts"

export interface Settings {
  readonly load: keyof typeof RULE_LOADS
  readonly patches: ReadonlyArray<Patch>
  readonly seeds: number
}

// Otherwise every process would spend seconds on stripping the types of the library.
enableCompileCache()

const { load: title, patches, seeds }: Settings = JSON.parse(process.argv[2]!)
const load = (await withPatches(patches, () => import("./loads.ts"))).RULE_LOADS[title]
const { measureMean } = await import("../scale/measure.ts")
console.log(JSON.stringify(await measureMean({ ...load, title }, load.processes, seeds)))
