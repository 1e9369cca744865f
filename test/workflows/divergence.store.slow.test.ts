/** Tests deploys that change concurrent branches without a patch. Each stops the execution (rule W13). */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { untilTrue } from "../support/until.ts"
import {
  awaitGate,
  awaitSignal,
  concurrently,
  finish,
  Flow,
  inOrder,
  note,
  replayAtGate,
  signal,
  start,
  startFlow,
  storedSleep,
  terminate,
  undoable,
  untilStatus
} from "./observe.ts"
import { type Body, openGate, step, workflowSuite } from "./support.ts"

const NOTHING = Effect.succeed("")
const CRASHES = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

const shipOrRefund = (log: Array<string>, paid: Body, cancelled: Body, work?: Effect.Effect<unknown>): Body =>
  Effect.race(Effect.as(paid, "ship"), Effect.as(cancelled, "refund")).pipe(
    Effect.flatMap((name) => step(log, name, work)),
    Effect.tap(awaitGate)
  )

const assertStopped = (word: string) =>
  Effect.map(untilStatus("stopped"), ({ problem }) => assert.include(problem?.message, word))

const interrupt = (unsafe: boolean) =>
  Effect.flatMap(start(), (id) => Tenant.transact(Admin.workflows.interrupt("Flow", id, { unsafe })))

/** Runs the body in a process that crashes when it runs `crash`. */
const crashIn = Effect.fnUntraced(function*(body: (crash: Effect.Effect<never>) => Body) {
  const crash = Effect.andThen(Effect.sync(() => worker.store.isDown = true), Effect.never)
  const worker: Effect.Success<ReturnType<typeof startFlow>> = yield* startFlow(body(crash), CRASHES)
  yield* Effect.all([start(), untilTrue(() => worker.store.isDown), worker.stop])
})

workflowSuite("a deploy that changes a branch", (test) => {
  const ADDED: Record<string, Body> = {
    "a short sleep": storedSleep("added", 200),
    "an activity": step([], "added"),
    "a wait": awaitSignal("added")
  }
  for (const [name, added] of Object.entries(ADDED)) {
    test.slow(
      `a late signal does not win a finished race whose winner has gained ${name}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const version = (first: Body) =>
          shipOrRefund(log, inOrder(first, step(log, "check")), inOrder(awaitSignal("late"), step(log, "apologize")))
        const deployed = yield* replayAtGate(version(NOTHING), Effect.void, version(added))
        yield* signal("late")
        yield* Effect.all([assertStopped("check"), deployed.stop, startFlow(version(NOTHING))])
        assert.deepStrictEqual([yield* finish(), log], ["ship", ["check", "ship"]])
      })
    )
  }

  const LOSERS: Record<string, Body> = { signal: awaitSignal("late"), activity: step([], "late", Effect.sleep(300)) }
  for (const [name, loser] of Object.entries(LOSERS)) {
    test.slow(
      `the ${name} that has lost a race just before a crash does not win it after a wait is added to the winner`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const version = (first: Body, work?: Effect.Effect<never>) =>
          shipOrRefund(log, inOrder(first, step(log, "check")), loser, work)
        yield* crashIn((crash) => version(NOTHING, crash))
        const deployed = yield* Effect.andThen(signal("late"), startFlow(version(awaitSignal("added"))))
        yield* Effect.all([assertStopped("check"), deployed.stop, startFlow(version(NOTHING))])
        assert.deepStrictEqual([yield* finish(), log], ["ship", ["check", "ship", "ship"]])
      })
    )
  }

  test.slow(
    "an execution stops if the removal of a step lets the loser of a finished race win",
    Effect.gen(function*() {
      const log: Array<string> = []
      const version = (last: Body) => shipOrRefund(log, storedSleep("paid", 500), inOrder(step(log, "ask"), last))
      const old = version(step(log, "removed", Effect.never))
      const deployed = yield* replayAtGate(old, Effect.void, version(NOTHING))
      yield* Effect.all([openGate(Flow, 1), assertStopped("paid"), deployed.stop, startFlow(old)])
      assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log], ["ship", ["ask", "removed", "ship"]])
    })
  )

  const OVERTAKEN: Record<string, readonly [Body, Body]> = {
    "a wait is added before a step": [awaitSignal("added"), storedSleep("removed", 500)],
    "a step is removed before the failure": [NOTHING, NOTHING]
  }
  for (const [name, [added, delay]] of Object.entries(OVERTAKEN)) {
    test.slow(
      `a failure does not skip the compensation of another branch after ${name}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const undo = () => Effect.asVoid(Effect.orDie(inOrder(note(log, "undo"), awaitGate)))
        const version = (added: Body, delay: Body) =>
          inOrder(
            Flow.withCompensation(NOTHING, undo),
            concurrently(
              inOrder(added, undoable(log, "hotel", Effect.sleep(200))),
              inOrder(step(log, "ask"), delay, Effect.fail("refused"))
            )
          )
        const old = version(NOTHING, storedSleep("removed", 500))
        const deployed = yield* replayAtGate(old, Effect.void, version(added, delay))
        yield* Effect.all([openGate(Flow, 1), assertStopped("hotel")])
        assert.deepStrictEqual(log, ["hotel", "ask", "undo hotel", "undo"])
        yield* Effect.all([deployed.stop, startFlow(old), untilStatus("failed")])
      })
    )
  }
})

workflowSuite("an interrupt after a deploy", (test) => {
  for (const unsafe of [false, true]) {
    for (const terminates of [false, true]) {
      test.slow(
        `${unsafe ? "an unsafe" : "a safe"} one stops the execution at an added wait, until ${
          terminates ? "it is terminated" : "a rollback compensates it"
        }`,
        Effect.gen(function*() {
          const log: Array<string> = []
          const version = (added: Body) => inOrder(undoable(log, "car"), added, undoable(log, "hotel"), awaitGate)
          const deployed = yield* replayAtGate(version(NOTHING), Effect.void, version(awaitSignal("added")))
          yield* Effect.all([interrupt(unsafe), assertStopped("hotel")])
          assert.deepStrictEqual(log, ["car", "hotel"])
          yield* terminates ? terminate : Effect.andThen(deployed.stop, startFlow(version(NOTHING)))
          yield* untilStatus("interrupted")
          assert.deepStrictEqual(log.slice(2), terminates ? [] : ["undo hotel", "undo car"])
        })
      )
    }
  }
})
