/** Tests what a tool for traces shows in its lists: the names of spans, and which spans have failed. */
import { assert, describe } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Logger, Redacted, Schema, Stream, Tracer } from "effect"
import { DgenServer, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { Activity, DurableClock, Workflow, WorkflowEngine } from "effect/workflow"
import { inspect } from "node:util"
import { read } from "../../docs/documents.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { Cart, Shop } from "./shop.ts"

/** Runs a test with a tracer that records each span when it ends, as an exporter does. */
const test = (title: string, body: (ended: ReadonlyArray<Tracer.Span>) => Effect.Effect<void, unknown, any>) =>
  itVirtual(title, () => {
    const ended: Array<Tracer.Span> = []
    class RecordedSpan extends Tracer.NativeSpan {
      override end(time: bigint, exit: Exit.Exit<unknown, unknown>) {
        ended.push(this)
        super.end(time, exit)
      }
    }
    return Effect.scoped(body(ended)).pipe(
      Effect.provide(Layer.provide(Tenant.layer(["shop"]), MemoryBackend.layer)),
      Effect.provide(Logger.layer([])),
      Effect.withTracer(Tracer.make({ span: (options) => new RecordedSpan(options) }))
    ) as Effect.Effect<void>
  }, "10 minutes")

const namesOf = (spans: ReadonlyArray<Tracer.Span>) => [...new Set(spans.map(({ name }) => name))]

class Door extends DgenServer.Service<Door>()("Door", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Open: DgenServer.call(),
    Peek: DgenServer.call({ transactional: true }),
    Hold: DgenServer.call({ locks: true }),
    Kick: DgenServer.cast(),
    Knock: DgenServer.cast(),
    Draft: DgenServer.info()
  },
  actions: { Creak: Schema.Null }
}) {}

const door = Door.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Open: (_, n) => DgenServer.reply(undefined, n + 1, [Door.action("Creak", null)]),
    Peek: (_, n) => DgenServer.reply(undefined, n),
    Hold: (_, n) => DgenServer.lock(n),
    Kick: () => Effect.die("broken"),
    Knock: (_, n) => DgenServer.noReply(n),
    Draft: (_, n) => DgenServer.noReply(n)
  }
})

const DoorHost = Layer.provide(Door.layerHost(door, { deadLetterThreshold: 1, lockTimeout: "1 minute" }), [
  Door.layerActions({ Creak: () => Effect.void }),
  Door.layerLocked({ Hold: (_, n) => Effect.succeed(DgenServer.reply(undefined, n)) }),
  Door.layerDeadLetter(() => Effect.void)
])

/** The subjects in these tests, and their placeholders in the reference. */
const PLACEHOLDERS: ReadonlyArray<readonly [RegExp, string]> = [
  [/ Cart\.Charge$/, " SERVER.ACTION"],
  [/ Cart\.orders$/, " SERVER.INDEX"],
  [/ Cart\.totals$/, " SERVER.PROJECTION"],
  [/ (Cart|Door)\.[A-Z]\w+$/, " SERVER.TAG"],
  [/ (Cart|Door)$/, " SERVER"],
  [/ mails$/, " TYPE"],
  [/ Ship$/, " WORKFLOW"]
]

describe("the names of spans", () => {
  test("each span is named by its operation and its subject, as the reference lists them", (ended) =>
    Effect.gen(function*() {
      const hosts = yield* Layer.build(Layer.merge(Shop, DoorHost))
      const cart = yield* Cart.client({ tuid: ["ada"] })
      const address = { tuid: ["front"] }
      const front = yield* Effect.provide(Door.hosted(address), hosts)
      yield* Effect.all([cart.call("Order", "o-7"), cart.emit("ordered"), Stream.runHead(cart.changes)])
      yield* Effect.all([front.call("Open"), front.call("Hold"), front.cast("Kick"), front.castAll([["Knock"]])])
      yield* Effect.all([front.castLater("Knock", { delay: 0 }), front.priorityCast("Knock"), front.info("Draft")])
      yield* Tenant.transact(
        Effect.all([door.callTx("Peek", undefined, address), Cart.find("orders", { prefix: [1] })])
      )
      yield* Effect.andThen(Effect.sleep("1 minute"), Door.purge({ prefix: address.tuid }))

      // Effect names the spans of an activity and of the start of a workflow.
      const names = namesOf(ended).filter((name) => name !== "pack" && !name.startsWith("Ship."))
      assert.includeMembers(names, ["call Cart.Order", "actions Door.Open", "locked Door.Hold", "deadLetter Door.Kick"])
      const generic = names.map((name) => {
        const placeholder = PLACEHOLDERS.find(([subject]) => subject.test(name))
        return placeholder === undefined ? name : name.replace(...placeholder)
      })
      const table = read("docs/reference/telemetry.md").split("## Metrics")[0]!
      const documented = table.match(/^\| [^|]+/gm)!.flatMap((cell) => cell.match(/(?<=`)\w[\w. ]+(?=`)/g) ?? [])
      // The tests of provided telemetry have the span of a backfill.
      assert.sameMembers([...new Set(generic), "backfill SERVER.INDEX"], documented)
    }))

  test("a tag that the definition does not have is in no span's name", (ended) =>
    Effect.gen(function*() {
      const front: any = yield* Door.client({ tuid: ["front"] })
      for (const tag of ["order-17", "constructor"]) {
        yield* Effect.all([front.call(tag), front.cast(tag), front.castLater(tag, { delay: 0 })].map(Effect.exit))
      }
      assert.includeMembers(namesOf(ended), ["call Door", "cast Door"])
      assert.deepStrictEqual(namesOf(ended).filter((name) => !name.endsWith(" Door")), [])
    }))
})

class Declined extends Schema.TaggedError<Declined>()("Declined", {
  status: Schema.Int,
  card: Schema.Redacted(Schema.String)
}) {}

const Pay = Workflow.make("Pay", { payload: { id: Schema.Int }, error: Declined, idempotencyKey: ({ id }) => `${id}` })

const declined = new Declined({ status: 402, card: Redacted.make("hunter2") })

const nap = DurableClock.sleep({ name: "nap", duration: "1 minute" })

/** Starts an execution that runs `body`, and lets two minutes pass after `meanwhile`. */
const runPay = Effect.fnUntraced(function*(
  body: Effect.Effect<void, Declined, any>,
  meanwhile: (executionId: string) => Effect.Effect<unknown, unknown, any> = () => Effect.void,
  workflow: typeof Pay = Pay
) {
  const context = yield* Layer.build(Layer.provideMerge(workflow.toLayer(() => body), DgenWorkflow.layer()))
  const executionId = yield* Effect.provide(workflow.execute({ id: 1 }, { discard: true }), context)
  yield* Effect.andThen(Effect.sleep("1 second"), Effect.provide(meanwhile(executionId), context))
  yield* Effect.sleep("2 minutes")
})

const exitsOfRuns = (ended: ReadonlyArray<Tracer.Span>) =>
  ended.flatMap(({ name, status }) => name === "process Pay" && status._tag === "Ended" ? [status.exit] : [])

const textOf = (exit: Exit.Exit<unknown, unknown>) =>
  Exit.isSuccess(exit) ? "ok" : Cause.pretty(exit.cause).split("\n")[0]

describe("the span of a workflow's run", () => {
  for (
    const [kind, meanwhile] of [
      ["nobody awaits", () => Effect.void],
      ["a caller awaits", () => Effect.exit(Pay.execute({ id: 1 }))]
    ] as const
  ) {
    test(`only the last run fails, once, with the declared error that ${kind}`, (ended) =>
      Effect.gen(function*() {
        yield* runPay(Effect.andThen(nap, declined), meanwhile)
        assert.deepStrictEqual(exitsOfRuns(ended).map(textOf), ["ok", "Declined: { status: 402 }"])
        assert.notInclude(inspect(exitsOfRuns(ended), { depth: null, showHidden: true }), "hunter2")
      }))
  }

  test("a defect fails the run's span, without the nested objects that the log leaves out", (ended) =>
    Effect.gen(function*() {
      yield* runPay(Effect.die(Object.assign(new TypeError("no price"), { request: { token: "hunter2" } })))
      assert.deepStrictEqual(exitsOfRuns(ended).map(textOf), ["TypeError: no price"])
      assert.notInclude(inspect(exitsOfRuns(ended), { depth: null, showHidden: true }), "hunter2")
    }))

  test("an interrupt does not fail a run's span", (ended) =>
    Effect.gen(function*() {
      yield* runPay(nap, (executionId) => Pay.interrupt(executionId))
      assert.deepStrictEqual(exitsOfRuns(ended).map(textOf), ["ok", "ok"])
    }))

  test("neither a shutdown nor an unsafe interrupt during an activity fails a run's span", (ended) =>
    Effect.gen(function*() {
      const hang = Activity.make({ name: "hang", execute: Effect.never })
      const slow = Activity.make({ name: "slow", execute: Effect.sleep("121500 millis") })
      yield* Effect.scoped(runPay(Effect.andThen(slow, hang)))
      yield* runPay(
        Effect.andThen(slow, hang),
        (id) => Effect.flatMap(WorkflowEngine.WorkflowEngine, (engine) => engine.interruptUnsafe(Pay, id))
      )
      const exits = exitsOfRuns(ended)
      assert.isAtLeast(exits.length, 2)
      assert.isEmpty(exits.filter((exit) => Exit.isFailure(exit) && !Cause.hasInterruptsOnly(exit.cause)))
    }))

  test("a failure that stops the execution does not fail the run's span", (ended) =>
    Effect.gen(function*() {
      yield* runPay(Effect.fail(declined), undefined, Pay.annotate(Workflow.SuspendOnFailure, true))
      assert.deepStrictEqual(exitsOfRuns(ended).map(textOf), ["ok"])
    }))
})
