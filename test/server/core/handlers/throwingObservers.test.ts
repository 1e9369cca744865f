/** Tests that an application's loggers, tracers and metrics can throw without affecting servers or jobs. */
import { assert, describe } from "@effect/vitest"
import { Context, Effect, Layer, Logger, Metric, Schema, Tracer } from "effect"
import { DgenQueue, Jobs, Tenant } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import { makeTests, type TestServices, until } from "../../support.ts"
import { fastRestart } from "../../support.ts"

const fails = (): never => {
  throw new Error("the observer failed")
}

/** Emits logs and a span, as application code would. */
const emitTelemetry = Effect.withSpan(
  Effect.andThen(Effect.logInfo({ total: 1n }), Effect.logError("a line")),
  "application span",
  {
    attributes: { a: 1 }
  }
)

class Observed extends DgenServer.Service<Observed>()("Observed", {
  state: Schema.Int,
  messages: {
    Add: DgenServer.call({ success: Schema.Int }),
    Hold: DgenServer.call({ success: Schema.Int, locks: true }),
    Poison: DgenServer.call(),
    Note: DgenServer.info()
  },
  actions: { Notify: Schema.Int }
}) {}

const behaviour = Observed.behaviour({
  init: Effect.as(emitTelemetry, 0),
  handlers: {
    Add: (_, n) => Effect.as(emitTelemetry, DgenServer.reply(n + 1, n + 1, [Observed.action("Notify", n + 1)])),
    Hold: (_, n) => Effect.as(emitTelemetry, DgenServer.lock(n)),
    Poison: () => Effect.andThen(emitTelemetry, Effect.die(new Error("poison"))),
    Note: (_, n) => Effect.as(emitTelemetry, DgenServer.noReply(n + 1))
  }
})

/** Exercises every kind of message and handler, and asserts the same results as without observers. */
const exerciseServer = Effect.fnUntraced(function*(consumeK: number) {
  const actionRuns: Array<number> = []
  const deadLettered: Array<string | undefined> = []
  const server = yield* Observed.start(behaviour, {
    ...fastRestart,
    tuid: ["Observed"],
    consumeK,
    deadLetterThreshold: 2
  }).pipe(
    Effect.provide([
      Observed.layerActions({
        Notify: (n) => Effect.andThen(emitTelemetry, Effect.sync(() => void actionRuns.push(n)))
      }),
      Observed.layerLocked({ Hold: (_, n) => Effect.as(emitTelemetry, DgenServer.reply(n + 1, n + 1)) }),
      Observed.layerDeadLetter(({ tag }) =>
        Effect.andThen(emitTelemetry, Effect.sync(() => void deadLettered.push(tag)))
      )
    ])
  )
  assert.strictEqual(yield* server.call("Add"), 1)
  assert.strictEqual(yield* server.call("Hold"), 2)
  assert.strictEqual((yield* Effect.flip(server.call("Poison")))._tag, "DeadLettered")
  assert.strictEqual((yield* Effect.flip(server.priorityCall("Poison")))._tag, "HandlerCrashed")
  yield* server.info("Note")
  assert.strictEqual(yield* server.priorityCall("Hold"), 4)
  assert.strictEqual(yield* server.call("Add"), 5)
  yield* until(
    Effect.sync(() => [actionRuns.length, deadLettered.length]),
    ([actions, letters]) => actions === 2 && letters === 1
  )
  assert.deepStrictEqual(actionRuns, [1, 5])
  assert.isFalse(yield* server.locked)
  assert.strictEqual(yield* server.queueLength, 0)
  assert.strictEqual(yield* Tenant.transact(DgenQueue.deadLetterCount(Observed.queue())), 1)
  yield* server.stop()
})

const exerciseJobs = Effect.gen(function*() {
  const Work = Jobs.make("work", { data: Schema.Int, maxAttempts: 2, retry: fastRestart.restart })
  yield* Layer.build(
    Work.layerWorker(({ attempt, data }) =>
      Effect.andThen(emitTelemetry, data === 1 && attempt === 1 ? Effect.die(new Error("first")) : Effect.void)
    )
  )
  yield* Layer.build(Work.layerCron("tick", { cron: "* * * * * *", data: () => fails() }))
  for (const n of [1, 2]) yield* Tenant.transact(Work.add(n, n))
  for (const n of [1, 2]) {
    const ended = yield* Jobs.wait(yield* Work.subscribe(n), { state: "finished", timeout: "20 seconds" })
    assert.strictEqual(ended._tag, "Some")
  }
})

const loggers: Readonly<Record<string, Logger.Logger<unknown, unknown>>> = {
  "that throws": Logger.make(fails),
  "that serializes its input as JSON": Logger.make(({ message }) => JSON.stringify(message)),
  "that returns a rejected promise": Logger.make(() => Promise.reject(new Error("the observer failed")))
}

const spansWith = (change: (span: Tracer.Span) => object): Tracer.Tracer =>
  Tracer.make({
    span: (options) => {
      const span = new Tracer.NativeSpan(options)
      return Object.defineProperties(span, Object.getOwnPropertyDescriptors(change(span)))
    }
  })

const tracers: Readonly<Record<string, Tracer.Tracer>> = {
  "that throws when it creates a span": Tracer.make({ span: fails }),
  "whose spans throw when they end": spansWith(() => ({ end: fails })),
  "whose spans throw on attributes": spansWith(() => ({ attribute: fails })),
  "whose spans throw on events": spansWith(() => ({ event: fails })),
  "whose spans have throwing getters": spansWith(() => ({
    get traceId() {
      return fails()
    },
    get sampled() {
      return fails()
    },
    get attributes() {
      return fails()
    }
  })),
  "whose spans have invalid ids": spansWith(() => ({ traceId: "\ud800", spanId: 7n }))
}

storeSuite((name, backend) => {
  const live = makeTests(backend, "observers")
  const testObserver = (label: string, observers: Layer.Layer<never>) => {
    for (const consumeK of [1, 5]) {
      live.slow(
        `a ${label} does not affect messages, actions, locks or dead letters (consumeK ${consumeK})`,
        exerciseServer(consumeK).pipe(Effect.provide(observers)) as Effect.Effect<void, unknown, TestServices>
      )
    }
    live(`a ${label} does not affect jobs or schedules`, Effect.provide(exerciseJobs, observers))
  }
  describe(`${name}: throwing observers`, () => {
    for (const [label, logger] of Object.entries(loggers)) testObserver(`logger ${label}`, Logger.layer([logger]))
    for (const [label, tracer] of Object.entries(tracers)) {
      testObserver(
        `tracer ${label}`,
        Layer.merge(Layer.succeed(Tracer.Tracer, tracer), Logger.layer([Logger.tracerLogger]))
      )
    }
    testObserver(
      "metric registry that throws",
      Layer.succeedContext(Context.make(Metric.MetricRegistry, new Proxy(new Map(), { get: () => fails })))
    )
    live(
      "a log message that makes the logger throw is logged again as a string",
      Effect.gen(function*() {
        const lines: Array<string> = []
        const logger = Logger.make(({ message }) => void lines.push(JSON.stringify(message)))
        yield* Effect.provide(exerciseServer(1), Logger.layer([logger]))
        assert.isAbove(lines.filter((line) => line.includes("total") && line.includes("1n")).length, 5)
      })
    )
  })
})
