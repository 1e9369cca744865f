/** Tests executions that use another tenant, in which an execution can have the same workflow and id. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Option, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, WorkflowEngine } from "effect/workflow"
import { result, test } from "./controlled.ts"
import {
  awaitGate,
  concurrently,
  finish,
  Flow,
  inOrder,
  start,
  startFlow,
  storedSleep,
  untilWaiting
} from "./observe.ts"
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

/** Provides the other tenant without its engine. */
const openOnlyTenant = Effect.map(Layer.build(Tenant.layer(["other"])), (context) => Effect.provideContext(context))

const REFUSAL = /tenant \["races"\], but is used under the tenant \["other"\].*together with its engine/

test("the engine refuses to start, await, signal or interrupt an execution under another tenant", function*() {
  const inOther = yield* openOnlyTenant
  yield* Effect.all([startFlow(awaitGate), start(), untilWaiting("gate")])
  const id = yield* Flow.executionId({ n: 1 })
  const unsafe = WorkflowEngine.WorkflowEngine.use((engine) => engine.interruptUnsafe(Flow, id))
  const operations = [
    start(2),
    result,
    Flow.poll(id),
    openGate(Flow, 1, "theirs"),
    Flow.interrupt(id),
    unsafe,
    Flow.resume(id)
  ]
  for (const operation of operations) {
    assert.match(yield* defectOf(inOther<unknown, unknown, WorkflowEngine.WorkflowEngine>(operation)), REFUSAL)
  }
  assert.strictEqual(yield* finish(), "open")
  assert.isTrue(Option.isNone(yield* Flow.poll(yield* Flow.executionId({ n: 2 }))))
})

for (const [place, wrap] of Object.entries(PLACES)) {
  test(`a signal that ${place} sends under another tenant, without its engine, does not reach its own execution`, function*() {
    const inOther = yield* openOnlyTenant
    yield* startFlow(inOrder(wrap(Effect.as(inOther(openGate(Flow, 1, "theirs")), "")), awaitGate))
    assert.match(yield* defectOf(result), REFUSAL)
  })
}

test("activities, their races, sleeps and waits run under another tenant", function*() {
  const inOther = yield* openOnlyTenant
  const read = Effect.map(Tenant.Tenant, ({ path }) => path.join()) as Effect.Effect<string>
  const named = (name: string) => Activity.make({ name, success: Schema.String, execute: read })
  const race = Activity.raceAll("race", [named("left"), named("right")])
  yield* startFlow(inOther(concurrently(named("alone"), race, storedSleep("nap", "1 second"), awaitGate)))
  yield* Effect.all([start(), untilWaiting("gate")])
  assert.strictEqual(yield* finish(), "other,other,nap,open")
})
