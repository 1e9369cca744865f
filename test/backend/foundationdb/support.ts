/**
 * Provides a cluster for tests: the cluster in `FDB_CLUSTER_FILE`, or a temporary single-process cluster that stops
 * after the test file.
 *
 * The tests run in their own root directory, which is removed at the end, because an existing cluster retains data
 * between runs.
 */
import { Context, Effect, Layer } from "effect"
import { Backend, type BackendError, FoundationDbBackend, Tenant } from "effect-dgen"
import { afterAll, it } from "vitest"
import { findFoundationDb, whySkipped } from "../../../scripts/foundationDb.mjs"
import { withRootDirectory } from "../../support/rootDirectory.ts"
import { startCluster } from "./throwawayCluster.ts"

const found = findFoundationDb()

/** The reason why no cluster is available, or `undefined` if there is one. */
export const skipped = whySkipped(found)

const cluster = skipped !== undefined
  ? undefined
  : found.clusterFile !== undefined
  ? { clusterFile: found.clusterFile, stop: () => {} }
  : await startCluster(found)

/** Path of the cluster file, if a cluster is available. */
export const clusterFile = cluster?.clusterFile

/** Name of this run's root directory. */
const root = `test-${crypto.randomUUID().slice(-12)}`

const layer: Layer.Layer<Backend.Backend, BackendError.BackendError> = Layer.effect(
  Backend.Backend,
  Effect.map(
    Layer.build(FoundationDbBackend.layer({ clusterFile })),
    (context) => withRootDirectory([root], Context.get(context, Backend.Backend))
  )
)

if (cluster !== undefined) {
  afterAll(async () => {
    await Effect.runPromise(
      Effect.scoped(Effect.provide(Tenant.remove([root]), FoundationDbBackend.layer({ clusterFile })))
    )
    cluster.stop()
  })
}

/** Defines tests on the cluster. Without a cluster, defines one skipped test whose title gives the reason. */
export const onFoundationDb = (
  title: string,
  define: (layer: Layer.Layer<Backend.Backend, BackendError.BackendError>, clusterFile: string) => void
): void => {
  if (cluster === undefined) it.skip(`${title}: ${skipped}`, () => {})
  else define(layer, cluster.clusterFile)
}
