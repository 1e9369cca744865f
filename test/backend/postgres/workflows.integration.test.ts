/** `startTx` and `completeTx` in caller-managed transactions. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Layer } from "effect"
import { DgenWorkflow, PostgresBackend } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { client, live } from "../../store/userTransaction/userClient.ts"
import { define, Gate, tokenOf, untilResult } from "../../workflows/support.ts"

const Flow = define("Flow")
const Worker = Layer.provideMerge(Flow.toLayer(() => DurableDeferred.await(Gate)), DgenWorkflow.layer())

live("startTx and completeTx commit and roll back with the caller's transaction", () =>
  Effect.gen(function*() {
    const { pg, run } = yield* client
    const token = yield* tokenOf(Flow, 1)
    const complete = (value: string) => DgenWorkflow.completeTx(Gate, { token, exit: Exit.succeed(value) })
    const start = DgenWorkflow.startTx(Flow, { n: 1 })
    yield* run("BEGIN")
    yield* PostgresBackend.transactWith(pg, Effect.andThen(start, complete("rolled back")))
    yield* run("ROLLBACK")
    yield* run("BEGIN")
    yield* Effect.replicateEffect(PostgresBackend.transactWith(pg, start), 2)
    yield* run("COMMIT")
    yield* untilResult(Flow, 1, "Suspended")
    yield* run("BEGIN")
    yield* PostgresBackend.transactWith(pg, complete("committed"))
    yield* run("COMMIT")
    assert.strictEqual(yield* Flow.execute({ n: 1 }), "committed")
  }).pipe(Effect.provide(Worker)))
