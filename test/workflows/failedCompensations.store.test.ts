/** Tests that an execution does not end while a compensation or a finalizer has not succeeded, or its result cannot be stored. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Logger, Schema } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { until, untilTrue } from "../support/until.ts"
import {
  awaitGate,
  Child,
  detailOf,
  Flow,
  giveUp,
  inOrder,
  request,
  start,
  startFlow,
  stopByDeploy,
  terminate,
  untilStatus
} from "./observe.ts"
import { type Body, startProcess, step, workflowSuite } from "./support.ts"

type Work = Effect.Effect<unknown, string>

const bug = Effect.die(new TypeError("the receipt is undefined"))
const refusal = Effect.die(new Jobs.PermanentFailure({ cause: "the account is closed" }))
const soldOut = Effect.fail("sold out")

/** A request whose compensation logs "undo NAME", and then does `undo`. */
const paid = (log: Array<string>, name: string, undo?: Work): Body => request(log, name, { undo })

const result = Flow.execute({ n: 1 })

const interrupt = (unsafe: boolean) => Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe }))

const untilProblem = Effect.map(
  until(Admin.tenants.problems(), ({ items }) => items.some(({ _tag }) => _tag === "stoppedExecution")),
  ({ items }) => items.find(({ _tag }) => _tag === "stoppedExecution")!
)

const startLogged = (body: Body) => {
  const logs: Array<string> = []
  const logger = Logger.make(({ message }) => void logs.push(String(message)))
  return Effect.map(Effect.provide(startFlow(body), Logger.layer([logger])), (process) => ({ ...process, logs }))
}

const count = (log: ReadonlyArray<string>, text: string) => log.filter((line) => line.includes(text)).length

workflowSuite("compensations that fail", (test) => {
  test(
    "a refund that throws stops the execution, is logged, and continues by itself after a rollback",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = (undo?: Work) => inOrder(paid(log, "stock"), paid(log, "card", undo), soldOut)
      const bad = yield* startLogged(order(bug))
      const { error, remedy } = yield* Effect.andThen(start(), untilProblem)
      assert.match(error!, /the compensation of "card" has crashed.*the receipt is undefined/)
      assert.include(remedy, "optional clean-up must catch its error inside the activity")
      yield* untilTrue(() => count(bad.logs, `stopped, because the compensation of "card"`) > 0)
      assert.notInclude(log, "undo stock")
      yield* Effect.andThen(bad.stop, startFlow(order()))
      assert.strictEqual(yield* Effect.flip(result), "sold out")
      assert.deepStrictEqual(log.slice(-2), ["undo card", "undo stock"])
    })
  )

  const crashing: Record<string, (undo: Effect.Effect<void>) => Body> = {
    "withCompensation": (undo) =>
      inOrder(Flow.withCompensation(step([], "card"), () => Activity.make({ name: "undo", execute: undo })), soldOut),
    "an activityTx": (undo) =>
      inOrder(
        Flow.withCompensation(step([], "card"), () => DgenWorkflow.activityTx({ name: "undo", execute: undo })),
        soldOut
      ),
    "a compensation of an activity": (undo) =>
      step(
        [],
        "outer",
        Effect.scoped(Workflow.withCompensation(Effect.void, () => Activity.make({ name: "undo", execute: undo })))
          .pipe(
            Effect.andThen(soldOut)
          )
      )
  }
  for (const [place, make] of Object.entries(crashing)) {
    test(
      `the same process tries a crash in ${place} again, until a passing fault is over`,
      Effect.gen(function*() {
        let [isBroken, undone] = [true, 0]
        yield* startFlow(make(Effect.suspend(() => isBroken ? bug : Effect.sync(() => void undone++))))
        assert.include((yield* Effect.andThen(start(), untilProblem)).error, `that calls "undo" has crashed`)
        isBroken = false
        assert.strictEqual(yield* Effect.flip(result), "sold out")
        assert.isAbove(undone, 0)
      })
    )
  }

  test.slow(
    "the delay between the tries of a crash grows",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(inOrder(paid(log, "card", bug), soldOut))
      yield* Effect.andThen(start(), Effect.sleep("30 seconds"))
      // The delays are between half and all of 4, 8, 16 and 32 seconds.
      assert.oneOf(count(log, "undo card"), [3, 4, 5])
    })
  )

  test(
    "the remaining compensations run after a death, and the problem names each one that has died",
    Effect.gen(function*() {
      const log: Array<string> = []
      const thrown = Workflow.addFinalizer(() => bug).pipe(Effect.as(""))
      const order = [paid(log, "a"), paid(log, "b", refusal), thrown, paid(log, "c", refusal)]
      yield* startFlow(inOrder(...order, bug))
      const { error } = yield* Effect.andThen(start(), untilProblem)
      assert.include(error, `the compensation of "c", compensation or finalizer 3, the compensation of "b", has died`)
      yield* Effect.all([
        Tenant.transact(Admin.workflows.resume("Flow", "1")),
        untilProblem,
        interrupt(false),
        untilProblem
      ])
      assert.deepStrictEqual(log, ["a", "b", "c", "undo c", "undo b", "undo a"])
    })
  )

  test(
    "a death that equals the function's own defect stops the execution too",
    Effect.gen(function*() {
      yield* startFlow(Effect.andThen(Workflow.addFinalizer(() => Effect.die("bug")), Effect.die("bug")))
      assert.include((yield* Effect.andThen(start(), untilProblem)).error, "has died: bug")
    })
  )

  test(
    "an activity whose own compensation has died does not end, until an operator gives that up",
    Effect.gen(function*() {
      const log: Array<string> = []
      const inner = Effect.scoped(Workflow.withCompensation(Effect.void, () => refusal))
      yield* startFlow(inOrder(paid(log, "stock"), step(log, "outer", Effect.andThen(inner, soldOut))))
      assert.include((yield* Effect.andThen(start(), untilProblem)).error, `of the activity "outer" has died`)
      assert.strictEqual(yield* Effect.andThen(giveUp, Effect.flip(result)), "sold out")
      assert.deepStrictEqual(log, ["stock", "outer", "outer", "undo stock"])
    })
  )

  for (const [failure, undo] of Object.entries({ crash: bug, death: refusal })) {
    test(
      `give-up gives up only the compensation that has stopped the execution (a ${failure})`,
      Effect.gen(function*() {
        const log: Array<string> = []
        let isBroken = true
        const card = paid(log, "card", Effect.suspend(() => isBroken ? undo : Effect.void))
        const { logs } = yield* startLogged(inOrder(paid(log, "stock"), card, soldOut))
        yield* Effect.andThen(start(), untilProblem)
        // The operator refunds by hand, so a refund that would work now must not run.
        const before = count(log, "undo card")
        yield* Effect.tap(giveUp, () => Effect.sync(() => isBroken = false))
        assert.strictEqual(yield* Effect.flip(result), "sold out")
        assert.deepStrictEqual([count(log, "undo card"), count(log, "undo stock")], [before, 1])
        yield* untilTrue(() => count(logs, `has given up the compensation of "card"`) === 1)
      })
    )
  }

  test(
    "each give-up gives up only what had failed before it",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(inOrder(paid(log, "a"), paid(log, "b", bug), paid(log, "c", bug), awaitGate))
      yield* Effect.all([start(), untilStatus("suspended"), interrupt(true)])
      for (const name of ["c", "b"]) {
        assert.match((yield* untilProblem).error!, new RegExp(`: the compensation of "${name}" has crashed`))
        assert.notInclude(log, "undo a")
        yield* giveUp
      }
      yield* untilStatus("interrupted")
      assert.strictEqual(log.at(-1), "undo a")
    })
  )

  test(
    "a compensation can be given up while it is being tried again, and the problem stays meanwhile",
    Effect.gen(function*() {
      const log: Array<string> = []
      const hangs = Latch.makeUnsafe()
      const undo = Effect.suspend(() => count(log, "undo") === 1 ? bug : Effect.andThen(hangs.open, Effect.never))
      yield* startFlow(inOrder(paid(log, "card", undo), awaitGate))
      yield* Effect.all([start(), untilStatus("suspended"), interrupt(true), hangs.await])
      assert.include((yield* Admin.tenants.problems()).items[0]?.error, `the compensation of "card"`)
      yield* Effect.andThen(giveUp, untilStatus("interrupted"))
      assert.strictEqual(count(log, "undo"), 2)
    })
  )

  test(
    "after a give-up, code that no longer fits stops the execution, and a rollback runs the other compensations",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = inOrder(paid(log, "stock"), paid(log, "card", bug), soldOut)
      const old = yield* startFlow(order)
      yield* Effect.all([start(), untilProblem, old.stop, giveUp])
      const before = log.length
      const bad = yield* startFlow(inOrder(paid(log, "stock"), paid(log, "renamed"), soldOut))
      yield* Effect.all([untilStatus("stopped"), bad.stop, startFlow(order)])
      assert.deepStrictEqual([yield* Effect.flip(result), log.slice(before)], ["sold out", ["undo stock"]])
    })
  )

  const refunds: Record<string, (log: Array<string>) => Body> = {
    "an activity": (log) => step(log, "undo card"),
    "a child": () => Child.execute({ n: 1 })
  }
  for (const [place, refund] of Object.entries(refunds)) {
    test(
      `a compensation that has thrown and is given up after a rollback does not refund in ${place}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const card = (undo: Body) => Flow.withCompensation(step(log, "card"), () => Effect.asVoid(Effect.orDie(undo)))
        const order = (undo: Body) => inOrder(paid(log, "stock"), card(undo), soldOut)
        yield* startProcess(Child.toLayer(() => step(log, "undo card")))
        const bad = yield* startFlow(order(bug))
        yield* Effect.all([start(), untilProblem, bad.stop, startFlow(order(refund(log))), giveUp])
        assert.strictEqual(yield* Effect.flip(result), "sold out")
        assert.deepStrictEqual(log, ["stock", "card", "undo stock"])
      })
    )
  }

  test(
    "a success ends as a success if it is terminated after a deploy has removed its failed finalizer",
    Effect.gen(function*() {
      const log: Array<string> = []
      const notify = Workflow.addFinalizer(() => Effect.ignore(step(log, "notify", refusal)))
      const bad = yield* startFlow(Effect.andThen(notify, paid(log, "card")))
      yield* Effect.all([start(), untilProblem, bad.stop, startFlow(paid(log, "card")), giveUp])
      yield* Effect.andThen(untilStatus("stopped"), terminate)
      assert.deepStrictEqual(yield* Effect.exit(result), Exit.succeed("card"))
    })
  )

  test(
    "if the names of the dead compensations do not fit one problem, give-up gives up only those that it has",
    Effect.gen(function*() {
      const names = ["a", "b", "c", "d", "e"].map((letter) => letter.repeat(1_000))
      yield* startFlow(inOrder(...names.map((name) => paid([], name, refusal)), soldOut))
      const first = (yield* Effect.andThen(start(), untilProblem)).error!
      assert.include(first, "2 more")
      assert.lengthOf((yield* giveUp).requests, 3)
      const second = (yield* untilProblem).error!
      assert.deepStrictEqual(names.filter((name) => first.includes(name) === second.includes(name)), [])
      yield* Effect.andThen(giveUp, untilStatus("failed"))
    })
  )

  const finalizers: Record<string, (work: Effect.Effect<void, never, any>) => Effect.Effect<void, never, any>> = {
    "Workflow.addFinalizer": (work) => Workflow.addFinalizer(() => work),
    "Effect.addFinalizer": (work) => Effect.addFinalizer(() => work)
  }
  for (const [kind, add] of Object.entries(finalizers)) {
    for (const failure of ["crashes", "dies"]) {
      test(
        `a success is stopped by a finalizer of ${kind} that ${failure}, and later ends as a success`,
        Effect.gen(function*() {
          const log: Array<string> = []
          let isBroken = true
          const notify = Activity.make({ name: "notify", execute: Effect.suspend(() => isBroken ? bug : Effect.void) })
          const body = Effect.andThen(add(failure === "dies" ? bug : notify), paid(log, "card")) as Body
          yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body))
          yield* Effect.all([start(), untilProblem, interrupt(false), untilProblem])
          isBroken = false
          if (failure === "dies") yield* giveUp
          assert.strictEqual(yield* result, "card")
          assert.deepStrictEqual(log, ["card"])
        })
      )
    }
  }

  test(
    "an optional clean-up that catches its error inside the activity stops nothing",
    Effect.gen(function*() {
      yield* startFlow(inOrder(paid([], "card", Effect.ignoreCause(bug)), soldOut))
      assert.strictEqual(yield* Effect.flip(result), "sold out")
    })
  )

  test(
    "a refund's name that is used again is a death, even if the compensation catches it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const compensate = () => Effect.ignoreCause(step(log, "refund"))
      const instalments = ["1", "2", "3"].map((name) => Flow.withCompensation(step(log, name), compensate))
      yield* startFlow(inOrder(paid(log, "stock"), ...instalments, soldOut))
      const { error } = yield* Effect.andThen(start(), untilProblem)
      assert.match(error!, /finalizer 3, compensation or finalizer 2, has died: the activity "refund" is called again/)
      assert.deepStrictEqual(log.slice(4), ["refund", "undo stock"])
    })
  )

  const stops: Record<string, (log: Array<string>) => Effect.Effect<unknown, unknown, any>> = {
    "by a crash": (log) => Effect.all([startFlow(inOrder(paid(log, "card", bug), soldOut)), start()]),
    "by changed code, while one is in progress": (log) =>
      Effect.gen(function*() {
        const old = yield* startFlow(inOrder(paid(log, "card", Effect.never), soldOut), { shutdownGrace: 0 })
        yield* Effect.all([start(), untilTrue(() => log.includes("undo card")), old.stop, stopByDeploy])
      }),
    "by changed code, after an interrupt": (log) =>
      Effect.gen(function*() {
        const old = yield* startFlow(inOrder(paid(log, "card"), awaitGate))
        yield* Effect.all([
          start(),
          untilStatus("suspended"),
          old.stop,
          interrupt(false),
          startFlow(paid(log, "other"))
        ])
      })
  }
  for (const [cause, stop] of Object.entries(stops)) {
    test(
      `a retry refuses an execution whose compensations are stopped ${cause}`,
      Effect.gen(function*() {
        yield* Effect.andThen(stop([]) as Effect.Effect<unknown>, untilProblem)
        const retry = Admin.workflows.retry("Flow", "1", { from: "card", force: true })
        assert.include((yield* Effect.flip(Tenant.transact(retry))).message, "stopped in its compensations")
      })
    )
  }

  const Priced = Workflow.make("Flow", {
    payload: { n: Schema.Int },
    success: Schema.Int,
    idempotencyKey: ({ n }) => `${n}`
  })
  const priced = (log: Array<string>, cents: number) =>
    Priced.toLayer(() => Effect.as(Effect.orDie(paid(log, "card") as Effect.Effect<string>), cents))
  for (const remedy of ["a fix", "an interrupt"]) {
    test(
      `a result that cannot be stored stops the execution, until ${remedy} ends it`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const bad = yield* startProcess(priced(log, 19.99 * 100))
        assert.match((yield* Effect.andThen(start(), untilProblem)).error!, /the result cannot be encoded/)
        if (remedy === "a fix") {
          yield* Effect.andThen(bad.stop, startProcess(priced(log, 1_999)))
          assert.strictEqual(yield* Priced.execute({ n: 1 }), 1_999)
        } else yield* Effect.andThen(interrupt(false), untilStatus("interrupted"))
        assert.deepStrictEqual(log, remedy === "a fix" ? ["card"] : ["card", "undo card"])
      })
    )
  }

  test(
    "an interrupt does not end an execution whose first request may be in effect, if the new code cannot read its payload",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = (send?: Work) => request(log, "card", { send })
      const Changed = Workflow.make("Flow", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
      const old = yield* startFlow(order(Effect.never), { shutdownGrace: 0 })
      yield* Effect.all([start(), untilTrue(() => log.length > 0), old.stop, interrupt(false)])
      const bad = yield* startProcess(Changed.toLayer(() => Effect.void))
      assert.strictEqual((yield* until(detailOf(), ({ status }) => status !== "running")).status, "stopped")
      yield* Effect.all([bad.stop, startFlow(order()), untilStatus("interrupted")])
      assert.strictEqual(log.at(-1), "undo card")
    })
  )
})
