/** Tests the metrics for failures beneath a server: transaction retries, consumers that end, and fallback polls. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Metric, Schedule, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { idle } from "../support/idle.ts"
import { startFailureServer, submitMessages } from "./core/deadLetters/failureServer.ts"
import { conflict, inTenant, interceptedTenant, serverKeys, type TestServices, touches, until } from "./support.ts"

const itInMemory = (title: string, test: Effect.Effect<void, unknown, TestServices>) =>
  it.effect(title, () =>
    test.pipe(
      Effect.provide(Tenant.layer(["metrics"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
      Effect.provide(Logger.layer([])),
      Effect.provideService(Metric.MetricRegistry, new Map())
    ))

/** Returns the current count of a metric. */
const count = (id: string, server?: string) =>
  Effect.map(Metric.snapshot, (metrics): number => {
    const found = metrics.find((metric) => metric.id === id && (metric.attributes as any)?.server === server)
    return (found?.state as any)?.count ?? 0
  })

describe("failure counters", () => {
  for (const consumeK of [1, 5]) {
    itInMemory(
      `metrics count transaction retries and conflicts (consumeK ${consumeK})`,
      Effect.gen(function*() {
        const { header } = yield* serverKeys(["FailureServer"])
        let remainingConflicts = 0
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            remainingConflicts > 0 && mutations.some(touches(header))
              ? Effect.andThen(Effect.sync(() => void remainingConflicts--), Effect.fail(conflict))
              : Effect.void
        })
        const server = yield* inTenant(tenant)(startFailureServer({ consumeK }))
        const before = [
          yield* count("effect_dgen_retries_total", "FailureServer"),
          yield* count("effect_dgen_conflicts_total", "FailureServer")
        ] as const
        remainingConflicts = 2
        // An inline call that conflicts is enqueued, and its batch then conflicts again.
        yield* server.call("Ask", { item: "a", does: "" })
        assert.strictEqual((yield* count("effect_dgen_retries_total", "FailureServer")) - before[0], 2)
        assert.strictEqual((yield* count("effect_dgen_conflicts_total", "FailureServer")) - before[1], 2)
      })
    )
  }
  itInMemory(
    "a metric counts consumers whose restart schedule has ended",
    Effect.gen(function*() {
      const before = yield* count("effect_dgen_consumers_ended_total", "FailureServer")
      const server = yield* startFailureServer({ restart: Schedule.recurs(0) })
      yield* server.castAll(submitMessages(["a", "crash"]))
      yield* until(
        Effect.exit(server.priorityCast("Submit", { item: "b", does: "" })),
        (exit) => exit._tag === "Failure"
      )
      assert.strictEqual((yield* count("effect_dgen_consumers_ended_total", "FailureServer")) - before, 1)
    })
  )
  itInMemory(
    "a metric counts waits that were ended by the fallback timer",
    Effect.gen(function*() {
      yield* startFailureServer()
      const before = yield* count("effect_dgen_watch_fallbacks_total")
      yield* idle
      // Watches on this backend are reliable, so the fallback interval is long.
      yield* TestClock.adjust("14 minutes")
      yield* idle
      assert.strictEqual(yield* count("effect_dgen_watch_fallbacks_total"), before)
      yield* TestClock.adjust("16 minutes")
      yield* idle
      // The consumer and the work gate each wait.
      assert.strictEqual((yield* count("effect_dgen_watch_fallbacks_total")) - before, 2)
    })
  )
})

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast() }
}) {}

describe("gauges", () => {
  itInMemory(
    "the queue length gauge is zero for idle hosted servers",
    Effect.gen(function*() {
      // Advance far enough for the gauge to be sampled.
      yield* TestClock.adjust("1 minute")
      const counter = yield* Counter.client({ tuid: ["counter", 1] })
      yield* counter.castAll([["Add"], ["Add"], ["Add"]])
      const behaviour = Counter.behaviour({
        init: Effect.succeed(0),
        handlers: { Add: (_, sum) => DgenServer.noReply(sum + 1) }
      })
      const gauge = Effect.map(
        Metric.snapshot,
        (metrics) =>
          metrics.filter(({ attributes, id }) =>
            id === "effect_dgen_queue_length" && (attributes as any)?.server === "Counter"
          ).map(({ state }) => (state as any).value)
      )
      yield* Effect.gen(function*() {
        yield* until(counter.state, (sum) => sum === 3)
        yield* idle
        assert.deepStrictEqual(yield* gauge, [0])
      }).pipe(Effect.provide(Counter.layerHost(behaviour)))
    })
  )
})
