/**
 * Code shared by `processes.store.nightly.test.ts` and its child processes: the backend, and a server that replies with its process
 * id.
 */
import { Effect, Layer, Schema } from "effect"
import { Backend, DgenServer, FoundationDbBackend } from "effect-dgen"
import { withRootDirectory } from "../../support/rootDirectory.ts"
import * as Stores from "../../system/soak/store.ts"

const CLUSTER = "foundationdb:"

/**
 * Returns the backend for `store`: a SQLite file, a PostgreSQL URL, or `foundationdb:` followed by a cluster file. Its
 * tenants are stored under `root`.
 */
export const backendOf = (store: string, root: string) =>
  Layer.provide(
    Layer.effect(
      Backend.Backend,
      Effect.map(Backend.Backend, (backend) => withRootDirectory(root.split("/"), backend))
    ),
    store.startsWith(CLUSTER)
      ? FoundationDbBackend.layer({ clusterFile: store.slice(CLUSTER.length) })
      : Stores.backendLayer(store)
  )

export class Probe extends DgenServer.Service<Probe>()("Probe", {
  state: Schema.Int,
  hosted: true,
  messages: { Identify: DgenServer.call({ success: Schema.Struct({ pid: Schema.Int, count: Schema.Int }) }) }
}) {}

export const probeBehaviour = Probe.behaviour({
  init: Effect.succeed(0),
  handlers: { Identify: (_, count) => DgenServer.reply({ pid: process.pid, count: count + 1 }, count + 1) }
})
