import { Config, Effect, Layer, Option } from "effect"
import { PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"

/** PostgreSQL if `DATABASE_URL` is set, and otherwise a SQLite file. Several processes can share either. */
export const Backend = Layer.unwrap(Effect.gen(function*() {
  const url = yield* Config.option(Config.Redacted("DATABASE_URL"))
  if (Option.isSome(url)) return PostgresBackend.layer({ url: url.value })
  return SqliteBackend.layer({ filename: yield* Config.withDefault(Config.String("SQLITE_FILE"), "app.db") })
}))

export const TENANT = ["app"]

export const Store = Tenant.layer(TENANT).pipe(Layer.provide(Backend))
