/** Runs real processes whose states and histories exceed the default budget for caches (rule G6). */
import { assert, it } from "@effect/vitest"
import { execFile } from "node:child_process"
import { join } from "node:path"
import { promisify } from "node:util"
import { server } from "../../backend/postgres/support.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const STORES = { SQLite: join(temporaryFolder(), "store.db"), PostgreSQL: server.url }

const CASES = [
  ["SQLite", "called text", 3_000],
  ["SQLite", "started wideText", 600],
  ["SQLite", "crashing wideText", 600],
  ["SQLite", "queued nested", 700],
  ["SQLite", "workflow wideText", 600],
  ["PostgreSQL", "queued text", 3_000],
  ["PostgreSQL", "callTx wideText", 600],
  ["PostgreSQL", "called dates", 700],
  ["PostgreSQL", "called list", 700]
] as const

it.each(CASES)("a process with a heap of 256 MB retains about a quarter of it (%s, %s)", async (store, name, count) => {
  const flags = ["--conditions=effect-dgen-source", "--max-old-space-size=256"]
  const program = join(import.meta.dirname, "smallHeapProcess.ts")
  const { stdout } = await promisify(execFile)(process.execPath, [...flags, program, STORES[store], `${count}`, name])
  assert.isAbove(Number(stdout), 10)
  assert.isBelow(Number(stdout), 105)
}, 300_000)
