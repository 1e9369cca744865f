/** Tests the rows that release 0.2 leaves, which knows no places. The helpers write what that release would. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { setJob, wake } from "../../../src/internal/executions/signals.ts"
import { genericJobScope } from "../../../src/internal/jobs/definition/model.ts"
import { PlaceCounts } from "../../../src/internal/jobs/storage/places.ts"
import { eraseJob } from "../../../src/internal/jobs/storage/removal.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { type Address, readState, type State } from "../../../src/internal/workflows/storage/layout.ts"
import { clearRows, jobTypeOf } from "../../../src/internal/workflows/storage/stateMachine.ts"
import { until } from "../../support/until.ts"
import { workflowSuite } from "../support.ts"
import { defineDeploy, get, go, idOf, listKeys, start, Trace, untilHeld, untilStatus } from "./deployments.ts"

const asOlderRelease = (id: string, change: (tx: Attempt, address: Address, state: State) => Effect.Effect<unknown>) =>
  Effect.flatMap(idOf(id), (id) => {
    const address = { workflow: "Deploy", id }
    return Tenant.transact(
      withAttempt((tx) => Effect.flatMap(readState(tx, address), (state) => change(tx, address, state!)))
    )
  })

const remove = (id: string) =>
  asOlderRelease(
    id,
    (tx, address, state) =>
      Effect.map(eraseJob(genericJobScope(tx, jobTypeOf("Deploy")), address.id), () => clearRows(tx, address, state))
  )

const retry = (id: string, lane: "new" | "woken") =>
  asOlderRelease(id, (tx, address, state) => wake(tx, address, state, { isResumed: true }, lane))

/** "a" has the place, and "b" waits. */
const startTwo = Effect.fnUntraced(function*(trace: Trace) {
  const worker = yield* trace.serve()
  yield* Effect.all([start("ab"), untilStatus("a", "suspended"), untilHeld])
  return worker
})

workflowSuite("places and release 0.2", (test) => {
  test(
    "a running worker frees the place of an execution that the older release has removed",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([startTwo(trace), remove("a"), trace.expect("begin a, begin b")])
    })
  )

  test(
    "a worker frees such a place at its start, also if the id has started again",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([(yield* startTwo(trace)).stop, remove("a"), start("a")])
      yield* (yield* trace.serve()).run(Tenant.runUntilIdle())
      assert.deepStrictEqual(trace.lines, ["begin a", "begin b"])
      yield* Effect.andThen(go("b"), trace.expect("begin a, begin b, end b, begin a"))
    })
  )

  test(
    "a worker without the option frees such a place too, and deletes a count of zero",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([(yield* startTwo(trace)).stop, remove("a"), remove("b")])
      const countsOf = (tx: Attempt) => PlaceCounts.in(tx.prefix, [jobTypeOf("Deploy")])
      yield* Tenant.transact(withAttempt((tx) => Effect.sync(() => countsOf(tx).set(tx, ["unused"], 0))))
      assert.lengthOf(yield* listKeys, 1)
      yield* trace.serve(defineDeploy(undefined))
      yield* until(Tenant.transact(withAttempt((tx) => countsOf(tx).range(tx, {}))), (rows) => rows.length === 0)
    })
  )

  test(
    "a holder that the older release has queued behind the waiters keeps its place, and goes on",
    Effect.gen(function*() {
      const trace = new Trace()
      yield* Effect.all([startTwo(trace), retry("a", "new"), go("a"), trace.expect("begin a, end a, begin b")])
    })
  )

  test(
    "an execution that the older release has retried or interrupted waits for a place",
    Effect.gen(function*() {
      const trace = new Trace()
      trace.broken.add("a")
      yield* Effect.all([startTwo(trace), start("c"), go("a"), untilStatus("b", "suspended"), retry("a", "woken")])
      yield* asOlderRelease("c", (tx, address, state) => setJob(tx, address, "due", state, "woken"))
      yield* Effect.forEach("ac", (id) => until(get(id), ({ queued }) => queued?.kind === "place"))
      yield* trace.expect("begin a, begin b")
      yield* Tenant.transact(Admin.workflows.interrupt("Deploy", "c"))
      yield* Effect.andThen(go("b"), untilStatus("a", "failed"))
    })
  )
})
