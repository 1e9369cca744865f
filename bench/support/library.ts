import { Layer, ManagedRuntime } from "effect"
import { PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { fileURLToPath } from "node:url"

/** Starts an application in one tenant, with the backend's default options. A `file:` URL selects SQLite. */
export const startApplication = async <A, E>(url: string, application: Layer.Layer<A, E, Tenant.Tenant>) => {
  const backend = url.startsWith("file:")
    ? SqliteBackend.layer({ filename: fileURLToPath(url) })
    : PostgresBackend.layer({ url })
  const tenant = Layer.provideMerge(Tenant.layer(["bench"]), backend)
  const runtime = ManagedRuntime.make(Layer.provideMerge(application, tenant))
  await runtime.context()
  return runtime
}
