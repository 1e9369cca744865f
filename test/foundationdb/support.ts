/**
 * A cluster for tests: the one that `FDB_CLUSTER_FILE` names, or a throwaway one of a single process, in a folder of its
 * own and on a free port, that ends with the tests of its file.
 *
 * Tests on it see a root directory of their own, which is removed at the end: a cluster keeps what earlier runs left.
 */
import { Context, Effect, Layer } from "effect"
import { Backend, type BackendError, FoundationDbBackend, Tenant } from "effect-dgen"
import { afterAll, it } from "vitest"
import { findFoundationDb, whySkipped } from "../../scripts/foundationDb.mjs"
import { withRootDirectory } from "../support/rootDirectory.ts"
import { startCluster } from "./throwawayCluster.ts"

const found = findFoundationDb()

/** Why there is no cluster, or `undefined`. */
export const skipped = whySkipped(found)

const cluster = skipped !== undefined
  ? undefined
  : found.clusterFile !== undefined
  ? { clusterFile: found.clusterFile, stop: () => {} }
  : await startCluster(found)

/** The cluster's file, where there is a cluster. */
export const clusterFile = cluster?.clusterFile

/** The directory of this run. */
const root = `test-${Buffer.from(globalThis.crypto.getRandomValues(new Uint8Array(6))).toString("hex")}`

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

/** Defines tests on the cluster, or one skipped test that says why there are none. */
export const onFoundationDb = (
  title: string,
  define: (layer: Layer.Layer<Backend.Backend, BackendError.BackendError>, clusterFile: string) => void
): void => {
  if (cluster === undefined) it.skip(`${title}: ${skipped}`, () => {})
  else define(layer, cluster.clusterFile)
}
