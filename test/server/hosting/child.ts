/**
 * Child process that hosts servers: `node child.ts <store> <root> <consumeK>`. It notifies its parent once its hosts
 * are running, and shuts down gracefully on SIGTERM.
 */
import { Effect, Layer, Logger } from "effect"
import { hostLayer, makeObservations, tenant } from "../../system/simulation/hosting.ts"
import { backendOf, Probe, probeBehaviour } from "./shared.ts"

const [, , store, root, consumeK] = process.argv
const told = makeObservations()
told.now = Date.now

const hosts = Layer.merge(hostLayer(told, { consumeK: Number(consumeK) }), Probe.layerHost(probeBehaviour))

const untilSigterm = Effect.callback<void>((resume) => {
  process.once("SIGTERM", () => resume(Effect.void))
  process.send!("hosts")
})

process.once("disconnect", () => process.exit())
await Effect.runPromise(untilSigterm.pipe(
  Effect.provide(hosts.pipe(Layer.provide(tenant), Layer.provide(backendOf(store!, root!)))),
  Effect.provide(Logger.layer([]))
))
process.disconnect!()
