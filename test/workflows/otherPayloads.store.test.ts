/** Tests a workflow's key that is used again with another payload, which is never run. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Logger, Redacted, Schema, SchemaGetter } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { until } from "../support/until.ts"
import { interrupt } from "./controlled.ts"
import {
  awaitGate,
  concurrently,
  detailOf,
  Flow,
  inOrder,
  start,
  storeAsOlderRelease,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, defectOf, openGate, startProcess, step, UNCACHED, workflowSuite } from "./support.ts"

const Ship = Workflow.make("Ship", {
  payload: { id: Schema.String, item: Schema.String },
  success: Schema.String,
  idempotencyKey: ({ id }) => id
})

const ship = (item: string, id = "order") => Ship.execute({ id, item })

const startOrders = (log: Array<string>, body: (n: number) => Body) =>
  startProcess(
    Layer.merge(Flow.toLayer(({ n }) => body(n)), Ship.toLayer(({ item }) => Effect.orDie(step(log, item)))),
    UNCACHED
  )

const assertStopped = (n = 1) =>
  Effect.map(untilStatus("stopped", n), ({ problem }) => {
    assert.match(problem!.message, /executes workflow "Ship".* differs in "item".*VaryingFields/)
    assert.notMatch(problem!.message, /"(ink|pen)"/)
  })

const collectWarnings = (lines: Array<string>) =>
  Effect.provide(Logger.layer([Logger.make(({ message }) => {
    if (String(message).includes("differs in")) lines.push(String(message))
  })]))

const ways: Record<string, (item: string, id?: string) => Body> = {
  "a child": ship,
  "a discarded child": (item, id = "order") => Ship.execute({ id, item }, { discard: true }),
  "a detached execution": (item, id = "order") => Ship.execute({ id, item }, { discard: true, detached: true })
}

workflowSuite("a key with another payload", (test) => {
  for (const [way, execute] of Object.entries(ways)) {
    test(
      `a parent stops before it executes ${way} with another payload, and goes on once that has its own key`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const faulty = yield* startOrders(log, () => inOrder(execute("ink"), execute("pen")))
        yield* Effect.all([start(), assertStopped(), faulty.stop])
        yield* startOrders(log, () => inOrder(execute("ink"), execute("pen", "second line")))
        yield* Effect.all([Flow.execute({ n: 1 }), ship("ink"), ship("pen", "second line")])
        assert.sameMembers(log, ["ink", "pen"])
      })
    )

    test(
      `of two parents that execute ${way} with one key at once, one stops, and no activity beside it runs twice`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const order = (idOf: (n: number) => string) => (n: number) =>
          concurrently(step(log, `pack ${n}`), inOrder(step([], "pick"), execute(n === 1 ? "ink" : "pen", idOf(n))))
        const faulty = yield* startOrders(log, order(() => "line"))
        yield* Effect.all([start(1), start(2)], { concurrency: 2 })
        const ends = Effect.forEach([1, 2], (n) => Effect.map(detailOf(n), ({ status }) => status))
        const stopped = 1 +
          (yield* until(ends, (all) => all.toSorted().join() === "stopped,succeeded")).indexOf("stopped")
        yield* Effect.andThen(assertStopped(stopped), faulty.stop)
        yield* startOrders(log, order(String))
        yield* Effect.andThen(Flow.execute({ n: stopped }), until(Effect.sync(() => log), ({ length }) => length === 4))
        assert.sameMembers(log, ["ink", "pen", "pack 1", "pack 2"])
      })
    )

    test(
      `a parent that an older release has started executes ${way} with another payload, and only warns`,
      Effect.gen(function*() {
        const lines: Array<string> = []
        yield* Effect.andThen(start(), storeAsOlderRelease())
        yield* startOrders([], () => inOrder(execute("ink"), execute("pen"))).pipe(collectWarnings(lines))
        yield* untilStatus("succeeded")
        assert.lengthOf(lines, 1)
      })
    )

    test(
      `an interrupt compensates a parent that ${way} has stopped, even in an uninterruptible region`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* startOrders(log, () => inOrder(undoable(log, "charge"), Effect.uninterruptible(execute("pen"))))
        yield* Effect.all([ship("ink"), start(), assertStopped(), interrupt, untilStatus("interrupted")])
        assert.deepStrictEqual(log, ["ink", "charge", "undo charge"])
      })
    )
  }

  test(
    "concurrent calls stop their parent before either starts, and a removed child still counts",
    Effect.gen(function*() {
      const log: Array<string> = []
      const bodies = [concurrently(ship("ink", "a"), ship("pen", "a")), inOrder(ship("ink"), awaitGate, ship("pen"))]
      yield* startOrders(log, (n) => bodies[n]!)
      yield* Effect.all([start(0), assertStopped(0), start(1), untilWaiting("gate")])
      yield* Tenant.transact(Admin.workflows.remove("Ship", "order"))
      yield* Effect.andThen(openGate(Flow, 1), assertStopped(1))
      assert.deepStrictEqual(log, ["ink"])
    })
  )

  test(
    "the annotation lets a field differ, and calls that the history has are replayed without it",
    Effect.gen(function*() {
      const order = (child: typeof Ship) => () =>
        inOrder(...["ink", "pen"].map((item) => child.execute({ id: "order", item })), awaitGate)
      const shared = yield* startOrders([], order(Ship.annotate(DgenWorkflow.VaryingFields, ["item"])))
      yield* Effect.all([start(), untilWaiting("gate"), shared.stop, startOrders([], order(Ship)), openGate(Flow, 1)])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "open")
      const misspelt = Ship.annotate(DgenWorkflow.VaryingFields, ["itme"]).execute({ id: "a", item: "ink" })
      assert.match(yield* defectOf(misspelt), /"VaryingFields" of the workflow "Ship" .*"id", "item"/)
    })
  )

  test(
    "a new field with a default and a new nonce are no difference, and a redacted field is one",
    Effect.gen(function*() {
      let nonce = 0
      const Sealed = Schema.String.pipe(Schema.decodeTo(Schema.String, {
        decode: SchemaGetter.transformEffect((text: string) => Effect.promise(async () => text.split(":")[1]!)),
        encode: SchemaGetter.transform((text: string) => `${nonce++}:${text}`)
      }))
      const fields = { iban: Sealed, card: Schema.Redacted(Schema.String) }
      const Pay = Workflow.make("Pay", { payload: fields, idempotencyKey: () => "a" })
      const eur = Effect.succeed("eur")
      const currency = Schema.String.pipe(Schema.withDecodingDefaultKey(eur), Schema.withConstructorDefault(eur))
      const Later = Workflow.make("Pay", {
        payload: {
          ...fields,
          currency,
          fee: Schema.optionalKey(Schema.String).pipe(Schema.withConstructorDefault(eur))
        },
        idempotencyKey: () => "a"
      })
      const payload = (n: number) => ({ iban: "x", card: Redacted.make(`card ${n}`) })
      yield* startProcess(Layer.merge(
        Pay.toLayer(() => Effect.void),
        Flow.toLayer(({ n }) => Effect.as(Later.execute(payload(n)), "paid"))
      ))
      yield* Pay.execute(payload(1))
      const lines: Array<string> = []
      for (const n of [1, 2]) {
        assert.isFalse(
          (yield* Tenant.transact(DgenWorkflow.startTx(Pay, payload(n))).pipe(collectWarnings(lines))).started
        )
      }
      // The comparison awaits the schema's promise after the commit, outside the guard of the transaction.
      yield* until(Effect.succeed(lines), (lines) => lines.length > 0)
      assert.deepStrictEqual(lines.map((line) => line.includes(`differs in "card".`)), [true])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "paid")
      assert.include(
        (yield* Effect.andThen(start(2), untilStatus("stopped", 2))).problem!.message,
        `differs in "card", so`
      )
    })
  )

  test(
    "other callers get the stored execution, and a warning names the field without its value",
    Effect.gen(function*() {
      const [log, lines] = [[] as Array<string>, [] as Array<string>]
      const refund = Flow.withCompensation(step([], "charge"), () => Effect.ignore(ship("pen")))
      const bodies = [step([], "outer", ship("pen") as Effect.Effect<string>), inOrder(refund, Effect.fail("sold out"))]
      yield* Effect.gen(function*() {
        yield* startOrders(log, (n) => bodies[n]!)
        assert.deepStrictEqual(yield* Effect.forEach(["ink", "ink", "pen"], (item) => ship(item)), [
          "ink",
          "ink",
          "ink"
        ])
        assert.isFalse((yield* Tenant.transact(DgenWorkflow.startTx(Ship, { id: "order", item: "pen" }))).started)
        assert.deepStrictEqual(
          [yield* Flow.execute({ n: 0 }), yield* Effect.flip(Flow.execute({ n: 1 }))],
          ["outer", "sold out"]
        )
      }).pipe(collectWarnings(lines))
      assert.deepStrictEqual([log, lines.length], [["ink"], 4])
      for (const line of lines) assert.match(line, /^(?!.*\b(ink|pen)\b).*differs in "item"/)
    })
  )
})
