/** Tests how the spans and the log lines of an application refer to each other, and to the work that they describe. */
import { assert, describe } from "@effect/vitest"
import { Console, Effect, Layer, Logger, Option, Redacted, References, Schema, Tracer } from "effect"
import { Admin, DgenServer, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import { itVirtual } from "../../support/itVirtual.ts"
import { until } from "../../support/until.ts"
import { BAD, Cart, Mails, Ship, Shop } from "./shop.ts"

interface Line {
  readonly text: string
  readonly annotations: Readonly<Record<string, unknown>>
  /** The span as Effect's OTLP logger finds it. */
  readonly span: Tracer.AnySpan | undefined
}

const makeRecorder = () => {
  const spans: Array<Tracer.Span> = []
  const lines: Array<Line> = []
  const tracer = Tracer.make({ span: (options) => spans[spans.push(new Tracer.NativeSpan(options)) - 1]! })
  const logger = Logger.make(({ fiber, message }) =>
    lines.push({
      text: String(message),
      annotations: fiber.getRef(References.CurrentLogAnnotations),
      span: fiber.cache.span
    })
  )
  return {
    spans,
    lines,
    layer: Layer.merge(Layer.succeed(Tracer.Tracer, tracer), Logger.layer([logger])),
    named: (name: string) => spans.filter((span) => span.name === name),
    line: (part: string) =>
      Effect.map(until(Effect.sync(() => lines.find(({ text }) => text.includes(part))), Boolean), (line) => line!)
  }
}

const InMemory = Layer.provide(Tenant.layer(["shop"]), MemoryBackend.layer)

const test = (title: string, body: (recorder: ReturnType<typeof makeRecorder>) => Effect.Effect<void, unknown, any>) =>
  itVirtual(title, () => {
    const recorder = makeRecorder()
    return Effect.provide(Effect.scoped(body(recorder)), Layer.provideMerge(InMemory, recorder.layer)) as Effect.Effect<
      void
    >
  }, "120 minutes")

/** Runs an effect in a new trace, and returns the span of that trace. */
const request = <E, R>(effect: Effect.Effect<unknown, E, R>) =>
  Effect.withSpan(Effect.andThen(effect, Effect.currentSpan), "request", { root: true })

const spanOf = ({ span }: Line) => span as Tracer.Span

/** Returns a span's kind and its attributes for messaging. */
const messaging = ({ attributes, kind }: Tracer.Span) => ({
  kind,
  ...Object.fromEntries(
    [...attributes].flatMap(([key, value]) => key.startsWith("messaging.") ? [[key.slice(10), value]] : [])
  )
})

const conventional = (operation: "send" | "process", destination: string, id: unknown) => ({
  "kind": operation === "send" ? "producer" as const : "consumer" as const,
  "system": "effect-dgen",
  "destination.name": destination,
  "operation.name": operation,
  "operation.type": operation,
  "message.id": id
})

class Bell extends DgenServer.Service<Bell>()("Bell", {
  state: Schema.Int,
  history: 5,
  messages: {
    Ring: DgenServer.cast({ payload: Schema.String }),
    Ask: DgenServer.call({ payload: Schema.String }),
    Hold: DgenServer.call({ locks: true })
  }
}) {}

const startBell = Bell.start(
  Bell.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Ring: (text, n) => text === BAD ? Effect.die("cracked") : Effect.as(Effect.log(text), DgenServer.noReply(n + 1)),
      Ask: (text, n) => Effect.as(Effect.log(text), DgenServer.reply(undefined, n + 1)),
      Hold: (_, n) => DgenServer.lock(n)
    }
  }),
  { tuid: ["bell"], lockTimeout: "1 minute", deadLetterThreshold: 1 }
).pipe(Effect.provide([
  Bell.layerDeadLetter(() => Effect.log("set aside")),
  Bell.layerLocked({
    Hold: () =>
      Effect.succeed(DgenServer.update((n: number) => Effect.as(Effect.log("held"), DgenServer.reply(undefined, n))))
  })
]))

describe("log lines", () => {
  test("a handler's log line has the handler's span, on each route", ({ line }) =>
    Effect.gen(function*() {
      const bell = yield* startBell
      const routes = {
        queued: bell.cast("Ring", "queued"),
        inline: bell.call("Ask", "inline"),
        priority: bell.priorityCall("Ask", "priority"),
        held: bell.call("Hold")
      }
      const tags: Record<string, string> = { queued: "Ring", inline: "Ask", priority: "Ask", held: "Hold" }
      for (const [text, send] of Object.entries(routes)) {
        const { traceId } = yield* request(send)
        assert.include(spanOf(yield* line(text)), { name: `process Bell.${tags[text]}`, traceId }, text)
      }
    }))

  for (const maxCachedRuns of [0, 10]) {
    test(`a workflow's lines name the execution and the current run, with ${maxCachedRuns} cached runs`, ({ line, named }) =>
      Effect.gen(function*() {
        const body = Effect.all([
          Effect.log("before"),
          DurableClock.sleep({ name: "wait", duration: "1 minute" }),
          Effect.log("after"),
          Activity.make({ name: "pack", execute: Effect.log("packing") }),
          Effect.fail("refused")
        ])
        const engine = Layer.provideMerge(
          Ship.toLayer(() => Effect.asVoid(body)),
          DgenWorkflow.layer({ maxCachedRuns })
        )
        const executionId = yield* Effect.provide(
          Ship.execute({ order: "o-7" }, { discard: true }),
          yield* Layer.build(engine)
        )
        yield* Effect.sleep("61 seconds")
        const ids = { workflow: "Ship", executionId, key: "o-7" }
        for (const text of ["before", "after", "packing", "has failed"]) {
          assert.include((yield* line(text)).annotations, { ...ids, jobType: "Ship" }, text)
        }
        const runs = named("process Ship")
        assert.include(Object.fromEntries(runs[1]!.attributes), { ...ids, kind: "workflow", type: "Ship" })
        assert.deepStrictEqual(
          [(yield* line("before")).span?.traceId, (yield* line("after")).span?.traceId],
          runs.map(({ traceId }) => traceId)
        )
      }))
  }

  test("the key of an execution whose payload has a secret is in no annotation or span", ({ line, spans }) =>
    Effect.gen(function*() {
      const Pay = Workflow.make("Pay", {
        payload: { card: Schema.Redacted(Schema.String) },
        idempotencyKey: ({ card }) => Redacted.value(card)
      })
      const engine = Layer.provideMerge(Pay.toLayer(() => Effect.log("paying")), DgenWorkflow.layer())
      yield* Effect.provide(Pay.execute({ card: Redacted.make("hunter2") }), engine)
      const { annotations } = yield* line("paying")
      assert.include(annotations, { workflow: "Pay" })
      assert.notInclude(JSON.stringify([annotations, spans.map((span) => [...span.attributes])]), "hunter2")
    }))

  test("the warning about a slow activity names the execution's key", ({ line }) =>
    Effect.gen(function*() {
      const hangs = Ship.toLayer(() => Activity.make({ name: "pack", execute: Effect.sleep("20 minutes") }))
      yield* Effect.provide(Ship.execute({ order: "o-7" }), Layer.provideMerge(hangs, DgenWorkflow.layer()))
      assert.include((yield* line("has been running")).annotations, { workflow: "Ship", key: "o-7" })
    }))

  itVirtual("the default logger separates the text of a failure from its cause", () => {
    const printed: Array<string> = []
    const log = (...parts: Array<unknown>) =>
      void printed.push(parts.filter((part) => typeof part === "string").join(" "))
    return Effect.gen(function*() {
      const cart = yield* Cart.client({ tuid: ["ada"] })
      yield* Effect.all([cart.call("Order", BAD), cart.cast("Note", BAD)])
      const expected = [
        "the execution has failed. Error: refused",
        "is dead after attempt 1: Error: refused",
        "restarting the consumer. Error: refused",
        "was dead-lettered: Error: refused"
      ]
      yield* until(Effect.sync(() => printed.join("\n")), (text) => expected.every((part) => text.includes(part)))
    }).pipe(
      Effect.provide(Layer.provideMerge(Shop, InMemory)),
      Effect.provideService(Console.Console, { ...console, log })
    )
  })
})

describe("traces", () => {
  test("each message of a timer starts a trace with a link to the request, which the history names", ({ lines }) =>
    Effect.gen(function*() {
      const bell = yield* startBell
      const { traceId } = yield* request(Effect.all([
        bell.castLater("Ring", "tick", { every: "1 minute" }),
        bell.castLater("Ring", BAD, { delay: "1 second" })
      ]))
      yield* Effect.sleep("150 seconds")
      const spans = lines.filter(({ text }) => ["set aside", "tick"].includes(text)).map(spanOf)
      assert.lengthOf(spans, 3)
      for (const { links, parent } of spans) {
        assert.deepStrictEqual([parent, links.map(({ span }) => span.traceId)], [Option.none(), [traceId]])
      }
      const { items } = yield* Tenant.transact(Admin.servers.history("Bell", ["bell"]))
      assert.includeMembers(items.map((entry) => entry.traceId), spans.slice(1).map((span) => span.traceId))
    }))

  test("no background work joins or links to the trace in which the application was started", ({ line, spans }) =>
    Effect.gen(function*() {
      const schedule = Mails.layerCron("minutely", { cron: "* * * * *", data: () => "report" })
      const { traceId } = yield* request(Layer.build(Layer.merge(Shop, schedule)))
      const count = spans.length
      const cart = yield* Cart.client({ tuid: ["ada"] })
      yield* Effect.all([
        cart.call("Order", "o-7"),
        cart.emit("ordered"),
        Effect.sleep("1 minute"),
        line("mail report")
      ])
      const later = spans.slice(count).filter((span) =>
        [span, ...span.links.map((link) => link.span)].some((each) => each.traceId === traceId)
      )
      assert.deepStrictEqual(later.map(({ name }) => name), [])
    }))

  test("the spans of a job, a durable action and a workflow follow the conventions for messaging", ({ line, named }) =>
    Effect.gen(function*() {
      yield* Layer.build(Shop)
      yield* (yield* Cart.client({ tuid: ["ada"] })).call("Order", "o-7")
      const [mail, charge] = (yield* Effect.all([line("mail o-7"), line("charge o-7"), line("pack o-7")])).map(spanOf)
      assert.deepStrictEqual(messaging(mail!), conventional("process", "mails", "o-7"))
      assert.deepStrictEqual(messaging(charge!), conventional("process", "Cart.Charge", charge!.attributes.get("id")))
      const run = named("process Ship")[0]!
      assert.deepStrictEqual(messaging(run), conventional("process", "Ship", yield* Ship.executionId({ order: "o-7" })))
    }))

  test("the spans of a cast and a call follow the conventions for messaging, unlike a priority call's", ({ line, named }) =>
    Effect.gen(function*() {
      const bell = yield* startBell
      yield* Effect.all([bell.call("Ask", "call"), bell.cast("Ring", "cast"), bell.priorityCall("Ask", "priority")])
      for (const [operation, tag] of [["call", "Ask"], ["cast", "Ring"]] as const) {
        const handler = spanOf(yield* line(operation))
        const id = handler.attributes.get("messageId")
        assert.deepStrictEqual(messaging(named(`${operation} Bell.${tag}`)[0]!), conventional("send", "Bell", id))
        assert.deepStrictEqual(messaging(handler), conventional("process", "Bell", id))
      }
      const priority = [named("call Bell.Ask")[1]!, spanOf(yield* line("priority"))]
      assert.deepStrictEqual(priority.map(messaging), [{ kind: "internal" }, { kind: "internal" }])
    }))
})
