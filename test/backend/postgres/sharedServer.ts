/** Databases on the server that `globalSetup.ts` starts. Other test files use that server at the same time. */
import { randomUUID } from "node:crypto"
import { afterAll, beforeAll, inject } from "vitest"
import { NOT_INSTALLED, programFolder } from "./programs.ts"
import { type Database, databaseAt } from "./throwawayServer.ts"

declare module "vitest" {
  interface ProvidedContext {
    /** The port of the shared server, if it is running. */
    postgresPort: number | undefined
  }
}

const port = inject("postgresPort")

const administer = (statement: string) => {
  if (programFolder === undefined) throw new Error(NOT_INSTALLED)
  if (port === undefined) throw new Error("This project has no PostgreSQL. Name the file *.integration.test.ts.")
  return databaseAt(port, "postgres").run(statement)
}

/** Names a database that does not exist yet, and drops it after the tests of the current file or `describe` block. */
const reserve = (): Database => {
  const name = `test_${randomUUID().slice(-12)}`
  if (port !== undefined) afterAll(() => administer(`DROP DATABASE IF EXISTS ${name} WITH (FORCE)`))
  return databaseAt(port ?? 0, name)
}

const create = async ({ database }: Database) => {
  await administer(`CREATE DATABASE ${database}`)
}

/** Creates a database at once, for a file that uses it while it declares its tests. */
export const createDatabase = async (): Promise<Database> => {
  const database = reserve()
  await create(database)
  return database
}

/** Returns a database that exists while the tests of the current file or `describe` block run. */
export const temporaryDatabase = (): Database => {
  const database = reserve()
  beforeAll(() => create(database))
  return database
}
