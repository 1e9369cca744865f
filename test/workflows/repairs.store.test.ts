/**
 * Tests that `interrupt`, `giveUp` and `terminate` each have one meaning, and refuse the executions of the others.
 * `failedCompensations.store.test.ts` tests which compensations `giveUp` selects, and `requests.test.ts` tests `resume`.
 */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Schema, Semaphore } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { PAGE_ROWS } from "../../src/internal/workflows/storage/stateMachine.ts"
import { captureLogs } from "../server/support.ts"
import { overtake } from "../support/commits.ts"
import { until, untilTrue } from "../support/until.ts"
import { atFirst, failOnce, result, resume, retry, runUntilCrash, SHORT_LEASE, test as race } from "./controlled.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
  concurrently,
  detailOf,
  finish,
  Flow,
  giveUp,
  inOrder,
  note,
  replayAtGate,
  request,
  start,
  startFlow,
  stopByDeploy,
  terminate,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, startProcess, step, workflowSuite } from "./support.ts"

type Work = Effect.Effect<unknown, string>

const bug = Effect.die(new TypeError("the receipt is undefined"))
const closed = Effect.die(new Jobs.PermanentFailure({ cause: "the account is closed" }))
const soldOut = Effect.fail("sold out")

const interrupt = (unsafe: boolean) => Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe }))

const untilGiveUpApplies = until(detailOf(), ({ problem }) => problem?.failedFinalizers !== undefined)

const namesOf = ({ requests }: { readonly requests: ReadonlyArray<{ readonly name: string }> }) =>
  requests.map(({ name }) => name)

/** A request that adds the keys which its provider receives to `keys`. */
const keyed = (keys: Array<string>, undo: Work): Body =>
  DgenWorkflow.compensable({
    name: "card",
    success: Schema.String,
    send: (key) => note(keys, key),
    find: () => Effect.succeedNone,
    compensate: (_, key) => Effect.andThen(note(keys, key), undo)
  }).pipe(Effect.orDie)

const onEnd = (work: Body): Body => Effect.as(Workflow.addFinalizer(() => Effect.ignore(work)), "")

/** An activity that registers `cleanUp` as its own finalizer, and then does `work`. */
const withCleanUp = (log: Array<string>, cleanUp: Work, work: Work = Effect.void) =>
  step(log, "pack", Effect.andThen(onEnd(step(log, "clean up", cleanUp)), work) as Work)

workflowSuite("an unsafe interrupt", (test) => {
  for (const [failure, undo] of Object.entries({ crashes: bug, "has died": closed })) {
    test(
      `it does not give up a compensation that ${failure}`,
      Effect.gen(function*() {
        yield* Effect.all([startFlow(inOrder(request([], "card", { undo }), soldOut)), start(), untilStatus("stopped")])
        yield* Effect.all([interrupt(true), untilStatus("stopped"), interrupt(true)])
        const { problem, unsettled } = yield* untilStatus("stopped")
        assert.deepStrictEqual([problem?.failedFinalizers, unsettled], [[`the compensation of "card"`], undefined])
      })
    )
  }

  test.slow(
    "it gives nothing up if the replay loops",
    Effect.gen(function*() {
      const log: Array<string> = []
      const trip = (added: Body) => inOrder(undoable(log, "car"), added, undoable(log, "hotel"), awaitGate)
      const loop = Effect.forever(Effect.void, { disableYield: true })
      const bad = yield* replayAtGate(trip(Effect.succeed("")), Effect.void, trip(loop))
      yield* Effect.all([interrupt(true), untilStatus("stopped"), bad.stop, startFlow(trip(Effect.succeed("")))])
      yield* untilStatus("interrupted")
      assert.deepStrictEqual(log, ["car", "hotel", "undo hotel", "undo car"])
    })
  )
})

workflowSuite("giveUp", (test) => {
  test(
    "it returns the name and the keys of only the failed compensation, and get shows them afterwards",
    Effect.gen(function*() {
      const [log, keys] = [[] as Array<string>, [] as Array<string>]
      yield* startFlow(inOrder(request(log, "stock"), keyed(keys, bug), soldOut))
      const answer = yield* Effect.andThen(Effect.andThen(start(), untilGiveUpApplies), giveUp)
      assert.deepInclude(answer, {
        givenUp: [`the compensation of "card"`],
        requests: [{ name: "card", key: keys[0]!, compensationKey: keys[1]! }]
      })
      assert.deepInclude(answer, { isReady: false, progress: "the execution has not ended" })
      assert.include(answer.advice, "Undo nothing yet")
      const { isInterrupting, unsettled } = yield* untilStatus("failed")
      assert.deepInclude(unsettled, { givenUp: answer.givenUp, requests: answer.requests })
      assert.deepStrictEqual([isInterrupting, log], [false, ["stock", "undo stock"]])
    })
  )

  test(
    "each one returns its own requests, and get shows those of all",
    Effect.gen(function*() {
      yield* startFlow(inOrder(request([], "a", { undo: bug }), request([], "b", { undo: bug }), soldOut))
      yield* start()
      const answers = yield* Effect.replicateEffect(Effect.andThen(untilGiveUpApplies, giveUp), 2)
      assert.deepStrictEqual(answers.map(namesOf), [["b"], ["a"]])
      assert.sameMembers(namesOf((yield* untilStatus("failed")).unsettled!), ["a", "b"])
    })
  )

  test(
    "it does not give up a request that a deploy moves to the place of a finalizer that is given up",
    Effect.gen(function*() {
      const log: Array<string> = []
      const requests = inOrder(request(log, "card"), request([], "stock", { undo: bug }))
      const old = yield* startFlow(inOrder(requests, onEnd(bug), soldOut))
      const [, , , { givenUp }] = yield* Effect.all([start(), untilGiveUpApplies, old.stop, giveUp])
      assert.include(givenUp, "compensation or finalizer 3")
      const added = onEnd(Effect.succeed(""))
      yield* Effect.andThen(startFlow(inOrder(added, added, requests, soldOut)), untilStatus("failed"))
      assert.deepStrictEqual(log, ["card", "undo card"])
    })
  )

  for (const [failure, cleanUp] of Object.entries({ crashes: bug, "has died": closed })) {
    test(
      `a live order goes on without a clean-up inside an activity that ${failure}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* startFlow(inOrder(request(log, "card"), withCleanUp(log, cleanUp), awaitGate, step(log, "ship")))
        const [, , { requests }] = yield* Effect.all([start(), untilGiveUpApplies, giveUp, untilWaiting("gate")])
        assert.deepStrictEqual([requests, yield* finish()], [[], "ship"])
        assert.notInclude(log, "undo card")
      })
    )
  }

  for (const [place, before] of Object.entries({ first: Effect.void, "after an activity": step([], "look up") })) {
    test(
      `the activity that runs again does not repeat a refund that its clean-up has made directly, ${place}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const cleanUp = onEnd(inOrder(Effect.as(before as Work, ""), note(log, "refund"), bug))
        yield* startFlow(step(log, "pack", cleanUp as Work))
        yield* Effect.all([start(), untilGiveUpApplies, giveUp, result])
        assert.deepStrictEqual(log, ["pack", "refund", "pack"])
      })
    )
  }

  test(
    "it does not give up the clean-up of an activity's next attempt",
    Effect.gen(function*() {
      const log: Array<string> = []
      const failsFirst = Effect.flatMap(Activity.CurrentAttempt, (attempt) => attempt === 1 ? soldOut : Effect.void)
      yield* startFlow(
        Activity.retry(withCleanUp(log, atFirst<void, never, never>(closed, Effect.void), failsFirst), { times: 1 })
      )
      yield* Effect.all([start(), untilGiveUpApplies, giveUp, result])
      assert.deepStrictEqual(log, ["pack", "clean up", "pack", "pack", "clean up"])
    })
  )

  test(
    "an execution that fails with a defect afterwards cannot be resumed, because its work may have been undone by hand",
    Effect.gen(function*() {
      const order = inOrder(Effect.as(Effect.addFinalizer(() => bug), ""), step([], "ship", bug))
      yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => order))
      yield* Effect.all([start(), untilGiveUpApplies, giveUp, untilStatus("failed")])
      assert.isFalse(yield* resume)
    })
  )
})

workflowSuite("terminate", (test) => {
  test(
    "it runs no compensation even after a rollback, and returns the same requests when it is repeated",
    Effect.gen(function*() {
      const [log, keys] = [[] as Array<string>, [] as Array<string>]
      const plain = Flow.withCompensation(Effect.succeed(""), () => Effect.asVoid(note(log, "release")))
      const order = inOrder(plain, undoable(log, "stock"), keyed(keys, Effect.void), awaitGate)
      const old = yield* startFlow(order)
      yield* Effect.all([start(), untilWaiting("gate"), old.stop, stopByDeploy])
      const first = yield* terminate
      assert.deepInclude(first.requests[0], { name: "card", key: keys[0]! })
      assert.include(first.advice, "Undo nothing yet")
      assert.deepStrictEqual(yield* terminate, first)
      yield* Effect.all([resume, interrupt(false), startFlow(order)])
      const { isTerminated, unsettled } = yield* untilStatus("interrupted")
      assert.deepStrictEqual([isTerminated, log, keys.length], [true, ["stock"], 1])
      assert.deepStrictEqual([yield* terminate, unsettled?.requests], [unsettled, first.requests])
      assert.isTrue(Exit.hasInterrupts(yield* Effect.exit(result)))
    })
  )

  test(
    "it cancels a compensation that hangs, and lists no request that was refused or undone",
    Effect.gen(function*() {
      const log: Array<string> = []
      const hang = Effect.onInterrupt(Effect.never, () => note(log, "cancelled"))
      const refused = request(log, "refused", { send: Effect.fail("refused") })
      const order = [request(log, "first"), request(log, "hangs", { undo: hang }), request(log, "undone"), refused]
      yield* Effect.all([startFlow(inOrder(...order)), start(), untilTrue(() => log.includes("undo hangs"))])
      const count = (line: string) => log.filter((each) => each === line).length
      yield* Effect.andThen(interrupt(true), untilTrue(() => count("undo hangs") === 2))
      assert.sameMembers(namesOf(yield* terminate), ["first", "hangs"])
      yield* Effect.andThen(untilStatus("interrupted"), untilTrue(() => count("cancelled") === 2))
      assert.deepStrictEqual([count("undo hangs"), count("undo first")], [2, 0])
    })
  )

  test(
    "it interrupts the children safely",
    Effect.gen(function*() {
      const [log, paid] = [[] as Array<string>, Latch.makeUnsafe()]
      yield* startProcess(Child.toLayer(() => inOrder(undoable(log, "pay", paid.await), awaitGate)))
      const old = yield* startFlow(Child.execute({ n: 1 }))
      yield* Effect.all([start(), untilWaiting("Child"), untilTrue(() => log.length > 0), old.stop, stopByDeploy])
      yield* Effect.all([terminate, startFlow(awaitGate), untilStatus("interrupted"), paid.open])
      yield* untilStatus("interrupted", 1, Child)
      assert.deepStrictEqual(log, ["pay", "undo pay"])
    })
  )

  test.slow(
    "get still shows its requests after a worker has deleted the many steps that an earlier retry has discarded",
    Effect.gen(function*() {
      const steps = Array.from({ length: PAGE_ROWS + 1 }, (_, index) => step([], `pack ${index}`))
      const order = inOrder(request([], "card"), step([], "quote"), concurrently(...steps), step([], "ship", soldOut))
      const worker = Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => order)
      const old = yield* startProcess(worker)
      yield* Effect.all([start(), untilStatus("stopped"), old.stop, retry({ from: "quote" }), interrupt(true)])
      yield* Effect.andThen(terminate, startProcess(worker))
      const { unsettled } = yield* untilStatus("interrupted")
      assert.deepStrictEqual([unsettled, yield* terminate].map((each) => each && namesOf(each)), [["card"], ["card"]])
    })
  )

  /** Leaves a function that has charged, started a child and succeeded, and whose finalizer hangs. Then terminates it. */
  const terminateSuccess = Effect.fnUntraced(function*(log: Array<string>) {
    const order = inOrder(
      onEnd(note(log, "last finalizer")),
      onEnd(step(log, "notify", Effect.never)),
      Child.execute({ n: 1 }, { discard: true }),
      request(log, "card")
    )
    const old = yield* startFlow(order, { shutdownGrace: 0 })
    yield* Effect.all([start(), untilTrue(() => log.includes("notify")), old.stop, interrupt(true)])
    const answer = yield* terminate
    assert.deepStrictEqual(namesOf(answer), ["card"])
    assert.include(answer.advice, "Undo nothing yet")
    return order
  })

  for (const replay of ["at once", "after it has waited for a permit"]) {
    test(
      `a function that has succeeded keeps its result and its children, if the code replays it ${replay}`,
      Effect.gen(function*() {
        const [log, semaphore] = [[] as Array<string>, yield* Semaphore.make(1)]
        const order = yield* terminateSuccess(log)
        if (replay !== "at once") yield* semaphore.take(1)
        const { counts } = yield* startFlow(semaphore.withPermits(1)(order))
        yield* Effect.andThen(untilTrue(() => counts.runs > 0), semaphore.releaseAll)
        assert.deepStrictEqual([yield* result, log], ["card", ["card", "notify"]])
        assert.deepInclude(yield* detailOf(1, Child), { status: "running", isInterrupting: false })
        assert.deepStrictEqual((yield* terminate).requests, [])
      })
    )
  }

  for (const [change, body] of Object.entries({ waits: awaitSignal("added"), fails: soldOut })) {
    test(
      `a function that has succeeded ends as interrupted, with its children, if the new code ${change}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* Effect.andThen(terminateSuccess(log), startFlow(body))
        const { unsettled } = yield* untilStatus("interrupted")
        assert.deepStrictEqual([namesOf(unsettled!), log], [["card"], ["card", "notify"]])
        assert.strictEqual((yield* detailOf(1, Child)).status, "interrupted")
      })
    )
  }
})

race("terminate lists a request that is sent while it decides", function*() {
  const [log, proceed] = [[] as Array<string>, Latch.makeUnsafe()]
  const order = inOrder(step(log, "quote", proceed.await), request(log, "card", { send: Effect.never }))
  yield* Effect.all([startFlow(Effect.uninterruptible(order)), start(), untilTrue(() => log.length === 1)])
  yield* Effect.andThen(interrupt(true), untilTrue(() => log.length === 2))
  const [answer] = yield* overtake(terminate, Effect.andThen(proceed.open, untilTrue(() => log.includes("card"))))
  assert.deepStrictEqual(namesOf(answer), ["card"])
})

race("terminate ends a success whose replay crashes its process, without another replay", function*() {
  const log: Array<string> = []
  const order = (crash: Effect.Effect<never>) => inOrder(onEnd(step(log, "notify", crash)), request(log, "card"))
  const old = yield* startFlow(order(Effect.never), { shutdownGrace: 0 })
  yield* Effect.all([start(), untilTrue(() => log.includes("notify")), old.stop, interrupt(true), terminate])
  yield* runUntilCrash((crash) => crash)
  const { counts } = yield* startFlow(order(Effect.never), { ...SHORT_LEASE, maxLostRuns: 1 })
  yield* untilStatus("interrupted")
  assert.strictEqual(counts.runs, 0)
})

workflowSuite("refusals", (test) => {
  const run = (body: Body, status: "suspended" | "stopped" | "failed") =>
    Effect.flatMap(startFlow(body), ({ stop }) => Effect.all([start(), untilStatus(status), stop]))
  const deadRefund = run(inOrder(request([], "card", { undo: closed }), soldOut), "stopped")
  const waiting = run(inOrder(step([], "quote"), awaitGate), "suspended")
  const suspending = Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => step([], "ship", failOnce()))
  const commands = { giveUp, terminate }
  type Setup = Effect.Effect<unknown, unknown, any>
  const CASES: ReadonlyArray<readonly [state: string, Setup, refused: Array<keyof typeof commands>, right: string]> = [
    ["waits", waiting, ["giveUp", "terminate"], "`workflows interrupt`"],
    ["has had a safe interrupt", Effect.andThen(waiting, interrupt(false)), ["terminate"], "interrupt --unsafe`"],
    [
      "has failed under SuspendOnFailure",
      Effect.all([startProcess(suspending), start(), untilStatus("stopped")]),
      ["giveUp", "terminate"],
      "`workflows interrupt`"
    ],
    ["does not fit the code", Effect.andThen(waiting, stopByDeploy), ["giveUp"], "`workflows terminate` ends it"],
    ["has a dead refund", deadRefund, ["terminate"], "`workflows give-up`"],
    [
      "has a dead refund and an unsafe interrupt",
      Effect.andThen(deadRefund, interrupt(true)),
      ["terminate"],
      "give-up`"
    ],
    ["was just given up", Effect.andThen(deadRefund, giveUp), ["giveUp", "terminate"], "what was given up earlier"],
    ["is terminated", Effect.all([waiting, stopByDeploy, terminate]), ["giveUp"], "It is terminated. `workflows get`"],
    ["has finished", run(soldOut, "failed"), ["giveUp", "terminate"], "It has finished. `workflows get`"]
  ]
  for (const [state, setup, refused, right] of CASES) {
    test(
      `an execution that ${state} refuses ${refused.join(" and ")}, and names the right command`,
      Effect.gen(function*() {
        const before = yield* Effect.andThen(setup as Effect.Effect<unknown>, detailOf())
        for (const command of refused) {
          const refusal = yield* Effect.flip(commands[command])
          assert.deepInclude(refusal, { _tag: "OperationRefused", reason: "status" })
          assert.include(refusal.message, right)
        }
        if (refused.includes("terminate")) assert.isFalse(before.canTerminate)
        assert.deepStrictEqual(yield* detailOf(), before)
      })
    )
  }
})

workflowSuite("a failed compensation that an activity has registered", (test) => {
  const DROPPED = `the compensation or finalizer that calls "clean up" has failed inside an activity`

  for (const [failure, cleanUp] of Object.entries({ crashes: bug, "has died": closed })) {
    for (const unsafe of [false, true]) {
      test(
        `${unsafe ? "an unsafe" : "a safe"} interrupt drops one that ${failure}, with a warning`,
        Effect.gen(function*() {
          const [log, logs] = [[] as Array<string>, captureLogs()]
          const order = inOrder(request(log, "card"), withCleanUp(log, cleanUp, soldOut))
          const old = yield* startFlow(order)
          yield* Effect.all([start(), untilGiveUpApplies, old.stop, interrupt(unsafe)])
          yield* Effect.andThen(Effect.provide(startFlow(order), logs.layer), untilStatus("interrupted"))
          yield* untilTrue(() => logs.count(DROPPED) === 1)
          assert.strictEqual(log.at(-1), "undo card")
        })
      )
    }
  }

  test(
    "there is no warning if it has succeeded before the interrupt",
    Effect.gen(function*() {
      const logs = captureLogs()
      const order = inOrder(withCleanUp([], atFirst<void, never, never>(bug, Effect.void)), awaitGate)
      const worker = yield* Effect.provide(startFlow(order), logs.layer)
      yield* Effect.all([start(), untilWaiting("gate"), interrupt(false), untilStatus("interrupted"), worker.stop])
      assert.strictEqual(logs.count(DROPPED), 0)
    })
  )
})
