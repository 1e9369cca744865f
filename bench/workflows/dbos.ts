/** A measured process of `bench/workflows/main.ts`: DBOS with default options. A direct call is its fastest way to run a workflow. */
import { DBOS } from "@dbos-inc/dbos-sdk"
import type { Participant, Role } from "../support/load.ts"
import { STEPS, workflowParticipant } from "./threeSteps.ts"

export const start = async ({ store }: Role): Promise<Participant> => {
  const steps = STEPS.map((name) => DBOS.registerStep(async () => 1, { name }))
  const threeSteps = DBOS.registerWorkflow(async () => {
    let total = 0
    for (const step of steps) total += await step()
    return total
  }, { name: "threeSteps" })
  DBOS.setConfig({ name: "bench", systemDatabaseUrl: store, logLevel: "error" })
  await DBOS.launch()
  return workflowParticipant(threeSteps)
}
