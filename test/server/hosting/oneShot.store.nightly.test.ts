/** Tests real processes that live for one request, with `layerInline`, or for one cron entry, with `runUntilIdle`. */
import { assert, beforeEach, it } from "@effect/vitest"
import { Effect } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { execFile } from "node:child_process"
import * as path from "node:path"
import { skipUnless } from "../../support/skipUnless.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { Emails, Order, Shipping, tenant } from "../../system/shortRuns/shop.ts"
import { backendOf } from "./shared.ts"

const CHILD = path.join(import.meta.dirname, "../../system/shortRuns/child.ts")

storeSuite((name, _, { location, root }) => {
  /** Runs a process to its end, and returns the lines that it has printed, or the signal that has killed it. */
  const run = (role: string) =>
    Effect.callback<Array<string>>((resume, signal) => {
      execFile(process.execPath, [CHILD, location, root, role], { signal }, (error, output) =>
        resume(
          error && !error.signal
            ? Effect.die(error)
            : Effect.succeed(error ? [error.signal!] : output.trim().split("\n"))
        ))
    })

  /** Runs the cron entry at the times that it returns, until nothing is pending. Returns the side effects. */
  const drain = Effect.gen(function*() {
    const effects: Array<string> = []
    for (;;) {
      const lines = yield* run("cron")
      const next = lines.pop()
      effects.push(...lines)
      if (next === "idle") return effects
      yield* Effect.sleep(Math.max(0, Number(next) - Date.now()))
    }
  })

  beforeEach(({ skip }) => skip(location === "", "Another process cannot open this store."))

  it.live(`${name}: one process per request and a cron entry run all work, and a job whose process was killed`, () =>
    Effect.gen(function*() {
      skipUnless("signals")
      yield* Tenant.transact(Emails.add("first", "ada"))
      assert.deepStrictEqual(yield* run("killed"), ["SIGKILL"])
      assert.strictEqual(yield* Tenant.transact(Emails.getState("first")), "running")
      assert.deepStrictEqual([yield* run("request"), yield* run("request")], [["0"], ["1"]])
      const order = yield* Order.client({ tuid: ["a"] })
      yield* order.castLater("Note", "timer", { delay: "1 second" })
      yield* Tenant.transact(DgenWorkflow.startTx(Shipping, { id: "a", sleepMillis: 1_500 }))
      assert.includeMembers(yield* drain, ["durable action", "projection", "job", "activity", "after sleep"])
      assert.deepStrictEqual(yield* order.state, ["placed", "placed", "timer"])
      assert.deepInclude(yield* Tenant.transact(Emails.counts), { finished: 3, running: 0 })
    }).pipe(Effect.provide(tenant), Effect.provide(backendOf(location, root))))
})
