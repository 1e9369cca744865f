/** OpenWorkflow polls for work and for results. A second contender has no such waits, and so shows its best case. */
import { fileURLToPath } from "node:url"
import { OpenWorkflow } from "openworkflow"
import { BackendPostgres } from "openworkflow/postgres"
import { BackendSqlite } from "openworkflow/sqlite"
import type { Participant } from "../support/load.ts"
import { CONCURRENCY, executeRepeatedly, type OpenQueue, type Settings, STEPS } from "./threeSteps.ts"

const open = async (url: string, onEnd?: () => void) => {
  const backend = url.startsWith("file:")
    ? BackendSqlite.connect(fileURLToPath(url))
    // It keeps its own pool of ten connections. With `?max=20` in the URL, its driver would open only one.
    : await BackendPostgres.connect(url)
  const client = new OpenWorkflow({ backend })
  const threeSteps = client.defineWorkflow({ name: "threeSteps" }, async ({ step }) => {
    let total = 0
    for (const name of STEPS) total += await step.run({ name }, async () => 1)
    onEnd?.()
    return total
  })

  /** An idle worker polls once for each of its slots, which would add to the database's costs in the others' turns. */
  const withWorker = async <A>(concurrency: number, use: () => Promise<A>): Promise<A> => {
    const worker = client.newWorker({ concurrency })
    await worker.start()
    return use().finally(() => worker.stop())
  }

  const countStored = async () => ({ executions: (await backend.countWorkflowRuns()).completed })
  return { backend, client, countStored, threeSteps, withWorker }
}

type Engine = Awaited<ReturnType<typeof open>>

const runAsDocumented = ({ threeSteps, withWorker }: Engine, callers: number): Participant["run"] => {
  const run = executeRepeatedly(callers, async () => (await threeSteps.run()).result())
  return (seconds) => withWorker(callers, () => run(seconds))
}

/** After each start, a worker claims one workflow. The caller gets its result in memory, as soon as that is stored. */
const runWoken = ({ backend, client, threeSteps }: Engine, callers: number): Participant["run"] => {
  const results = new Map<string, PromiseWithResolvers<number>>()
  const resultOf = (id: string) => results.get(id) ?? results.set(id, Promise.withResolvers()).get(id)!
  const complete = backend.completeWorkflowRun.bind(backend)
  backend.completeWorkflowRun = async (params) => {
    const completed = await complete(params)
    resultOf(completed.id).resolve(completed.output as number)
    return completed
  }
  return executeRepeatedly(callers, async () => {
    const { id } = (await threeSteps.run()).workflowRun
    const worker = client.newWorker({ concurrency: 1 })
    while (await worker.tick() === 0) await new Promise(setImmediate)
    return resultOf(id).promise.finally(() => results.delete(id))
  })
}

export const start = async (settings: Settings & { readonly isWoken: boolean }): Promise<Participant> => {
  const engine = await open(settings.url)
  const run = settings.isWoken ? runWoken : runAsDocumented
  return { run: run(engine, settings.callers), countStored: engine.countStored }
}

export const openQueue: OpenQueue = async (url, onEnd) => {
  const { countStored, threeSteps, withWorker } = await open(url, onEnd)
  return { add: () => threeSteps.run(), work: (isDrained) => withWorker(CONCURRENCY, () => isDrained), countStored }
}
