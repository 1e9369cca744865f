/** Restarts a worker process that an activity keeps killing with SIGKILL (rule W13). */
import { assert, it } from "@effect/vitest"
import { Array, Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { temporaryFolder } from "../support/temporary.ts"
import { until } from "../support/until.ts"
import { FATAL, Import } from "./fatal.ts"
import { engine } from "./orders.ts"

const DEFAULT_MAX_LOST_RUNS = 5
const filename = path.join(temporaryFolder(), "imports.db")

it.live(
  "an activity that kills its process stops its execution after five workers, and the other executions finish",
  () =>
    Effect.gen(function*() {
      const numbers = Array.range(1, 6)
      const ids = yield* Effect.forEach(numbers, (n) => Import.execute({ n }, { discard: true }))
      let kills = 0
      yield* Effect.forkScoped(Effect.forever(Effect.callback<void>((resume) => {
        const child = spawn(process.execPath, [path.join(import.meta.dirname, "fatal.ts"), filename], {
          stdio: ["pipe", "ignore", "inherit"]
        })
        child.on("close", () => resume(Effect.sync(() => void kills++)))
        return Effect.sync(() => child.kill("SIGKILL"))
      })))
      const details = yield* until(
        Effect.forEach(ids, (id) => Tenant.transact(Admin.workflows.get("Import", id))),
        (all) => kills > DEFAULT_MAX_LOST_RUNS || all.every(({ status }) => status !== "running")
      )
      assert.deepStrictEqual(
        details.map(({ status }) => status),
        numbers.map((n) => n === FATAL ? "stopped" : "succeeded")
      )
      assert.include(details[FATAL - 1]!.problem?.message, "5 runs in a row were lost")
      assert.include(details[FATAL - 1]!.problem?.message, "The activity \"parse\" may crash")
      assert.include((yield* Admin.tenants.problems()).items.map(({ _tag }) => _tag), "stoppedExecution")
      yield* Import.execute({ n: 100 })
      assert.isAtMost(kills, DEFAULT_MAX_LOST_RUNS)
    }).pipe(Effect.scoped, Effect.provide(engine(filename))),
  150_000
)
