/** Tests that every route of a message uses the metric registry, the tracer and the loggers that were provided. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer, Logger, Metric, Option, References, Schema, Tracer } from "effect"
import { DgenClient, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { itVirtual } from "../support/itVirtual.ts"

const messages = { Ask: DgenServer.call({ transactional: true }), Tell: DgenServer.cast(), Tick: DgenServer.info() }
class Meter extends DgenServer.Service<Meter>()("Meter", { hosted: true, state: Schema.Int, messages }) {}
const address = { tuid: ["a"] }

const runs = Metric.counter("meter_runs")
const observe = Effect.andThen(Metric.update(runs, 1), Effect.log("handled")).pipe(
  Effect.annotateLogs("step", "inner"),
  Effect.withSpan("inside")
)
const meter = Meter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Ask: (_, state) => Effect.as(observe, DgenServer.reply(undefined, state)),
    Tell: (_, state) => Effect.as(observe, DgenServer.noReply(state + 1)),
    Tick: (_, state) => Effect.as(observe, DgenServer.noReply(state))
  }
})

const makeTelemetry = () => {
  const spans: Array<Tracer.Span> = []
  const lines: Array<Readonly<Record<string, unknown>>> = []
  const tracer = Tracer.make({
    span: (options) => {
      spans.push(new Tracer.NativeSpan(options))
      return spans.at(-1)!
    }
  })
  const logger = Logger.map(Logger.formatStructured, ({ annotations }) => void lines.push(annotations))
  const context = Context.empty().pipe(
    Context.add(Metric.MetricRegistry, new Map()),
    Context.add(Metric.CurrentMetricAttributes, { region: "west" }),
    Context.add(Tracer.Tracer, tracer),
    Context.add(References.TracerSpanAnnotations, { region: "west" }),
    Context.add(Logger.CurrentLoggers, new Set([logger]))
  )
  const named = (name: string) => spans.filter((span) => span.name === name)
  const assertOneRun = () => {
    assert.strictEqual(runs.valueUnsafe(context).count, 1)
    assert.deepStrictEqual(named("inside").map((span) => span.attributes.get("region")), ["west"])
    assert.deepStrictEqual(lines, [{ server: "Meter", tuid: `["a"]`, step: "inner" }])
  }
  return { context, named, assertOneRun }
}

const tenant = () => Tenant.layer(["telemetry"])
const inMemory = Effect.provide(Layer.provideMerge(tenant(), MemoryBackend.layer))

const hosted = Meter.hosted(address)
const withoutHost = Effect.provide(Layer.fresh(tenant()))
const remote = DgenClient.make("Meter", { hosted: true, state: Schema.Int, messages }).client(address)

const ROUTES = [
  ["an inline call", "call Meter.Ask", Effect.flatMap(hosted, (client) => client.call("Ask"))],
  [
    "a client's call beside a host",
    "call Meter.Ask",
    Effect.flatMap(Meter.client(address), (client) => client.call("Ask"))
  ],
  [
    "a call without a host",
    "call Meter.Ask",
    withoutHost(Effect.flatMap(Meter.client(address), (client) => client.call("Ask")))
  ],
  ["a call of a DgenClient", "call Meter.Ask", withoutHost(Effect.flatMap(remote, (client) => client.call("Ask")))],
  ["a priority call", "call Meter.Ask", Effect.flatMap(hosted, (client) => client.priorityCall("Ask"))],
  ["a cast", "cast Meter.Tell", withoutHost(Effect.flatMap(remote, (client) => client.cast("Tell")))],
  ["castAll", "castAll Meter", Effect.flatMap(hosted, (client) => client.castAll([["Tell"]]))],
  ["castLater", "castLater Meter.Tell", Effect.flatMap(hosted, (client) => client.castLater("Tell", { delay: 0 }))],
  ["a priority cast", "priorityCast Meter.Tell", Effect.flatMap(hosted, (client) => client.priorityCast("Tell"))],
  ["an info message", "info Meter.Tick", Effect.flatMap(hosted, (client) => client.info("Tick"))]
] as const

describe("provided telemetry", () => {
  for (const [route, spanName, send] of ROUTES) {
    const handle = Effect.gen(function*() {
      yield* send
      yield* Tenant.runUntilIdle()
    })

    itVirtual(`${route} has one span, to which the handler's span refers`, () =>
      Effect.gen(function*() {
        const { assertOneRun, context, named } = makeTelemetry()
        yield* handle.pipe(Effect.provide(Meter.layerHost(meter)), inMemory, Effect.provide(context))
        const spans = named(spanName)
        assert.deepStrictEqual(spans.map((span) => span.attributes.get("server")), ["Meter"])
        const { links, parent } = ["Ask", "Tell", "Tick"].flatMap((tag) => named(`process Meter.${tag}`))[0]!
        const sender = route === "castLater" ? links[0]!.span : Option.getOrThrow(parent)
        assert.strictEqual(sender.spanId, spans[0]!.spanId)
        assertOneRun()
      }))

    itVirtual(`the handler of ${route} uses what was provided only to its host`, () =>
      Effect.gen(function*() {
        const { assertOneRun, context } = makeTelemetry()
        yield* handle.pipe(
          Effect.provide(Layer.provide(Meter.layerHost(meter), Layer.succeedContext(context))),
          inMemory
        )
        assertOneRun()
      }))
  }

  it("a promise client uses what its runtime's layer provides", async () => {
    const { assertOneRun, context, named } = makeTelemetry()
    const dgen = await DgenPromise.make(
      Meter.layerHost(meter).pipe(
        Layer.provideMerge(tenant()),
        Layer.provide(MemoryBackend.layer),
        Layer.provideMerge(Layer.succeedContext(context))
      )
    )
    await dgen.client(Meter, address).call("Ask").finally(() => dgen.dispose())
    const parent = Option.getOrThrow(named("process Meter.Ask")[0]!.parent)
    assert.deepStrictEqual(named("call Meter.Ask").map((span) => span.spanId), [parent.spanId])
    assertOneRun()
  })

  itVirtual(
    "a host's background work is sampled although the span in which the host started is not",
    () =>
      Effect.gen(function*() {
        const { context, named } = makeTelemetry()
        const indexes = { byValue: DgenServer.index((value: number) => [[value]]) }
        const options = { hosted: true, state: Schema.Int, messages: { Tell: messages.Tell }, indexes } as const
        class Indexed extends DgenServer.Service<Indexed>()("Meter", options) {}
        const indexed = Indexed.behaviour({ init: Effect.succeed(0), handlers: { Tell: () => DgenServer.noReply(1) } })
        const tell = Effect.andThen(Tenant.transact(Meter.castTx("Tell", undefined, address)), Tenant.runUntilIdle())
        const unsampled = Layer.withSpan("startup", { sampled: false })
        yield* Effect.gen(function*() {
          yield* Effect.provide(tell, unsampled(Meter.layerHost(meter)))
          yield* Effect.provide(Effect.sleep("1 minute"), unsampled(Indexed.layerHost(indexed)))
        }).pipe(inMemory, Effect.provide(context))
        const names = ["consume Meter", "process Meter.Tell", "backfill Meter.byValue"]
        assert.deepStrictEqual(names.map((name) => named(name)[0]?.sampled), [true, true, true])
      })
  )

  const callTx = Tenant.transact(meter.callTx("Ask", undefined, address))

  itVirtual("the handler of callTx uses what was provided to the transaction", () =>
    Effect.gen(function*() {
      const { assertOneRun, context } = makeTelemetry()
      yield* callTx.pipe(Effect.provide(context), inMemory)
      assertOneRun()
    }))

  itVirtual("a handler creates no span while tracing is disabled", () =>
    Effect.gen(function*() {
      const { context, named } = makeTelemetry()
      yield* callTx.pipe(Effect.withTracerEnabled(false), Effect.provide(context), inMemory)
      assert.isEmpty(named("inside"))
    }))
})
