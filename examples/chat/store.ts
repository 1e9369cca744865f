/** The store of all processes. `CHAT_STORE` is a SQLite file or a PostgreSQL URL. */
import { Layer } from "effect"
import { PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"

const store = process.env["CHAT_STORE"] ?? ".data/chat.db"

export const TenantLive = Tenant.layer(["demo", "chat"]).pipe(
  Layer.provide(
    /^postgres(ql)?:/.test(store) ? PostgresBackend.layer({ url: store }) : SqliteBackend.layer({ filename: store })
  )
)
