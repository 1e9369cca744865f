/** Starts one PostgreSQL server for all suite files of a project. */
import type { TestProject } from "vitest/node"
import { startServer } from "./throwawayServer.ts"

export const setup = async (project: TestProject) => {
  const server = await startServer()
  project.provide("postgresUrl", server.url)
  return server.stop
}
