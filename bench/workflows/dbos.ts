import { DBOS, DBOSClient, type DBOSConfig } from "@dbos-inc/dbos-sdk"
import { CONNECTIONS } from "../support/benchmark.ts"
import type { Participant } from "../support/load.ts"
import { queryOnce } from "../support/sql.ts"
import { CONCURRENCY, executeRepeatedly, type OpenQueue, type Settings, STEPS } from "./threeSteps.ts"

/** With the default of a second, a queue would start only one batch of workflows in each second. */
export const POLL_MILLIS = 10

export const launch = (url: string, config?: Pick<DBOSConfig, "listenQueues">): Promise<void> => {
  DBOS.setConfig({
    name: "bench",
    systemDatabaseUrl: url,
    systemDatabasePoolSize: CONNECTIONS,
    logLevel: "error",
    ...config
  })
  return DBOS.launch()
}

const register = (onEnd?: () => void) => {
  const steps = STEPS.map((name) => DBOS.registerStep(async () => 1, { name }))
  return DBOS.registerWorkflow(async () => {
    let total = 0
    for (const step of steps) total += await step()
    onEnd?.()
    return total
  }, { name: "threeSteps" })
}

const countStored = (url: string) => () =>
  queryOnce(url, "SELECT count(*)::int AS executions FROM dbos.workflow_status WHERE status = 'SUCCESS'")

/** Calls the workflow directly, which spares DBOS the work of its queues. */
export const start = async ({ callers, url }: Settings): Promise<Participant> => {
  const threeSteps = register()
  await launch(url)
  return { run: executeRepeatedly(callers, threeSteps), countStored: countStored(url) }
}

export const openQueue: OpenQueue = async (url, onEnd) => {
  register(onEnd)
  await launch(url)
  await DBOS.registerQueue("backlog", { workerConcurrency: CONCURRENCY, minPollingIntervalMs: POLL_MILLIS })
  await DBOS.shutdown()
  const client = await DBOSClient.create({ systemDatabaseUrl: url, applicationName: "bench" })
  return {
    add: () => client.enqueue({ queueName: "backlog", workflowName: "threeSteps" }),
    work: async (isDrained) => {
      await launch(url)
      await isDrained
      await DBOS.shutdown({ workflowCompletionTimeoutMS: 30_000 })
    },
    countStored: countStored(url)
  }
}
