/** Starts the one PostgreSQL server of a Vitest run. Every project that may need it lists this file. */
import type { TestProject } from "vitest/node"
import { programFolder } from "./programs.ts"
import { startServer } from "./throwawayServer.ts"

/** No test crashes this server, so it needs no syncs. Its connections must suffice for all workers. */
const SETTINGS = ["fsync=off", "full_page_writes=off", "shared_buffers=256MB", "max_connections=500"]

export const setup = async ({ vitest }: TestProject) => {
  // Vitest sets up one project at a time, and all projects see what the root project provides.
  const isStarted = vitest.getProvidedContext().postgresPort !== undefined
  // Without PostgreSQL, a test fails when it asks for a database, and the other tests run.
  if (isStarted || programFolder === undefined) return undefined
  const server = await startServer(SETTINGS)
  process.env.EFFECT_DGEN_POSTGRES_TEMPLATE = await server.coldCopy()
  vitest.provide("postgresPort", server.port)
  return () => {
    delete process.env.EFFECT_DGEN_POSTGRES_TEMPLATE
    server.stop()
  }
}
