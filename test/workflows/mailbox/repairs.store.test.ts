/** Tests mailboxes under an operator's commands, and under code that no longer decodes their values. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DurableMailbox } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { interrupt, result, resume, retry } from "../controlled.ts"
import {
  awaitGate,
  checkFlow,
  finish,
  Flow,
  inOrder,
  start,
  startFlow,
  stopByDeploy,
  terminate,
  undoable,
  untilStatus,
  untilWaiting
} from "../observe.ts"
import { type Body, Gate, openGate, startProcess, step, UNCACHED, workflowSuite } from "../support.ts"
import { close, listedAtEnd, Numbers, send, take, to, untilTaken } from "./support.ts"

const rest = Effect.map(close, (values) => values.join())

const sendNumber = DurableMailbox.send(Numbers, to(5))

workflowSuite("an operator's commands and mailboxes", (test) => {
  test(
    "a retry takes the same values again, keeps their keys, and lists only what its own end leaves",
    Effect.gen(function*() {
      const log: Array<string> = []
      let isBroken = true
      const handle = (value: string) => step(log, value, isBroken && value === "y" ? Effect.fail("down") : Effect.void)
      yield* startFlow(Effect.as(Effect.replicateEffect(Effect.flatMap(take, handle), 4), ""))
      yield* Effect.andThen(send("x y z"), start())
      assert.deepStrictEqual([yield* listedAtEnd(), yield* send("w")], [["inbox 3"], ["ended"]])
      isBroken = false
      yield* retry()
      assert.deepStrictEqual(yield* send("y w"), ["duplicate", "stored"])
      assert.deepStrictEqual([yield* listedAtEnd(), log], [[], [..."xyyzw"]])
    })
  )

  test(
    "a retry that discards a close opens the mailbox again",
    Effect.gen(function*() {
      let isBroken = true
      const closed: Array<string> = []
      const work = Effect.suspend(() =>
        isBroken ? step([], "work", Effect.fail("down")) : inOrder(step([], "work"), awaitGate)
      )
      yield* startFlow(Effect.ensuring(work, Effect.map(rest, (values) => closed.push(values))))
      yield* Effect.all([send("x"), Effect.flip(result)])
      isBroken = false
      yield* retry()
      assert.deepStrictEqual(yield* send("y"), ["stored"])
      yield* finish()
      assert.deepStrictEqual([closed, yield* listedAtEnd()], [["x", "x,y"], []])
    })
  )

  test(
    "a resume after a defect opens the mailbox that a clean-up has closed",
    Effect.gen(function*() {
      let isBroken = true
      const work = Activity.make({
        name: "work",
        execute: Effect.suspend(() => isBroken ? Effect.die("bug") : Effect.void)
      })
      const Uncaptured = Flow.annotate(Workflow.CaptureDefects, false)
      yield* startProcess(Uncaptured.toLayer(() => Effect.ensuring(Effect.andThen(work, take), close)))
      yield* Effect.andThen(start(), untilStatus("failed"))
      isBroken = false
      yield* resume
      assert.deepStrictEqual([yield* send("x"), yield* result], [["stored"], "x"])
    })
  )

  for (const [how, receive, listed] of [["take", take, ["inbox 2"]], ["close", rest, []]] as const) {
    test(
      `a terminated execution lists only the values that ${how} has not returned`,
      Effect.gen(function*() {
        const first = yield* startFlow(inOrder(receive, awaitGate))
        yield* Effect.all([send("x y"), start(), untilWaiting(Gate.name), first.stop, stopByDeploy, terminate])
        yield* startFlow(awaitGate)
        assert.deepStrictEqual(yield* listedAtEnd(), [...listed])
      })
    )
  }
})

workflowSuite("a mailbox's value that does not decode", (test) => {
  const Either = DurableMailbox.make("inbox", {
    payload: Schema.Union([Schema.String, Schema.Int]),
    idempotencyKey: String
  })
  const RECEIVERS: Record<string, (mailbox: typeof Either) => Body> = {
    take: (mailbox) => Effect.map(Effect.replicateEffect(DurableMailbox.take(mailbox), 3), String),
    close: (mailbox) => Effect.map(DurableMailbox.close(mailbox), String)
  }
  for (const [name, receive] of Object.entries(RECEIVERS)) {
    test.slow(
      `${name} stops the execution, and code that decodes the value gets all values`,
      Effect.gen(function*() {
        const strings = DurableMailbox.make("inbox", { payload: Schema.String, idempotencyKey: String })
        const old = yield* startFlow(receive(strings as never))
        yield* Effect.all([send("x"), sendNumber, send("z"), start()])
        assert.match(
          (yield* untilStatus("stopped")).problem!.message,
          /a value of the mailbox "inbox" cannot be decoded/
        )
        yield* Effect.andThen(old.stop, startFlow(receive(Either)))
        assert.deepStrictEqual([yield* result, yield* listedAtEnd()], ["x,5,z", []])
      })
    )
  }

  const PLACES: Record<string, (work: Body) => Body> = {
    "the function": (work) => inOrder(work, rest),
    "Effect.ensuring after a failure": (work) => Effect.ensuring(inOrder(work, Effect.fail("failed")), rest),
    "a finalizer after a failure": (work) =>
      Effect.andThen(Effect.tap(work, Workflow.addFinalizer(() => Effect.asVoid(rest))), Effect.fail("failed"))
  }
  for (const [place, around] of Object.entries(PLACES)) {
    test.slow(
      `after an interrupt of a close in ${place}, the compensations run, and all its values are listed`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* startFlow(around(undoable(log, "charge")))
        yield* Effect.all([send("x"), sendNumber, send("z"), start(), untilStatus("stopped"), interrupt])
        assert.deepStrictEqual([yield* listedAtEnd(), log], [["inbox 1 to 3"], ["charge", "undo charge"]])
      })
    )
  }

  test(
    "a close that has skipped its values skips them again under code that can decode them",
    Effect.gen(function*() {
      const log: Array<string> = []
      const body = (close: Effect.Effect<ReadonlyArray<unknown>, never, any>): Body =>
        Effect.ensuring(
          Effect.never,
          Effect.orDie(Effect.andThen(Effect.flatMap(close, (values) => step(log, `rest ${values}`)), awaitGate))
        )
      const old = yield* startFlow(body(close), UNCACHED)
      yield* Effect.all([sendNumber, start(), untilStatus("suspended"), interrupt, untilWaiting(Gate.name), old.stop])
      yield* Effect.andThen(startFlow(body(DurableMailbox.close(Either))), openGate(Flow, 1))
      assert.deepStrictEqual([yield* listedAtEnd(), log], [["inbox 1"], ["rest "]])
    })
  )

  const PROGRAMS: Record<string, (take: Effect.Effect<unknown, never, any>) => Body> = {
    "has taken an earlier value": (take) => Effect.andThen(take, awaitGate),
    "sleeps before its first take": (take) => Effect.as(Effect.delay(take, "1 day"), "")
  }
  for (const [situation, body] of Object.entries(PROGRAMS)) {
    test(
      `deploy check finds a waiting value of a function that ${situation}`,
      Effect.gen(function*() {
        yield* startFlow(body(DurableMailbox.take(Either)))
        yield* Effect.all([send("x"), sendNumber, start(), untilTaken(situation.startsWith("has") ? 1 : 0)])
        yield* untilStatus("suspended")
        assert.deepStrictEqual(yield* checkFlow(body(DurableMailbox.take(Either))), [])
        assert.match((yield* checkFlow(body(take))).join(), /^a value of the mailbox "inbox" cannot be decoded/)
      })
    )
  }

  test(
    "deploy check decodes the values of a mailbox that the function has not reached with the process's definition",
    Effect.gen(function*() {
      const Orders = DurableMailbox.make("orders", { payload: Schema.String, idempotencyKey: String })
      const body = inOrder(awaitGate, DurableMailbox.take(Orders))
      yield* Effect.all([startFlow(body), send("x", Orders), start(), untilWaiting(Gate.name)])
      assert.deepStrictEqual(yield* checkFlow(body), [])
      // A copy stands for the definition of an older version, which this process does not have.
      yield* DurableMailbox.send({ ...Numbers, name: "orders" }, to(5))
      assert.match((yield* checkFlow(body)).join(), /^a value of the mailbox "orders" cannot be decoded/)
    })
  )
})
