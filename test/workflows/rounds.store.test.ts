/** Tests on each store that a second wait for a deferred stops an execution, whose every wake-up is a replay. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import {
  awaitGate,
  awaitSignal,
  Flow,
  inOrder,
  signal,
  start,
  startFlow,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { bookOf, call, startBank } from "./serverCalls/bank.ts"
import { type Body, openGate, step, UNCACHED, workflowSuite } from "./support.ts"

const APPROVALS: Record<string, (milestone: string, wait: Body) => Body> = {
  "the function": (_, wait) => wait,
  "an activity": (milestone, wait) => step([], `approve ${milestone}`, wait as Effect.Effect<string>)
}

workflowSuite("a second wait for a deferred", (test) => {
  for (const [waiter, approve] of Object.entries(APPROVALS)) {
    test(
      `one approval that ${waiter} awaits pays one milestone, and a deploy with a new deferred pays the next`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const contract = (second: Body) =>
          inOrder(
            inOrder(approve("design", awaitGate), step(log, "pay design"), awaitSignal("built")),
            inOrder(approve("build", second), step(log, "pay build"))
          )
        const process = yield* startFlow(contract(awaitGate), UNCACHED)
        yield* Effect.all([start(), openGate(Flow, 1), untilWaiting("built"), signal("built"), untilStatus("stopped")])
        assert.deepStrictEqual(log, ["pay design"])
        yield* Effect.all([process.stop, signal("second"), startFlow(contract(awaitSignal("second")))])
        yield* untilStatus("succeeded")
        assert.deepStrictEqual(log, ["pay design", "pay build"])
      })
    )
  }

  test(
    "one approval pays once in a loop whose step is a call",
    Effect.gen(function*() {
      yield* startBank()
      yield* startFlow(inOrder(awaitGate, call("Pay", "a"), awaitGate, call("Pay", "b")), UNCACHED)
      yield* Effect.all([start(), openGate(Flow, 1)])
      assert.include((yield* untilStatus("stopped")).problem!.message, `awaits the deferred "gate" again`)
      assert.deepStrictEqual(yield* bookOf(), ["a"])
    })
  )
})
