import { Layer, ManagedRuntime } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"

/** Starts an application of this library, in one tenant and with the backend's default options. */
export const startApplication = async <A, E>(url: string, application: Layer.Layer<A, E, Tenant.Tenant>) => {
  const tenant = Layer.provide(Tenant.layer(["bench"]), PostgresBackend.layer({ url }))
  const runtime = ManagedRuntime.make(Layer.provideMerge(application, tenant))
  await runtime.context()
  return runtime
}
