/** Logical backups of a schema on the test file's server. */
import { Effect } from "effect"
import { execFileSync } from "node:child_process"
import { program } from "./programs.ts"
import { server } from "./support.ts"

export const dump = (schema: string, ...options: Array<string>) =>
  Effect.sync(() => execFileSync(program("pg_dump"), ["--format=custom", `--schema=${schema}`, ...options, server.url]))

export const restoreDump = (input: Buffer, ...options: Array<string>) =>
  Effect.sync(() => execFileSync(program("pg_restore"), [`--dbname=${server.url}`, ...options], { input }))

/** The statement can deadlock with a read, and is then repeated. */
export const dropSchema = (schema: string) =>
  Effect.orDie(
    Effect.retry(Effect.tryPromise(() => server.run(`DROP SCHEMA IF EXISTS ${schema} CASCADE`)), { times: 5 })
  )
