/** Selects the backend of a soak run from a PostgreSQL URL or a SQLite file name. */
import { PostgresBackend, SqliteBackend } from "effect-dgen"

/** Maximum number of connections per process. About a dozen processes share one PostgreSQL server. */
const CONNECTIONS = 4

export const backendLayer = (store: string) =>
  store.startsWith("postgres:")
    ? PostgresBackend.layer({ url: store, maxConnections: CONNECTIONS })
    : SqliteBackend.layer({ filename: store })
