/**
 * Provides one cluster to all suite files of a Vitest project: the cluster in `FDB_CLUSTER_FILE`, or a temporary
 * cluster.
 */
import type { TestProject } from "vitest/node"
import { findFoundationDb } from "../../../scripts/foundationDb.mjs"
import { startCluster } from "./throwawayCluster.ts"

export const setup = async (project: TestProject) => {
  const found = findFoundationDb()
  const cluster = found.clusterFile === undefined
    ? await startCluster(found)
    : { clusterFile: found.clusterFile, stop: () => {} }
  project.provide("clusterFile", cluster.clusterFile)
  return cluster.stop
}
