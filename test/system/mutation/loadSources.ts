/** Makes the tests' workers and their child processes load the plan's sources. The files in `src` stay unchanged. */
import { registerHooks } from "node:module"
import { plan } from "./plan.ts"

declare global {
  var coveredMutants: Set<string>
  var mutationProbe: (id: string, replacement: boolean, value?: unknown) => unknown
}

globalThis.coveredMutants = new Set()
globalThis.mutationProbe = (id, replacement, value) => {
  if (value !== replacement) coveredMutants.add(id)
  return value
}

registerHooks({
  load: (url, context, nextLoad) => {
    const loaded = nextLoad(url, context)
    return url in plan.sources ? { ...loaded, source: plan.sources[url]! } : loaded
  }
})
