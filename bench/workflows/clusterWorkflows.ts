/** A measured process of `bench/workflows/main.ts`: Effect's cluster engine, with one runner and default options. */
import { NodeCrypto } from "@effect/platform-node"
import { PgClient } from "@effect/sql-pg"
import { Layer, Logger, Redacted } from "effect"
import { ClusterWorkflowEngine, SingleRunner } from "effect/cluster"
import type { Participant, Role } from "../support/load.ts"
import { startEngine } from "./effectWorkflow.ts"

export const start = ({ store }: Role): Promise<Participant> =>
  startEngine(
    ClusterWorkflowEngine.layer.pipe(
      Layer.provide(SingleRunner.layer()),
      Layer.provide(PgClient.layer({ url: Redacted.make(store), maxConnections: 10 })),
      Layer.provide([NodeCrypto.layerDigest, Logger.layer([])])
    ),
    true
  )
