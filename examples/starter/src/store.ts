import { Config, Effect, Layer, Redacted } from "effect"
import { PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { resolve } from "node:path"

const logStore = (name: string) => Effect.log(`The store is ${name}`)

/** `DATABASE_URL` is `sqlite:FILE` or a PostgreSQL URL. It has no default. */
export const Backend = Layer.unwrap(Effect.gen(function*() {
  const url = Redacted.value(yield* Config.Redacted("DATABASE_URL"))
  if (url.startsWith("sqlite:")) {
    const filename = url.slice("sqlite:".length)
    const name = `sqlite:${resolve(filename)}`
    return Layer.tap(SqliteBackend.layer({ filename }), () => logStore(name))
  }
  // A password can be in the query or before the host.
  const name = url.replace(/\?.*/s, "").replace(/\/\/.*@/s, "//")
  return Layer.tap(PostgresBackend.layer({ url }), () => logStore(name))
}))

export const TENANT = ["app"]

export const Store = Tenant.layer(TENANT).pipe(Layer.provide(Backend))
