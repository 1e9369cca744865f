/** Tests the transactions of a run that write its job row, and those that rely on it instead of the state row. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { untilTrue } from "../support/until.ts"
import { Flow, inOrder, start, startFlow, undoable, untilStatus } from "./observe.ts"
import { step, workflowSuite } from "./support.ts"

const SHORT_LEASE = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

workflowSuite("the job row of a run", (test) => {
  for (const unsafe of [false, true]) {
    test(
      `an activityTx interrupts its own execution after a lost run, with unsafe: ${unsafe}`,
      Effect.gen(function*() {
        const crashing = yield* startFlow(Effect.callback<never>(() => {}), SHORT_LEASE)
        const id = yield* start()
        yield* untilTrue(() => crashing.counts.runs > 0)
        crashing.store.isDown = true
        yield* crashing.stop

        const log: Array<string> = []
        const execute = Effect.as(DgenWorkflow.interruptTx(Flow, id, { unsafe }), "")
        const cancel = DgenWorkflow.activityTx({ name: "cancel", success: Schema.String, execute })
        yield* startFlow(inOrder(cancel, step(log, "first"), step(log, "second")), SHORT_LEASE)
        yield* untilStatus("interrupted")
        assert.notInclude(log, "second")
      })
    )
  }

  test(
    "the next step notices an interruptTx that follows a resume",
    Effect.gen(function*() {
      const [log, proceed] = [[] as Array<string>, Latch.makeUnsafe()]
      const body = inOrder(undoable(log, "charge", proceed.await), step(log, "ship"))
      const { run } = yield* startFlow((n) => n === 0 ? Effect.succeed("") : body)
      yield* run(Flow.execute({ n: 0 }))
      const id = yield* run(start())
      yield* untilTrue(() => log.length > 0)
      yield* Flow.resume(id)
      yield* Tenant.transact(DgenWorkflow.interruptTx(Flow, id))
      yield* Effect.andThen(proceed.open, untilStatus("interrupted"))
      assert.deepStrictEqual(log, ["charge", "undo charge"])
    })
  )
})
