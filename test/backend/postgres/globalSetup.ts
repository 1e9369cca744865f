/** Starts one PostgreSQL server that all suite files of a Vitest project share. */
import type { TestProject } from "vitest/node"
import { startServer } from "./throwawayServer.ts"

export const setup = async (project: TestProject) => {
  const server = await startServer()
  project.provide("postgresUrl", server.url)
  return server.stop
}
