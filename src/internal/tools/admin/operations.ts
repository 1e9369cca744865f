/** The list of all admin operations. The CLI and the dashboard offer each of them. */
import { indexOperations } from "./indexes.ts"
import { messageOperations } from "./messages.ts"
import { projectionOperations } from "./projections.ts"
import { deadLetterOperations, serverOperations } from "./serverOperations.ts"
import { tenantOperations } from "./tenantOperations.ts"

export const OPERATIONS = [
  ...Object.values(tenantOperations),
  ...Object.values(serverOperations),
  ...Object.values(deadLetterOperations),
  ...Object.values(indexOperations),
  ...Object.values(messageOperations),
  ...Object.values(projectionOperations)
]

export type DeclaredOperation = (typeof OPERATIONS)[number]
