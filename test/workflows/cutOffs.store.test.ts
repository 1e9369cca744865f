/** Tests that work under `withCompensation` is listed as unsettled exactly if it may be in effect without a compensation. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Schema } from "effect"
import { Admin, DgenWorkflow } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { until, untilTrue } from "../support/until.ts"
import { atFirst, failOnce, interrupt, result, resume, retry } from "./controlled.ts"
import {
  awaitGate,
  Child,
  concurrently,
  detailOf,
  Flow,
  inOrder,
  listUnsettled,
  note,
  request,
  settle,
  start,
  startFlow,
  stopByDeploy,
  terminate,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, openGate, startProcess, step, UNCACHED, workflowSuite } from "./support.ts"

type Log = Array<string>
type Work = Effect.Effect<unknown, string>

const guarded = (log: Log, effect: Body): Body =>
  Flow.withCompensation(effect, () => Effect.asVoid(Effect.orDie(step(log, "undo"))))

const after = (log: Log, line: string) => untilTrue(() => log.includes(line))

/** A step that ends like `end`, once the hotel's activity has started. */
const flight = (log: Log, end: Work = Effect.fail("sold out")) =>
  step(log, "flight", Effect.andThen(after(log, "hotel"), end))

const hotel = (log: Log) => step(log, "hotel", Effect.never)

const late = (effect: Body) => Effect.timeoutOrElse(effect, { duration: 300, orElse: () => Effect.fail("late") })

/** Like `late`, with a time limit that expires once the step "confirm" has started. */
const lateAfter = (log: Log, effect: Body) =>
  Effect.raceFirst(effect, Effect.andThen(step(log, "limit", after(log, "confirm")), Effect.fail("late")))

/**
 * A trip fails, and the fork of a finalizer gets the hotel's answer only once the car's compensation has begun. Effect then runs
 * `cancel` at once, in that fork. The car's compensation ends after the answer and `linger`.
 */
const lateBooking = (
  log: Log,
  cancel: Effect.Effect<void, never, Effect.Services<Body>>,
  linger: Effect.Effect<unknown>
): Body => {
  const booking = Flow.withCompensation(step(log, "hotel", after(log, "return car")), () => cancel)
  const returnCar = step(log, "return car", Effect.andThen(linger, Effect.sleep(300)))
  const car = Flow.withCompensation(step(log, "car"), () => Effect.asVoid(Effect.orDie(returnCar)))
  return inOrder(car, Effect.onError(Effect.fail("sold out"), () => Effect.forkDetach(booking)))
}

const hangsOnce = () => atFirst<void, never, never>(Effect.never, Effect.void)

const cutOff = Effect.map(listUnsettled, (rows) => rows.flatMap((row) => row.cutOff.map(({ name }) => name)))

const untilEnded = until(detailOf(), ({ status }) => ["succeeded", "failed", "interrupted"].includes(status))

workflowSuite("work under withCompensation that is cut off", (test) => {
  const CASES: Record<string, readonly [listed: ReadonlyArray<string>, trip: (log: Log) => Body]> = {
    "a parallel step fails": [["hotel"], (log) => concurrently(guarded(log, hotel(log)), flight(log))],
    "a timeout is around withCompensation": [["hotel"], (log) => late(guarded(log, hotel(log)))],
    "a timeout is inside withCompensation": [["hotel"], (log) => guarded(log, late(hotel(log)))],
    "it loses a race, and the execution succeeds": [
      ["hotel"],
      (log) => Effect.race(guarded(log, hotel(log)), flight(log, Effect.void))
    ],
    "it loses a race although it is uninterruptible": [
      ["hotel"],
      (log) => Effect.race(Effect.uninterruptible(undoable(log, "hotel", Effect.sleep(300))), flight(log, Effect.void))
    ],
    "it has succeeded, and the rest of the effect is interrupted": [
      ["hotel"],
      (log) => late(guarded(log, inOrder(step(log, "hotel"), awaitGate)))
    ],
    "it has succeeded, and a timeout inside withCompensation follows": [
      ["confirm", "hotel"],
      (log) => guarded(log, lateAfter(log, inOrder(step(log, "hotel"), step(log, "confirm", Effect.never))))
    ],
    "its branch later loses a race to another booking": [
      ["hotel"],
      (log) =>
        Effect.race(
          inOrder(undoable(log, "hotel"), step(log, "confirm", Effect.never)),
          undoable(log, "hostel", after(log, "confirm"))
        )
    ],
    "only the activity is uninterruptible": [
      ["hotel"],
      (log) => concurrently(guarded(log, Effect.uninterruptible(step(log, "hotel", Effect.sleep(300)))), flight(log))
    ],
    "a detached fork still runs it at the end": [
      ["hotel"],
      (log) => Effect.andThen(Effect.forkDetach(guarded(log, hotel(log))), flight(log))
    ],
    "it succeeds in a detached fork during the compensations, and its own compensation has not ended": [
      ["hotel"],
      (log) => lateBooking(log, Effect.asVoid(awaitGate), Effect.void)
    ],
    "it succeeds in a detached fork during the compensations, and its own compensation dies": [
      ["hotel"],
      (log) => lateBooking(log, Effect.die("no cancellation"), Effect.void)
    ],
    "it succeeds in a detached fork during the compensations, and is compensated": [
      [],
      (log) => lateBooking(log, Effect.asVoid(Effect.orDie(step(log, "cancel"))), after(log, "cancel"))
    ],
    "an activity runs it": [
      ["hotel"],
      (log) => step(log, "trip", concurrently(guarded(log, hotel(log)), flight(log)) as Work)
    ],
    "it is a child that has never run": [[], (log) => late(guarded(log, Child.execute({ n: 1 })))],
    "it has no compensation": [[], (log) => concurrently(hotel(log), flight(log))],
    "it was forked before withCompensation began": [
      [],
      (log) => Effect.andThen(Effect.forkChild(inOrder(step(log, "wait"), hotel(log))), guarded(log, flight(log)))
    ],
    "withCompensation is uninterruptible": [
      [],
      (log) => concurrently(Effect.uninterruptible(undoable(log, "hotel", Effect.sleep(300))), flight(log))
    ],
    "a second try succeeds": [[], (log) => {
      const booking = undoable(log, "hotel", hangsOnce())
      return inOrder(Effect.catch(late(booking), () => booking), Effect.fail("sold out"))
    }],
    "the effect rejects its answer": [[], (log) => guarded(log, inOrder(step(log, "hotel"), Effect.fail("full")))],
    "the effect rejects its answer, and the branch is interrupted later": [[], (log) => {
      const rejected = Effect.ignore(guarded(log, inOrder(step(log, "hotel"), Effect.fail("full"))))
      return lateAfter(log, Effect.andThen(rejected, step(log, "confirm", Effect.never)))
    }],
    "it is a compensable request": [
      [],
      (log) => concurrently(guarded(log, request(log, "hotel", { send: Effect.sleep(300) })), flight(log))
    ]
  }
  for (const [situation, [listed, trip]] of Object.entries(CASES)) {
    test(
      `work is ${listed.length > 0 ? "listed" : "not listed"} if ${situation}`,
      Effect.gen(function*() {
        yield* Effect.all([startFlow(trip([]), UNCACHED), start(), untilEnded])
        assert.deepStrictEqual(yield* cutOff, listed)
      })
    )
  }

  test(
    "the problem has the activity's key but not that key's name, although the execution has ended in a replay",
    Effect.gen(function*() {
      const [log, keys] = [[] as Log, [] as Log]
      const book = Effect.flatMap(DgenWorkflow.idempotencyKey("room"), (key) => note(keys, key))
      const trip = Effect.race(
        guarded(log, step(log, "hotel", Effect.andThen(book, Effect.never))),
        flight(log, Effect.void)
      )
      yield* startFlow(inOrder(trip, awaitGate), UNCACHED)
      yield* Effect.all([start(), untilWaiting("gate"), openGate(Flow, 1), result])
      const { items } = yield* Admin.tenants.problems()
      assert.deepStrictEqual(items.map(({ error }) => error), [
        `Cut off: the activity "hotel" with the key ${keys[0]}.`
      ])
    })
  )

  test(
    "an activity that a shutdown has abandoned is listed if a cancel keeps it from running again",
    Effect.gen(function*() {
      const log: Log = []
      const old = yield* startFlow(guarded(log, hotel(log)), { shutdownGrace: 0 })
      yield* Effect.all([start(), after(log, "hotel"), old.stop, interrupt, startFlow(guarded(log, hotel(log)))])
      assert.deepStrictEqual([(yield* untilEnded).status, log, yield* cutOff], ["interrupted", ["hotel"], ["hotel"]])
    })
  )

  test(
    "an activity that a cancel has kept from starting is not listed, even if the compensations are replayed",
    Effect.gen(function*() {
      const [log, booked] = [[] as Log, Latch.makeUnsafe()]
      const first = Flow.withCompensation(step(log, "hotel", booked.await), () => Effect.ignore(awaitGate))
      yield* startFlow(inOrder(first, undoable(log, "car")), UNCACHED)
      yield* Effect.all([start(), after(log, "hotel"), interrupt, booked.open, untilWaiting("gate"), openGate(Flow, 1)])
      assert.deepStrictEqual([(yield* untilEnded).status, log, yield* cutOff], ["interrupted", ["hotel"], []])
    })
  )

  test(
    "after a cancel before the first run, detached forks start no activity and send no request",
    Effect.gen(function*() {
      const log: Log = []
      const notify = Workflow.addFinalizer(() => Effect.asVoid(Effect.orDie(step(log, "notify", Effect.sleep(300)))))
      const forks = Effect.all([Effect.forkDetach(guarded(log, hotel(log))), Effect.forkDetach(request(log, "charge"))])
      yield* Effect.all([start(), interrupt, startFlow(Effect.andThen(Effect.all([notify, forks]), awaitGate))])
      assert.strictEqual((yield* untilEnded).status, "interrupted")
      assert.deepStrictEqual([log, yield* cutOff], [["notify"], []])
    })
  )

  test(
    "a termination, which replays nothing, lists what was cut off earlier",
    Effect.gen(function*() {
      const log: Log = []
      const old = yield* startFlow(Effect.catch(late(guarded(log, hotel(log))), () => awaitGate))
      yield* Effect.all([start(), untilWaiting("gate"), old.stop, stopByDeploy, terminate, startFlow(awaitGate)])
      assert.deepStrictEqual([(yield* untilEnded).status, yield* cutOff], ["interrupted", ["hotel"]])
    })
  )
})

workflowSuite("a retry of an execution whose activity was cut off", (test) => {
  test(
    "it clears the record once that activity has succeeded",
    Effect.gen(function*() {
      const [log, booked] = [[] as Log, Latch.makeUnsafe()]
      yield* startFlow(inOrder(concurrently(undoable(log, "hotel", booked.await), flight(log, failOnce())), awaitGate))
      yield* Effect.all([start(), untilStatus("failed"), retry()])
      yield* untilTrue(() => log.filter((line) => line === "hotel").length === 2)
      assert.deepStrictEqual(yield* cutOff, ["hotel"])
      yield* Effect.andThen(booked.open, untilWaiting("gate"))
      assert.deepStrictEqual(yield* listUnsettled, [])
      yield* Effect.andThen(openGate(Flow, 1), result)
      assert.deepStrictEqual(yield* listUnsettled, [])
    })
  )

  test(
    "it keeps the record if that activity then fails",
    Effect.gen(function*() {
      const log: Log = []
      const booking = undoable(log, "hotel", atFirst<void, string, never>(Effect.never, Effect.fail("full")))
      yield* startFlow(concurrently(booking, flight(log, failOnce())))
      yield* Effect.all([start(), untilStatus("failed"), retry()])
      assert.deepStrictEqual([yield* Effect.flip(result), yield* cutOff], ["full", ["hotel"]])
    })
  )

  for (const [status, suspends] of [["failed", false], ["stopped", true]] as const) {
    test(
      `the activity is listed if the retried function takes another path, after the execution was ${status}`,
      Effect.gen(function*() {
        const log: Log = []
        const execute = atFirst(Effect.succeed("book"), Effect.succeed("skip"))
        const check = Activity.make({ name: "check", success: Schema.String, execute })
        const trip = Effect.flatMap(
          check,
          (plan) => plan === "book" ? late(guarded(log, hotel(log))) : Effect.succeed(plan)
        )
        yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, suspends).toLayer(() => trip))
        yield* Effect.all([start(), untilStatus(status), retry({ from: "check" })])
        assert.deepStrictEqual([yield* result, yield* cutOff], ["skip", ["hotel"]])
      })
    )
  }

  test(
    "a settled execution can be neither retried nor resumed, because its booking may be cancelled",
    Effect.gen(function*() {
      const log: Log = []
      const trip = concurrently(guarded(log, hotel(log)), flight(log, Effect.die("bug")))
      yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => trip))
      assert.isTrue((yield* Effect.andThen(start(), untilStatus("failed"))).canResume)
      yield* settle({ force: true })
      assert.deepInclude(yield* Effect.flip(retry({ force: true })), { reason: "compensated" })
      assert.isFalse(yield* resume)
    })
  )
})
