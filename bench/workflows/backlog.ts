/** A worker drains the workflows that were queued while no worker ran. The harness wakes nobody. */
import { inParallel, type Participant } from "../support/load.ts"
import type { OpenQueue } from "./threeSteps.ts"

const PRODUCERS = 32

/** `engine` is a module that exports `openQueue`. */
export const start = async ({ engine, url }: { readonly engine: string; readonly url: string }) => {
  const { openQueue }: { readonly openQueue: OpenQueue } = await import(engine)
  let left = 0
  let drained = Promise.withResolvers<number>()
  const queue = await openQueue(url, () => {
    if (--left === 0) drained.resolve(performance.now())
  })

  const fill = async (count: number) => {
    await inParallel(PRODUCERS, async () => {
      while (left < count) {
        left++
        await queue.add()
      }
    })
    return { completed: 0, failures: 0 }
  }

  /** The time includes the worker's start, but not its stop, for which an engine may wait out a poll. */
  const run: Participant["run"] = async () => {
    const [completed, startedAt] = [left, performance.now()]
    drained = Promise.withResolvers()
    await queue.work(drained.promise)
    return { completed, failures: 0, latencies: [], seconds: (await drained.promise - startedAt) / 1_000 }
  }

  return { fill, run, countStored: queue.countStored }
}
