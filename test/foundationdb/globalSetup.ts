/** Gives all suite files of a project the cluster that `FDB_CLUSTER_FILE` names, or a throwaway one. */
import type { TestProject } from "vitest/node"
import { findFoundationDb } from "../../scripts/foundationDb.mjs"
import { startCluster } from "./throwawayCluster.ts"

export const setup = async (project: TestProject) => {
  const found = findFoundationDb()
  const cluster = found.clusterFile === undefined
    ? await startCluster(found)
    : { clusterFile: found.clusterFile, stop: () => {} }
  project.provide("clusterFile", cluster.clusterFile)
  return cluster.stop
}
