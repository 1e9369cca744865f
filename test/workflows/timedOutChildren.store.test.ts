/** Tests that a success lists each child that a timer has interrupted, and none that another event has made unnecessary. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Schema } from "effect"
import { DurableDeferred } from "effect/workflow"
import { captureLogs } from "../server/support.ts"
import { until } from "../support/until.ts"
import { result } from "./controlled.ts"
import { awaitGate, concurrently, finish, inOrder, replayAtGate, startFlow, storedSleep } from "./observe.ts"
import { child, discarded, dying, leftToSettle, type Log, slow, startFamily, timeOut, upon } from "./ownership.ts"
import { type Body, step, UNCACHED, workflowSuite } from "./support.ts"

const forked = (work: Body): Body => Effect.as(Effect.forkChild(work), "")

const withLock = (work: Body): Body => Effect.ensuring(work, Effect.orDie(step([], "unlock")))

/** Forks a child, and passes the wait for that fork to `use`. */
const withJoin = (use: (join: Body) => Body): Body =>
  Effect.flatMap(Effect.forkChild(child()), (fork) => use(Fiber.join(fork)))

const TIMED_OUT = /^workflow "Child".*a child that a timer has interrupted/

workflowSuite("a success without a child", (test) => {
  const LISTED: Record<string, readonly [body: Body, children: number]> = {
    "a timeout": [timeOut(child()), 1],
    "a timeout with a fallback": [
      Effect.timeoutOrElse(child(), { duration: 1_000, orElse: () => step([], "other") }),
      1
    ],
    "a race with a named sleep": [Effect.race(child(), storedSleep("late", "1 second")), 1],
    "a named race with a sleep": [
      DurableDeferred.raceAll({
        name: "race",
        success: Schema.String,
        error: Schema.String,
        effects: [child(), storedSleep("late", "1 second")]
      }),
      1
    ],
    "a timeout around two children": [timeOut(concurrently(child(1), child(2))), 2],
    "a timeout whose branch runs a finalizer before it ends its fork": [
      timeOut(inOrder(forked(child()), withLock(awaitGate))),
      1
    ],
    "the timeout of a sibling that is slow to end": [
      Effect.orElseSucceed(
        Effect.mapError(
          Effect.as(Effect.all([child(), Effect.timeout(dying([], "quote"), 1_000)], { concurrency: 2 }), ""),
          String
        ),
        () => ""
      ),
      1
    ],
    "the function's end, after a timeout of the wait for its fork": [
      withJoin(timeOut),
      1
    ],
    "a timeout, after which the function catches the child's interrupt": [
      inOrder(timeOut(child()), Effect.as(Effect.exit(child()), "")),
      1
    ]
  }
  for (const [cause, [body, children]] of Object.entries(LISTED)) {
    test(
      `a success lists each child that was interrupted by ${cause}`,
      Effect.gen(function*() {
        // The sleep makes the parent replay the interrupt.
        yield* startFamily(
          inOrder(body, storedSleep("pause", "2 seconds"), step([], "last")),
          inOrder(slow([], "ship"), awaitGate),
          UNCACHED
        )
        yield* result
        const items = yield* leftToSettle
        assert.lengthOf(items, children)
        for (const item of items) assert.match(item, TIMED_OUT)
      })
    )
  }

  const QUIET: Record<string, (log: Log) => Body> = {
    "has lost a race to an activity": (log) => Effect.race(child(), upon(log, "ship")),
    "has lost such a race under a timeout": (log) => timeOut(Effect.race(child(), upon(log, "ship"))),
    "has lost such a race after a timeout of other work": (log) =>
      inOrder(timeOut(awaitGate), Effect.race(inOrder(forked(child()), withLock(awaitGate)), upon(log, "ship"))),
    "a fork has awaited until the function's end, after a timeout of other work": (log) =>
      inOrder(forked(child()), timeOut(awaitGate), upon(log, "ship")),
    "a fork has awaited, whose join has timed out and has then lost a race to an activity": (log) =>
      withJoin((join) => inOrder(timeOut(join), Effect.race(join, upon(log, "ship")))),
    "was started with discard, and survives a timeout": () => inOrder(discarded(), timeOut(child()))
  }
  for (const [kind, body] of Object.entries(QUIET)) {
    test(
      `a success does not list a child that ${kind}`,
      Effect.gen(function*() {
        const log: Log = []
        yield* startFamily(body(log), inOrder(step(log, "ship"), awaitGate), UNCACHED)
        yield* result
        assert.deepStrictEqual(yield* leftToSettle, [])
      })
    )
  }

  test(
    "a child that has timed out before any worker ran it is listed, also by another process, with both remedies",
    Effect.gen(function*() {
      const logs = captureLogs()
      yield* Effect.provide(replayAtGate(inOrder(timeOut(child()), awaitGate)), logs.layer)
      yield* finish()
      assert.match((yield* leftToSettle).join(), TIMED_OUT)
      const advice = /a timer has interrupted.*discard: true.*timeout inside the child/
      yield* until(Effect.sync(() => logs.lines), (lines) => lines.some((line) => advice.test(line)))
    })
  )

  test(
    "a parent that fails at its timeout does not list the child",
    Effect.gen(function*() {
      yield* startFlow(Effect.mapError(Effect.timeout(child(), "1 second"), String))
      yield* Effect.flip(result)
      assert.deepStrictEqual(yield* leftToSettle, [])
    })
  )
})
