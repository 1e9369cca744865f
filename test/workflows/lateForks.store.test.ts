/** Tests that no fork works beside the compensations of its function, and that unfinished detached work is listed. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Schema } from "effect"
import { Activity } from "effect/workflow"
import { atFirst, failOnce, interrupt, result, retry } from "./controlled.ts"
import {
  awaitGate,
  Child,
  Flow,
  inOrder,
  start,
  startFlow,
  storeAsOlderRelease,
  storedSleep,
  undoable,
  untilStatus
} from "./observe.ts"
import {
  after,
  child,
  discarded,
  dying,
  failUpon,
  leftToSettle,
  type Log,
  SLOW,
  slow,
  startFamily,
  untilEnded,
  upon
} from "./ownership.ts"
import { type Body, step, UNCACHED, workflowSuite } from "./support.ts"

const detach = (work: Body): Body => Effect.as(Effect.forkDetach(work), "")

/** A charge whose refund is slow. */
const charge = (log: Log): Body => Flow.withCompensation(step([], "charge"), () => Effect.orDie(slow(log, "refund")))

const REFUND = ["refund", "end refund"]

const fail = step([], "check", Effect.fail("no"))

workflowSuite("forks of a function that fails or is interrupted", (test) => {
  for (const [kind, work] of Object.entries({ activity: (log: Log) => step(log, "ship"), child: () => child() })) {
    test(
      `a detached fork starts no ${kind} during the compensations, and nothing is listed`,
      Effect.gen(function*() {
        const log: Log = []
        const body = inOrder(charge(log), detach(Effect.delay(work(log), "1 second")), fail)
        yield* Effect.andThen(startFamily(body, step(log, "ship")), Effect.flip(result))
        assert.deepStrictEqual([log, yield* leftToSettle], [REFUND, []])
      })
    )
  }

  test(
    "a failure cancels the activity of a detached fork, awaits its finalizer before any release, and lists it",
    Effect.gen(function*() {
      const log: Log = []
      const lock = Effect.acquireRelease(step([], "lock"), () => Effect.orDie(step(log, "unlock")))
      yield* startFlow(inOrder(charge(log), lock, detach(dying(log, "pack")), failUpon(log, "pack")), UNCACHED)
      yield* Effect.flip(result)
      assert.deepStrictEqual(log, ["pack", "killed pack", "unlock", ...REFUND])
      assert.match((yield* leftToSettle).join(), /^the activity "pack".*a detached fork had not finished$/)
    })
  )

  const OWNED: Record<string, (work: Body) => Effect.Effect<unknown, never, Effect.Services<Body>>> = {
    forkChild: Effect.forkChild,
    forkScoped: Effect.forkScoped,
    "a fork that a release interrupts": (work) => Effect.acquireRelease(Effect.forkDetach(work), Fiber.interrupt)
  }
  for (const [kind, fork] of Object.entries(OWNED)) {
    test(
      `the activity of ${kind} ends before the compensations, and is not listed`,
      Effect.gen(function*() {
        const log: Log = []
        yield* startFlow(inOrder(charge(log), Effect.andThen(fork(dying(log, "beat")), failUpon(log, "beat"))))
        yield* Effect.flip(result)
        assert.deepStrictEqual([log, yield* leftToSettle], [["beat", "killed beat", ...REFUND], []])
      })
    )
  }

  for (const [kind, fork] of Object.entries({ forkDetach: Effect.forkDetach, forkChild: Effect.forkChild })) {
    test(
      `after an interrupt, a fork of ${kind} starts nothing while the function waits for its child`,
      Effect.gen(function*() {
        const log: Log = []
        const later = Effect.delay(step(log, "ship"), "1500 millis")
        yield* startFamily(Effect.andThen(fork(later) as Effect.Effect<unknown>, child()), slow(log, "deploy"))
        yield* Effect.all([start(), after(log, "deploy"), interrupt, untilStatus("interrupted")])
        assert.deepStrictEqual(log, ["deploy", "end deploy"])
      })
    )
  }

  test(
    "an uninterruptible booking in a detached fork ends first, and its compensation is retried like any other",
    Effect.gen(function*() {
      const log: Log = []
      const crashOnce = Effect.suspend(() => log.lastIndexOf("cancel") === 2 ? Effect.die("down") : Effect.void)
      const booking = Flow.withCompensation(slow(log, "book"), () => Effect.orDie(step(log, "cancel", crashOnce)))
      yield* startFlow(inOrder(detach(Effect.uninterruptible(booking)), failUpon(log, "book")))
      yield* Effect.andThen(start(), untilStatus("failed"))
      assert.deepStrictEqual([log, yield* leftToSettle], [["book", "end book", "cancel", "cancel"], []])
    })
  )

  test(
    "a fork that an acquisition has started, and that nothing releases, ends before the compensations",
    Effect.gen(function*() {
      const log: Log = []
      const body = inOrder(charge(log), Effect.uninterruptible(detach(dying(log, "beat"))), failUpon(log, "beat"))
      yield* Effect.andThen(startFlow(body), Effect.flip(result))
      assert.deepStrictEqual(log, ["beat", "killed beat", ...REFUND])
    })
  )

  test(
    "the fork of a finalizer is not interrupted, and the execution ends only after its activities",
    Effect.gen(function*() {
      const log: Log = []
      const deposit = detach(inOrder(slow(log, "look up"), step(log, "return deposit")))
      yield* Effect.andThen(startFlow(Effect.onError(fail, () => Effect.orDie(deposit))), Effect.flip(result))
      assert.deepStrictEqual([log, yield* leftToSettle], [["look up", "end look up", "return deposit"], []])
    })
  )

  test(
    "a fork of an acquisition does not count as a finalizer's if an uninterruptible step fails next",
    Effect.gen(function*() {
      const log: Log = []
      const later = detach(Effect.delay(step(log, "ship"), "1 second"))
      yield* startFlow(inOrder(charge(log), Effect.uninterruptible(later), Effect.uninterruptible(fail)))
      assert.deepStrictEqual([yield* Effect.flip(result), log], ["no", REFUND])
    })
  )

  test(
    "a failure reaches the other forks and children at once, although a forkChild is slow to end",
    Effect.gen(function*() {
      const log: Log = []
      const later = Effect.delay(step(log, "ship"), "1 second")
      const forks = inOrder(discarded(), detach(later), Effect.as(Effect.forkChild(dying(log, "tail")), ""))
      yield* Effect.andThen(startFamily(inOrder(forks, failUpon(log, "tail")), later), Effect.flip(result))
      assert.deepStrictEqual(log, ["tail", "killed tail"])
    })
  )

  test(
    "the detached fork of an execution that release 0.1 has started goes on, and is not listed",
    Effect.gen(function*() {
      const log: Log = []
      const fork = detach(inOrder(upon(log, "refund"), step(log, "audit", Effect.never)))
      yield* Effect.all([start(), storeAsOlderRelease(), startFlow(inOrder(charge(log), fork, fail)), untilEnded()])
      assert.deepStrictEqual([log, yield* leftToSettle], [["refund", "audit", "end refund"], []])
    })
  )
})

workflowSuite("detached forks of a function that succeeds", (test) => {
  const UNFINISHED: Record<string, readonly [work: Body, listed: RegExp]> = {
    "an activity": [step([], "receipt", Effect.never), /^the activity "receipt"/],
    "a sleep": [Effect.delay(step([], "survey"), "1 day"), /^what follows the sleep "1 day"/],
    "a child that has not started": [child(), /^workflow "Child"/]
  }
  for (const [kind, [work, listed]] of Object.entries(UNFINISHED)) {
    test(
      `a success lists ${kind} of a detached fork`,
      Effect.gen(function*() {
        yield* Effect.andThen(startFlow(inOrder(undoable([], "pay"), detach(work))), result)
        const items = yield* leftToSettle
        assert.lengthOf(items, 1)
        assert.match(items[0]!, listed)
      })
    )
  }

  test(
    "a success leaves the child of a detached fork running, and lists neither that child nor a wait for a signal",
    Effect.gen(function*() {
      const log: Log = []
      const body = inOrder(detach(child()), detach(awaitGate), upon(log, "pack"))
      yield* Effect.andThen(
        startFamily(body, inOrder(step(log, "pack"), Effect.delay(step(log, "ship"), SLOW))),
        result
      )
      assert.deepStrictEqual([yield* child(), yield* leftToSettle], ["ship", []])
    })
  )
})

workflowSuite("a retry of an execution whose detached fork is listed", (test) => {
  /** Returns how many items the body's failure lists, how its retry ends, and how many are then listed. */
  const listedAround = Effect.fnUntraced(function*(body: Body, from?: string) {
    yield* Effect.andThen(startFamily(body, step([], "pack")), Effect.flip(result))
    const first = yield* leftToSettle
    yield* Effect.andThen(retry(from === undefined ? {} : { from }), Effect.exit(result))
    return [first.length, yield* untilEnded(), (yield* leftToSettle).length]
  })

  const beside = (work: Body, rest: Body): Body =>
    Effect.flatMap(Effect.forkDetach(work), (fork) => inOrder(rest, Fiber.join(fork)))

  const hangsOnce = (log: Log) => step(log, "charge", atFirst(Effect.never, Effect.void))

  const ship = (log: Log) => step([], "ship", Effect.andThen(after(log, "charge"), failOnce()))

  test(
    "an activity is no longer listed once the success has used it",
    Effect.gen(function*() {
      const log: Log = []
      assert.deepStrictEqual(yield* listedAround(beside(hangsOnce(log), ship(log))), [1, "succeeded", 0])
    })
  )

  test(
    "an activity stays listed if the retry fails again",
    Effect.gen(function*() {
      const log: Log = []
      assert.deepStrictEqual(yield* listedAround(inOrder(beside(hangsOnce(log), ship(log)), fail)), [1, "failed", 1])
    })
  )

  test(
    "an activity stays listed if it then fails, and the function succeeds without it",
    Effect.gen(function*() {
      const log: Log = []
      const charging = step(log, "charge", atFirst<void, string, never>(Effect.never, Effect.fail("down")))
      assert.deepStrictEqual(yield* listedAround(beside(Effect.orElseSucceed(charging, () => ""), ship(log))), [
        1,
        "succeeded",
        1
      ])
    })
  )

  test(
    "an activity stays listed if the success does not reach it",
    Effect.gen(function*() {
      const log: Log = []
      const execute = atFirst(Effect.succeed("charge"), Effect.succeed("gift"))
      const plan = Activity.make({ name: "plan", success: Schema.String, execute })
      const body = Effect.flatMap(
        plan,
        (name) => name === "charge" ? beside(hangsOnce(log), ship(log)) : step([], "gift")
      )
      assert.deepStrictEqual(yield* listedAround(body, "plan"), [1, "succeeded", 1])
    })
  )

  for (const detached of [false, true]) {
    test(
      `the start of ${detached ? "a detached execution" : "a child"} is no longer listed once the success has made it`,
      Effect.gen(function*() {
        const plan = step([], "plan", failOnce())
        const body = Effect.gen(function*() {
          const planned = yield* Effect.result(plan)
          const starting = Child.execute({ n: 1 }, { discard: true, detached })
          const fork = yield* Effect.forkDetach(starting, { startImmediately: true })
          // The fork computes the same id first, so the failure finds it in its start.
          yield* Child.executionId({ n: 1 })
          return yield* Effect.andThen(Effect.fromResult(planned), Fiber.join(fork))
        })
        assert.deepStrictEqual(yield* listedAround(body), [1, "succeeded", 0])
      })
    )
  }

  test(
    "what follows the sleep of a clean-up is no longer listed once the retry has succeeded",
    Effect.gen(function*() {
      const refund = Effect.forkDetach(inOrder(storedSleep("grace", "1 day"), step([], "refund")))
      assert.deepStrictEqual(yield* listedAround(Effect.onError(step([], "ship", failOnce()), () => refund)), [
        1,
        "succeeded",
        0
      ])
    })
  )
})
