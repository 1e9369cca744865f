/**
 * The measured process. It runs the load of another benchmark, and has V8 count its function calls or sample its
 * allocations. Counting calls changes how V8 optimizes, so one process does only one of the two.
 */
import { type HeapProfiler, Session } from "node:inspector/promises"
import { CALLERS, CARTS } from "../carts/cart.ts"
import { SINGLE } from "../jobs/queue.ts"
import { inParallel, type Participant, type Tally } from "../support/load.ts"

export interface Settings {
  readonly load: "cart" | "job" | "workflow"
  readonly unit: "function calls" | "allocated bytes"
}

export interface Counted extends Pick<Tally, "completed" | "failures"> {
  readonly byFile: Record<string, number>
}

interface Load extends Pick<Participant, "run"> {
  /** Stores what the operations change, so that none of those that are counted creates it. */
  readonly prepare?: () => Promise<unknown>
}

/** V8 counts the calls of only those functions that it compiles later, so a load imports the library when it starts. */
const LOADS: Record<Settings["load"], (url: string) => Promise<Load>> = {
  cart: async (url) => {
    const [{ defineCarts }, { FULL_CART }] = await Promise.all([
      import("../carts/effectDgen.ts"),
      import("../steadyState/load.ts")
    ])
    // With the default timeout, a slow process would reject calls as overloaded.
    const { start } = defineCarts({ initial: FULL_CART, timeout: 60_000 })
    const { add, run } = await start({ url, carts: CARTS, callers: CALLERS })
    const carts = Array(CARTS).keys()
    const prepare = () =>
      inParallel(CALLERS, async () => {
        for (const cart of carts) await add(cart)
      })
    return { prepare, run }
  },
  job: async (url) =>
    (await import("../jobs/effectDgen.ts")).start({ ...SINGLE, url, processes: 1, processIndex: 0, counterFile: "" }),
  workflow: async (url) => (await import("../workflows/effectDgen.ts")).start({ url, callers: 64 })
}

/** V8 allocates less in optimized code, and optimizes a function after a number of calls. It does not while it counts them. */
const WARM_UP_OPERATIONS: Record<Settings["unit"], number> = { "function calls": 500, "allocated bytes": 10_000 }

const SAMPLING = {
  samplingInterval: 16_384,
  includeObjectsCollectedByMajorGC: true,
  includeObjectsCollectedByMinorGC: true
}

const LIBRARY = new URL("../../src/", import.meta.url).href

const shorten = (url: string): string => url.replace(/.*\/(src\/internal|src|node_modules)\//, "")

type Add = (file: string, amount: number) => void

/** Bytes that Effect, Node.js or a driver allocates belong to the nearest file of the library that has called it. */
const addAllocations = (node: HeapProfiler.SamplingHeapProfileNode, caller: string, add: Add): void => {
  const file = node.callFrame.url.startsWith(LIBRARY) ? shorten(node.callFrame.url) : caller
  add(file, node.selfSize)
  for (const child of node.children) addAllocations(child, file, add)
}

export const start = async ({ load, unit, url }: Settings & { readonly url: string }) => {
  const session = new Session()
  session.connect()
  if (unit === "function calls") {
    await session.post("Profiler.enable")
    await session.post("Profiler.startPreciseCoverage", { callCount: true })
  }
  const { prepare, run } = await LOADS[load](url)

  const warmUp = async () => {
    await prepare?.()
    let completed = 0
    while (completed < WARM_UP_OPERATIONS[unit]) {
      const tally = await run(1)
      if (tally.failures > 0) return tally
      completed += tally.completed
    }
    return { completed, failures: 0 }
  }

  const countCalls = async (seconds: number, add: Add) => {
    // Taking the counts resets them.
    await session.post("Profiler.takePreciseCoverage")
    const tally = await run(seconds)
    for (const { functions, url } of (await session.post("Profiler.takePreciseCoverage")).result) {
      for (const { ranges } of functions) add(shorten(url), ranges[0]!.count)
    }
    return tally
  }

  const countBytes = async (seconds: number, add: Add) => {
    await session.post("HeapProfiler.startSampling", SAMPLING)
    const tally = await run(seconds)
    const { profile } = await session.post("HeapProfiler.stopSampling")
    addAllocations(profile.head, "(not called by the library)", add)
    return tally
  }

  const count = async (seconds: number): Promise<Counted> => {
    const byFile: Record<string, number> = {}
    const add: Add = (file, amount) => void (byFile[file] = (byFile[file] ?? 0) + amount)
    const { completed, failures } = await (unit === "function calls" ? countCalls : countBytes)(seconds, add)
    return { byFile, completed, failures }
  }

  return { warmUp, count }
}
