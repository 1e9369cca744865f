/** The word for a job's state in the CLI and the dashboard. The dashboard's page imports this file too. */
import type { State } from "../../../jobs/definition/layout.ts"

export const formatJobState = (state: State, isCancelled: boolean | undefined): string => {
  if (!isCancelled) return state
  return state === "running" ? "cancelling" : "cancelled"
}
