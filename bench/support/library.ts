import { Layer, ManagedRuntime } from "effect"
import { PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { fileURLToPath } from "node:url"

export const backendOf = (url: string) =>
  url.startsWith("file:") ? SqliteBackend.layer({ filename: fileURLToPath(url) }) : PostgresBackend.layer({ url })

/** Starts an application in one tenant, with the backend's default options. The URL's scheme selects the store. */
export const startApplication = async <A, E>(url: string, application: Layer.Layer<A, E, Tenant.Tenant>) => {
  const tenant = Layer.provideMerge(Tenant.layer(["bench"]), backendOf(url))
  const runtime = ManagedRuntime.make(Layer.provideMerge(application, tenant))
  await runtime.context()
  return runtime
}
