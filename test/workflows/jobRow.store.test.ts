/** Tests that the writers of an execution's job row and state row do not overwrite or miss each other. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { transactWithSlowReads } from "../jobs/slowReads.ts"
import { untilTrue } from "../support/until.ts"
import { awaitGate, awaitSignal, Flow, inOrder, start, startFlow, undoable, untilStatus } from "./observe.ts"
import { Gate, step, tokenOf, workflowSuite } from "./support.ts"

const SHORT_LEASE = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

workflowSuite("the job row of a run", (test) => {
  for (const unsafe of [false, true]) {
    test.slow(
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

  for (const names of [["interrupt", "complete"], ["complete", "interrupt"], ["interrupt", "interrupt"]] as const) {
    test(
      `one transaction can ${names.join(" and ")} a suspended execution concurrently`,
      Effect.gen(function*() {
        yield* startFlow(inOrder(awaitGate, awaitSignal("never")))
        const [id, token] = yield* Effect.all([start(), tokenOf(Flow, 1), untilStatus("suspended")])
        const operations = {
          interrupt: Effect.asVoid(DgenWorkflow.interruptTx(Flow, id)),
          complete: Effect.asVoid(DgenWorkflow.completeTx(Gate, { token, exit: Exit.succeed("open") }))
        }
        yield* transactWithSlowReads(Effect.forEach(names, (name) => operations[name], { concurrency: 2 }))
        yield* untilStatus("interrupted")
      })
    )
  }

  for (const order of ["before", "after"]) {
    test(
      `an execution gets a deferred that its starting transaction completes concurrently, just ${order} the start`,
      Effect.gen(function*() {
        yield* startFlow(awaitGate)
        const complete = DgenWorkflow.completeTx(Gate, { token: yield* tokenOf(Flow, 1), exit: Exit.succeed("open") })
        const both = [complete, Effect.asVoid(DgenWorkflow.startTx(Flow, { n: 1 }))]
        yield* transactWithSlowReads(Effect.all(order === "before" ? both : both.toReversed(), { concurrency: 2 }))
        yield* untilStatus("succeeded")
      })
    )
  }
})
