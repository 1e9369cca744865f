/** Tests `Jobs.RetryAfter` and `Jobs.PermanentFailure` together with other features of workflows. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { Flow, inOrder, startFlow, undoable, withAndWithoutCache } from "./observe.ts"
import { defectOf, increment, readCounter, step, workflowSuite } from "./support.ts"

const retryAfter = (delay: number) => Effect.die(new Jobs.RetryAfter({ delay }))

workflowSuite("the errors of jobs in activities", (test) => {
  withAndWithoutCache(
    test,
    "a timeout ends an activity that keeps asking for a retry",
    (options) =>
      Effect.gen(function*() {
        const log: Array<string> = []
        const send = step(log, "send", retryAfter(2_000))
        yield* startFlow(Effect.timeoutOrElse(send, { duration: 3_000, orElse: () => Effect.succeed("late") }), options)
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "late")
        assert.deepStrictEqual(log, ["send", "send"])
      })
  )

  test(
    "an activityTx that asks for a retry commits only the writes of its last run",
    Effect.gen(function*() {
      let runs = 0
      const execute = Effect.flatMap(increment("sent"), () => runs++ === 0 ? retryAfter(500) : Effect.succeed("sent"))
      yield* startFlow(DgenWorkflow.activityTx({ name: "send", success: Schema.String, execute }))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "sent")
      assert.strictEqual(yield* Tenant.transact(readCounter("sent")), 1)
    })
  )

  test(
    "a PermanentFailure is not retried even if the activity declares it, and the execution is compensated",
    Effect.gen(function*() {
      const log: Array<string> = []
      const execute = Effect.andThen(
        Effect.sync(() => log.push("send")),
        new Jobs.PermanentFailure({ cause: "no mailbox" })
      )
      const send = Activity.retry(Activity.make({ name: "send", error: Jobs.PermanentFailure, execute }), { times: 3 })
      yield* startFlow(inOrder(undoable(log, "charge"), Effect.as(Effect.ignore(send), "sent")))
      assert.include(yield* defectOf(Flow.execute({ n: 1 })), "no mailbox")
      assert.deepStrictEqual(log, ["charge", "send", "undo charge"])
    })
  )
})
