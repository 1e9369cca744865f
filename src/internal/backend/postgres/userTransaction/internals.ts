/** Gives `transactWith` access to a PostgreSQL backend. It is separate from `backend/postgres/layer.ts`, so that servers do not load the driver. */
import type { Backend } from "../../../../Backend.ts"
import { sharedWeakMap } from "../../../base/platform/acrossCopies.ts"
import type { PostgresContext } from "../transaction.ts"

export interface PostgresInternals {
  readonly context: PostgresContext
  readonly storeId: string
}

/** Has an entry for each backend that is a PostgreSQL backend. */
export const internalsByBackend = sharedWeakMap<Backend["Service"], PostgresInternals>("postgresInternals")
