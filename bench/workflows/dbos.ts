/** Calls the workflow directly, which spares DBOS the work of its queues. */
import { DBOS } from "@dbos-inc/dbos-sdk"
import { CONNECTIONS } from "../support/benchmark.ts"
import type { Participant } from "../support/load.ts"
import { queryOnce } from "../support/sql.ts"
import { executeRepeatedly, type Settings, STEPS } from "./threeSteps.ts"

const steps = STEPS.map((name) => DBOS.registerStep(async () => 1, { name }))

const threeSteps = DBOS.registerWorkflow(async () => {
  let total = 0
  for (const step of steps) total += await step()
  return total
}, { name: "threeSteps" })

export const start = async ({ callers, url }: Settings): Promise<Participant> => {
  DBOS.setConfig({ name: "bench", systemDatabaseUrl: url, systemDatabasePoolSize: CONNECTIONS, logLevel: "error" })
  await DBOS.launch()
  return {
    run: executeRepeatedly(callers, threeSteps),
    countStored: () =>
      queryOnce(url, "SELECT count(*)::int AS executions FROM dbos.workflow_status WHERE status = 'SUCCESS'")
  }
}
