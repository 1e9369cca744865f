/**
 * Tests the names and labels of metrics as Prometheus reads them. The file needs a process of its own, because only the
 * first 100 job types of a process get their own labels.
 */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Logger, Metric, Schema } from "effect"
import { DgenPersistence, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { PrometheusMetrics } from "effect/observability"
import { PersistedQueue } from "effect/persistence"
import { readFileSync } from "node:fs"
import { itVirtual } from "../../support/itVirtual.ts"
import { until } from "../../support/until.ts"
import { BAD, Cart, Shop } from "./shop.ts"

const inProcess = <A, E, R>(test: Effect.Effect<A, E, R>) =>
  Effect.scoped(test).pipe(
    Effect.provide(Layer.provideMerge(Tenant.layer(["shop"]), [MemoryBackend.layer, Logger.layer([])])),
    Effect.provideService(Metric.MetricRegistry, new Map())
  )

/** The lines of the exposition format, with sorted labels and without the common prefix. */
const scrape = Effect.map(
  PrometheusMetrics.format(),
  (text) =>
    text.replaceAll("effect_dgen_", "").split("\n").map((line) =>
      line.replace(/\{(.*)\}/, (_, labels: string) => `{${labels.split(/,(?=\w+=)/).sort()}}`)
    )
)

const FAILURES = [
  `jobs_dead_total{kind="job",type="mails"}`,
  `jobs_dead_total{kind="action",server="Cart",type="Charge"}`,
  `dead_letters_total{server="Cart"}`,
  `messages_total{outcome="crash",server="Cart"}`,
  `workflows_ended_total{status="failed",workflow="Ship"}`
]

describe("metrics", () => {
  itVirtual("a counter is 0 before the first failure, and 1 after it", () =>
    inProcess(Effect.gen(function*() {
      yield* Layer.build(Shop)
      assert.includeMembers(yield* scrape, FAILURES.map((series) => `${series} 0`))
      const cart = yield* Cart.client({ tuid: ["ada"] })
      yield* Effect.all([cart.call("Order", BAD), cart.cast("Note", BAD)])
      yield* until(scrape, (lines) => FAILURES.every((series) => lines.includes(`${series} 1`)))
    })))

  itVirtual(
    "every documented counter exists from the start, with each value of its bounded labels",
    () =>
      inProcess(Effect.gen(function*() {
        yield* Layer.build(Shop)
        const lines = yield* scrape
        const reference = readFileSync(new URL("../../../docs/reference/telemetry.md", import.meta.url), "utf8")
        const documented = [...reference.matchAll(/^\| `effect_dgen_(\w+)` \| counter /gm)].map((match) => match[1]!)
        const counters = lines.flatMap((line) => /^# TYPE (\w+) counter$/.exec(line)?.[1] ?? [])
        assert.sameMembers(counters, documented)
        assert.deepStrictEqual(counters.filter((name) => !name.endsWith("_total")), [])
        const valuesOf = (name: string, label: string) =>
          lines.flatMap((line) => new RegExp(`^${name}_total.*${label}="(\\w+)"`).exec(line)?.[1] ?? [])
        assert.sameMembers(
          valuesOf("messages", "outcome"),
          ["reply", "noReply", "error", "stop", "lock", "crash", "rejected", "staleTimer", "duplicate", "expired"]
        )
        assert.sameMembers(valuesOf("host_limits_reached", "limit"), ["maxActions", "maxLocked"])
        assert.sameMembers(valuesOf("workflows_ended", "status"), ["succeeded", "failed", "interrupted"])
        assert.sameMembers(valuesOf("index_problems", "kind"), ["duplicate", "invalidKeys", "unreadableState"])
        assert.sameMembers(valuesOf("events_removed", "reason"), ["retention", "kill"])
        assert.includeMembers(valuesOf("internal_errors", "component"), ["commit_hook", "jobs", "hosts"])
        assert.sameMembers(valuesOf("jobs_failed", "kind"), ["job", "action", "workflow"])
        assert.include(lines, `jobs_failed_total{kind="workflow",type="Ship"} 0`)
      }))
  )

  itVirtual(
    "the counters of a started server, a batch worker and a persisted queue begin at 0",
    () =>
      inProcess(Effect.gen(function*() {
        class Till extends DgenServer.Service<Till>()("Till", { state: Schema.Int, messages: {} }) {}
        yield* Till.start(Till.behaviour({ init: Effect.succeed(0), handlers: {} }), { tuid: ["till"] })
        yield* Layer.build(Jobs.make(["report", 2], { data: Schema.Null }).layerBatchWorker(() => Effect.void))
        const store = yield* Layer.build(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
        const queue = yield* Effect.provide(PersistedQueue.make({ name: "uploads", schema: Schema.Int }), store)
        yield* Effect.andThen(queue.offer(1), queue.take(() => Effect.void))
        assert.includeMembers(yield* scrape, [
          `consumers_ended_total{server="Till"} 0`,
          `jobs_dead_total{kind="job",type="[\\"report\\", 2]"} 0`,
          `jobs_dead_total{kind="queue",type="uploads"} 0`
        ])
      }))
  )
})
