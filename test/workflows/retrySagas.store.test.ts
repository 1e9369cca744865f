/** Tests that an operator's retry cannot ship a refunded order unpaid, or charge twice (rule W15). */
import { assert } from "@effect/vitest"
import { Effect, Option, Schedule, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { firstAttemptOf } from "../../src/internal/workflows/storage/firstAttempts.ts"
import * as Layout from "../../src/internal/workflows/storage/layout.ts"
import { until, untilTrue } from "../support/until.ts"
import { failOnce, interrupt, result, retry } from "./controlled.ts"
import {
  awaitGate,
  Child,
  concurrently,
  detailOf,
  finish,
  Flow,
  giveUp,
  inOrder,
  note,
  start,
  startFlow,
  stopByDeploy,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, startProcess, step, workflowSuite } from "./support.ts"

const Suspending = Flow.annotate(Workflow.SuspendOnFailure, true)

const soldOut = step([], "ship", Effect.fail("sold out"))

const nested = (body: Body) => step([], "order", body as Effect.Effect<string>)

/** A charge with a compensation. It adds its idempotency key to `keys`. */
const keyedCharge = (log: Array<string>, keys: Set<string>): Body =>
  Flow.withCompensation(
    step(log, "charge", Effect.map(DgenWorkflow.idempotencyKey("charge"), (key) => keys.add(key))),
    () => Effect.asVoid(note(log, "refund"))
  )

/** Asserts that no option lets `retry` or `retryAll` change the execution. Returns the message of the refusal. */
const assertRefused = Effect.fnUntraced(
  function*(reason: Admin.OperationRefused["reason"], from: string) {
    const before = yield* detailOf()
    const { message } = yield* Effect.flip(retry({ from }))
    for (const options of [{ from }, { from, force: true }, { from, force: true, dryRun: true }]) {
      assert.deepInclude(yield* Effect.flip(retry(options)), { _tag: "OperationRefused", reason })
      if (before.status === "stopped") continue
      const { refusals, retried } = yield* Admin.workflows.retryAll("Flow", options)
      assert.deepStrictEqual([retried, refusals.map(({ message }) => message)], [0, [message]])
    }
    assert.deepStrictEqual(yield* detailOf(), before)
    return message
  }
)

workflowSuite("retries after a compensation", (test) => {
  const orders: Record<string, Body> = {
    "a compensation with an activity": inOrder(undoable([], "charge"), soldOut),
    "a compensation without an activity": inOrder(
      Flow.withCompensation(step([], "charge"), () => Effect.void),
      soldOut
    ),
    "a compensation inside an activity": nested(inOrder(undoable([], "charge"), soldOut)),
    "a finalizer": inOrder(Effect.as(Workflow.addFinalizer(() => Effect.void), ""), step([], "charge"), soldOut)
  }
  for (const [kind, order] of Object.entries(orders)) {
    test(
      `after ${kind}, retry and retryAll are refused, even with force`,
      Effect.gen(function*() {
        yield* Effect.andThen(startFlow(order), Effect.flip(result))
        assert.propertyVal(yield* Effect.flip(retry()), "reason", "compensated")
        for (const from of ["charge", "ship"]) yield* assertRefused("compensated", from)
      })
    )
  }

  test(
    "the refusal says that the execution is over, and following its advice charges the refunded order again",
    Effect.gen(function*() {
      const keys = new Set<string>()
      const charge = keyedCharge([], keys)
      yield* Effect.andThen(startFlow(inOrder(charge, step([], "ship", failOnce()))), Effect.flip(result))
      const { message } = yield* Effect.flip(retry())
      assert.match(
        message,
        /is over.*whatever was not undone can happen twice.*removeTx.*from outside.*SuspendOnFailure/
      )
      yield* Tenant.transact(DgenWorkflow.removeTx(Flow, "1"))
      assert.deepStrictEqual([yield* result, keys.size], ["ship", 2])
    })
  )

  test(
    "an execution whose compensation was given up is refused",
    Effect.gen(function*() {
      yield* startFlow(inOrder(Flow.withCompensation(step([], "charge"), () => Effect.die("bug")), soldOut))
      yield* Effect.all([start(), untilStatus("stopped"), giveUp, untilStatus("failed")])
      yield* assertRefused("compensated", "charge")
    })
  )

  test(
    "an execution whose scoped finalizer was given up is refused",
    Effect.gen(function*() {
      yield* startFlow(inOrder(Effect.as(Effect.addFinalizer(() => Effect.die("bug")), ""), soldOut))
      yield* Effect.all([start(), untilStatus("stopped"), giveUp, untilStatus("failed")])
      assert.include(yield* assertRefused("compensated", "ship"), "this execution is over")
    })
  )

  test(
    "a stopped execution whose activity has compensated an attempt is refused, but can go on",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = Activity.retry(
        nested(inOrder(
          Flow.withCompensation(note(log, "charge"), () => Effect.asVoid(note(log, "refund"))),
          Effect.as(failOnce(), "")
        )),
        { times: 1 }
      )
      const old = yield* startFlow(inOrder(order, awaitGate))
      yield* Effect.all([start(), untilWaiting("gate"), old.stop, stopByDeploy])
      assert.include(yield* assertRefused("compensated", "order"), "workflows interrupt")
      yield* Effect.andThen(startFlow(inOrder(order, awaitGate)), finish())
      assert.deepStrictEqual(log, ["charge", "refund", "charge"])
    })
  )

  test(
    "a retry under SuspendOnFailure changes no key, and compensates nothing",
    Effect.gen(function*() {
      const [log, keys] = [[] as Array<string>, new Set<string>()]
      const charge = keyedCharge(log, keys)
      const order = inOrder(charge, step([], "ship", failOnce()))
      yield* startProcess(Suspending.toLayer(() => order))
      yield* Effect.all([start(), untilStatus("stopped"), retry({ from: "charge" }), result])
      assert.deepStrictEqual([log, keys.size], [["charge", "charge"], 1])
    })
  )
})

type Answer = "accepted" | "declined" | "lost" | "down" | "hanging"

/** The answer arrives only after `delay` has ended. */
type LateAnswer = readonly [answer: Answer, delay: Effect.Effect<void>]

/**
 * A provider that gives these answers first, and then accepts. A `lost` or `hanging` request takes effect. `sent` has the
 * key of every attempt, and `charged` the keys that are in effect.
 */
const makeBank = (...answers: Array<Answer | LateAnswer>) => {
  const [sent, charged] = [[] as Array<string>, new Set<string>()]
  const send = (key: string): Effect.Effect<string, string> => {
    const next = answers.shift() ?? "accepted"
    const [answer, delay] = typeof next === "string" ? [next, Effect.void] : next
    sent.push(key)
    if (answer !== "declined" && answer !== "down") charged.add(key)
    if (answer === "hanging") return Effect.never
    return Effect.andThen(delay, answer === "accepted" ? Effect.succeed(key) : Effect.fail(answer))
  }
  const charge: Body = DgenWorkflow.compensable({
    name: "charge",
    success: Schema.String,
    refusal: Schema.Literal("declined"),
    send,
    find: (key) => Effect.succeed(Option.liftPredicate(key, () => charged.has(key))),
    compensate: (key) => Effect.sync(() => charged.delete(key)),
    retry: Schedule.recurs(1),
    settleTime: 10
  }).pipe(Effect.mapError(String))
  return { charge, charged, sent }
}

const quote = step([], "quote")

const runUntilStopped = (order: Body) =>
  Effect.all([startProcess(Suspending.toLayer(() => order)), start(), untilStatus("stopped")])

/** Moves the first attempt of the request "charge" two days into the past. */
const ageRequest = Effect.flatMap(
  Flow.executionId({ n: 1 }),
  (id) =>
    Tenant.transact(withAttempt(Effect.fnUntraced(function*(tx) {
      const address = { workflow: "Flow", id }
      const key = Layout.keyOf(tx, address, "history", firstAttemptOf("charge"))
      const entry = (yield* Layout.readEntryAt(tx, address, key))!
      Layout.writeEntry(tx, key, { ...entry, at: entry.at - 2 * 86_400_000 })
    })))
)

const cancel = Effect.andThen(interrupt, untilStatus("interrupted"))

workflowSuite("retries of compensable requests", (test) => {
  test(
    "a request that has succeeded is not discarded, but a retry from a later step keeps its compensation",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank("lost")
      const order = inOrder(quote, charge, step([], "ship", failOnce()), awaitGate)
      const [worker] = yield* runUntilStopped(order)
      for (const from of ["quote", "charge"]) {
        assert.match(yield* assertRefused("request", from), /have succeeded: "charge".*workflows interrupt/)
      }
      yield* Effect.all([retry(), untilWaiting("gate"), worker.stop, stopByDeploy, assertRefused("request", "quote")])
      yield* Effect.andThen(startFlow(order), cancel)
      assert.deepStrictEqual([sent.length, charged.size], [2, 0])
    })
  )

  test(
    "a request that has succeeded in a parallel branch is not discarded with the failed step",
    Effect.gen(function*() {
      const { charge } = makeBank()
      const ship = Activity.retry(soldOut, { schedule: Schedule.spaced(500), times: 1 })
      yield* runUntilStopped(concurrently(ship, Effect.delay(charge, 100)))
      assert.propertyVal(yield* Effect.flip(retry({ force: true })), "reason", "request")
    })
  )

  test(
    "a retry of a parent keeps the request of its child",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank()
      yield* startProcess(Child.toLayer(() => charge))
      yield* runUntilStopped(inOrder(quote, Child.execute({ n: 1 }), step([], "ship", failOnce())))
      assert.deepStrictEqual((yield* retry({ from: "quote" })).kept, ["Child"])
      assert.deepStrictEqual([yield* result, sent.length, charged.size], ["ship", 1, 1])
    })
  )

  test(
    "a refused request is discarded without force, and its next refusal is final again",
    Effect.gen(function*() {
      const { charge, sent } = makeBank("declined", "declined")
      yield* runUntilStopped(inOrder(quote, charge))
      yield* Effect.all([retry({ from: "quote" }), untilStatus("stopped")])
      assert.lengthOf(sent, 2)
      yield* Effect.all([retry(), result])
      assert.deepStrictEqual([sent.length, new Set(sent).size], [3, 1])
    })
  )

  test(
    "the plan names the key of a request without an answer, and the interrupt that it advises undoes the request",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank("lost", "declined")
      yield* runUntilStopped(inOrder(quote, charge))
      const { needsForce } = yield* retry({ dryRun: true })
      assert.match(
        needsForce.join(),
        RegExp(`"charge".*${sent[0]}.*Ask the provider.*has arrived.*workflows interrupt`)
      )
      for (const options of [{}, { from: "quote" }, { from: "charge" }]) {
        assert.propertyVal(yield* Effect.flip(retry(options)), "reason", "request")
      }
      yield* cancel
      assert.strictEqual(charged.size, 0)
    })
  )

  test(
    "a request that was in progress at a stop is discarded only with force, and is still undone afterwards",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank("hanging", "declined", "declined")
      const old = yield* startFlow(inOrder(quote, charge), { shutdownGrace: 0 })
      yield* Effect.all([start(), untilTrue(() => sent.length === 1), old.stop, stopByDeploy])
      assert.propertyVal(yield* Effect.flip(retry({ from: "quote" })), "reason", "request")
      yield* Effect.andThen(retry({ from: "quote", force: true }), startFlow(inOrder(quote, charge)))
      assert.include(yield* Effect.flip(result), "has no answer")
      assert.strictEqual(charged.size, 0)
    })
  )

  test(
    "a retry from a step after a request without an answer needs no force, and keeps its compensation",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank("lost", "down")
      yield* runUntilStopped(inOrder(Effect.orElseSucceed(charge, () => ""), step([], "ship", failOnce()), awaitGate))
      yield* Effect.all([retry(), untilWaiting("gate"), cancel])
      assert.deepStrictEqual([sent.length, charged.size], [2, 0])
    })
  )

  test(
    "a request that a retry keeps in progress is not sent again after twelve hours",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank("hanging")
      const old = yield* startFlow(inOrder(quote, charge), { shutdownGrace: 0 })
      yield* Effect.all([
        start(),
        untilTrue(() => sent.length === 1),
        old.stop,
        stopByDeploy
      ])
      yield* Effect.all([ageRequest, retry(), startFlow(inOrder(quote, charge))])
      assert.include(yield* Effect.flip(result), "more than 12 hours ago")
      assert.deepStrictEqual([sent.length, charged.size], [1, 0])
    })
  )

  test(
    "discarding a request without an answer needs force, and starts its twelve hours again",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank("down", "down")
      yield* Effect.andThen(runUntilStopped(charge), ageRequest)
      assert.propertyVal(yield* Effect.flip(retry()), "reason", "request")
      yield* Effect.all([retry({ force: true }), result])
      assert.deepStrictEqual([sent.length, new Set(sent).size, charged.size], [3, 1, 1])
    })
  )
})

/** Waits inside an activity or a provider until the execution's history has a step. */
const untilRecorded = (name: string) =>
  until(detailOf(), ({ steps }) => steps.items.some((step) => step.name === name)).pipe(
    Effect.orDie,
    Effect.asVoid
  ) as Effect.Effect<void>

/**
 * Stops an execution whose history is: "reserve" fails while the charge is open, "pack" and "label" succeed, and then the
 * charge gets its answer. The two steps can end only because the failure of "reserve" waits for that answer.
 */
const runAbandonedCharge = Effect.fnUntraced(function*(answer: Answer) {
  const bank = makeBank([answer, untilRecorded("label")])
  const reservation = Effect.andThen(untilTrue(() => bank.sent.length > 0), failOnce())
  // Under `SuspendOnFailure`, the failure of an ordinary activity would not reach the function.
  const reserve: Body = DgenWorkflow.compensable({
    name: "reserve",
    refusal: Schema.Literal("down"),
    send: () => reservation,
    find: () => Effect.succeedNone,
    compensate: () => Effect.void
  }).pipe(Effect.mapBoth({ onFailure: String, onSuccess: String }))
  const parcel = concurrently(step([], "pack", untilRecorded("reserve")), step([], "label", untilRecorded("pack")))
  yield* runUntilStopped(concurrently(concurrently(bank.charge, reserve), parcel))
  return bank
})

workflowSuite("retries of a request whose caller was interrupted before the answer", (test) => {
  test(
    "the retry begins at the failure that has interrupted the request, and not at its late refusal",
    Effect.gen(function*() {
      const { charged, sent } = yield* runAbandonedCharge("declined")
      assert.strictEqual((yield* retry({ dryRun: true })).from, "reserve")
      yield* Effect.andThen(retry(), result)
      assert.deepStrictEqual([sent.length, charged.size], [2, 1])
    })
  )

  test(
    "a retry from the request sends it again, and an interrupt still undoes it",
    Effect.gen(function*() {
      const { charged, sent } = yield* runAbandonedCharge("declined")
      yield* Effect.andThen(retry({ from: "charge" }), untilStatus("stopped"))
      assert.deepStrictEqual([sent.length, charged.size], [2, 1])
      yield* cancel
      assert.strictEqual(charged.size, 0)
    })
  )

  test(
    "a retry that keeps the interruption keeps a late refusal, and does not send the request again",
    Effect.gen(function*() {
      const { sent } = yield* runAbandonedCharge("declined")
      yield* Effect.andThen(retry({ from: "label" }), untilStatus("stopped"))
      // An ordinary interrupt would not end an execution whose replay has left its history.
      yield* cancel
      assert.lengthOf(sent, 1)
    })
  )

  for (const answer of ["accepted", "lost"] as const) {
    test(
      `a retry that keeps the interruption is refused if the request may be in effect (${answer})`,
      Effect.gen(function*() {
        const { charged } = yield* runAbandonedCharge(answer)
        assert.propertyVal(yield* Effect.flip(retry({ from: "label" })), "reason", "request")
        yield* cancel
        assert.strictEqual(charged.size, 0)
      })
    )
  }

  test(
    "once a deploy has removed the cause of the interruption, the retry begins at the refusal",
    Effect.gen(function*() {
      const { charge, charged } = makeBank(["declined", untilRecorded("reserve")])
      let isFixed = false
      const reserve = Effect.tap(step([], "reserve"), () => isFixed ? Effect.void : Effect.die("bug"))
      yield* runUntilStopped(concurrently(charge, reserve))
      isFixed = true
      yield* Effect.andThen(Effect.flatMap(Flow.executionId({ n: 1 }), (id) => Flow.resume(id)), untilStatus("stopped"))
      assert.deepInclude(yield* retry(), { from: "charge", kept: ["reserve"] })
      yield* result
      assert.strictEqual(charged.size, 1)
    })
  )

  test(
    "a request that was refused after its caller's timeout is sent again by a retry",
    Effect.gen(function*() {
      const { charge, charged, sent } = makeBank(["declined", Effect.sleep("2 seconds")])
      yield* runUntilStopped(Effect.mapError(Effect.timeout(charge, "1 second"), String))
      yield* Effect.andThen(retry(), result)
      assert.deepStrictEqual([sent.length, charged.size], [2, 1])
    })
  )
})
