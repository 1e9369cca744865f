/**
 * The parts of a PostgreSQL backend that the `Backend` interface hides. The library needs them to write inside an
 * application's own SQL transaction, as `transactWith` does. They are not in `backend/postgres/driver/layer.ts`, because code
 * that imports them would then load the whole driver, even on another store.
 */
import type { Backend } from "../../../../Backend.ts"
import { sharedWeakMap } from "../../../base/platform/acrossCopies.ts"
import type { PostgresContext } from "./transaction.ts"

export interface PostgresInternals {
  readonly context: PostgresContext
  readonly storeId: string
}

/** Has an entry for each backend that is a PostgreSQL backend. */
export const internalsByBackend = sharedWeakMap<Backend["Service"], PostgresInternals>("postgresInternals")
