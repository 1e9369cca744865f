/** Tests executions that use another tenant, in which an execution can have the same workflow and id. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { result, test } from "./controlled.ts"
import { awaitGate, finish, Flow, inOrder, start, startFlow, untilWaiting } from "./observe.ts"
import { type Body, defectOf, openGate, step } from "./support.ts"

const openOther = Effect.map(
  Layer.build(Layer.fresh(
    Flow.toLayer(() => awaitGate).pipe(
      Layer.provideMerge(DgenWorkflow.layer()),
      Layer.provideMerge(Tenant.layer(["other"]))
    )
  )),
  (context) => Effect.provideContext(context)
)

const PLACES = {
  "a function": (send: Body) => send,
  "an activity": (send: Body) => step([], "send", send as Effect.Effect<string>)
}

for (const [place, wrap] of Object.entries(PLACES)) {
  test(`a signal that ${place} sends to another tenant reaches only that tenant's execution`, function*() {
    const inOther = yield* openOther
    yield* inOther(Effect.all([start(), untilWaiting("gate")]))
    yield* startFlow(inOrder(wrap(Effect.as(inOther(openGate(Flow, 1, "theirs")), "")), awaitGate))
    assert.strictEqual(yield* Effect.andThen(start(), inOther(result)), "theirs")
    assert.strictEqual(yield* finish(), "open")
  })
}

test("checkLeaseTx is a defect in a transaction of another tenant", function*() {
  const inOther = yield* openOther
  yield* startFlow(step([], "write", Effect.orDie(inOther(Tenant.transact(DgenWorkflow.checkLeaseTx)))))
  assert.include(yield* defectOf(result), "on the tenant of its workflow")
})
