/** Hosts `Probe` until it is killed. Usage: `node outageHost.ts URL`. */
import { Effect, Layer } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { Probe, probeBehaviour } from "../../server/hosting/shared.ts"

const store = Layer.provide(Tenant.layer(["listening"]), PostgresBackend.layer({ url: process.argv[2]! }))

await Effect.runPromise(Layer.launch(Layer.provide(Probe.layerHost(probeBehaviour), store)))
