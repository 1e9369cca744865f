/** The list of all admin operations. The CLI and the dashboard offer each of them. */
import { auditOperations } from "../audit/operations.ts"
import { jobOperations } from "../jobs/operations.ts"
import { scheduleOperations } from "../jobs/schedules.ts"
import { processOperations } from "../processes/operations.ts"
import { durableActionOperations, serverActions } from "../servers/durableActions.ts"
import { indexOperations } from "../servers/indexes.ts"
import { messageOperations } from "../servers/messages.ts"
import { deadLetterOperations, serverOperations } from "../servers/operations.ts"
import { projectionOperations } from "../servers/projections.ts"
import { tenantOperations } from "../tenants/operations.ts"
import { executionSteps, workflowOperations } from "../workflows/operations.ts"

export const OPERATIONS = [
  ...Object.values(tenantOperations),
  ...Object.values(serverOperations),
  ...Object.values(deadLetterOperations),
  ...Object.values(indexOperations),
  ...Object.values(messageOperations),
  ...Object.values(projectionOperations),
  ...Object.values(durableActionOperations),
  serverActions,
  ...Object.values(jobOperations),
  ...Object.values(scheduleOperations),
  ...Object.values(workflowOperations),
  executionSteps,
  ...Object.values(processOperations),
  ...Object.values(auditOperations)
]

export type DeclaredOperation = (typeof OPERATIONS)[number]
