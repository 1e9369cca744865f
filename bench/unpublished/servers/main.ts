/**
 * Compares durable servers with bare SQLite commits of the same size on the same file system. Each ratio compares two
 * measurements of the same run.
 *
 * ```sh
 * npm run bench -- servers
 * npm run bench -- servers --only calls --folder /dev/shm
 * npm run bench -- servers --only backlog --backlog 1000000
 * npm run bench -- servers --only idle --servers 10000
 * npm run bench -- servers --only hosting --existing 1000000
 * npm run bench -- servers --only hosting --part timers
 * npm run bench -- servers --only clearing --messages 1000000
 * npm run bench -- servers --only keys
 * npm run bench -- servers --only work --part inline
 * npm run bench -- servers --only growth --existing 1000000
 * npm run bench -- servers --only dashboard
 * ```
 *
 * `flush ms` is the duration of one SQLite commit, including its sync. On a disk the sync dominates, so this column
 * helps to compare results from different disks. `per flush` is the number of operations that shared one sync.
 */
import { Effect } from "effect"
import * as fs from "node:fs"
import { backlog } from "./backlog.ts"
import { calls, throughput } from "./calls.ts"
import { clearing } from "./clearing.ts"
import { dashboard } from "./dashboard.ts"
import { growth } from "./growth.ts"
import { hosting } from "./hosting.ts"
import { keys } from "./idempotency.ts"
import { idle } from "./idle.ts"
import { loop } from "./loop.ts"
import { memory } from "./memory.ts"
import { states } from "./state.ts"
import { folder, options, store, warmUp } from "./support.ts"
import { work } from "./work.ts"

const parts = {
  work,
  calls,
  throughput,
  keys,
  loop,
  backlog,
  states,
  memory,
  idle,
  hosting,
  growth,
  clearing,
  dashboard
}

const program = Effect.gen(function*() {
  yield* warmUp
  for (const [name, part] of Object.entries(parts)) {
    if (options.only === undefined || options.only === name) yield* Effect.scoped(part as typeof calls)
  }
})

await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(store)))
fs.rmSync(folder, { recursive: true })
