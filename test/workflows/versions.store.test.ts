/** Tests what docs/guides/operating-workflows.md says about changing a workflow while its executions run, and its metrics and spans. */
// A process has a limited number of metric labels, which earlier files may have used up.
import "../support/resetModules.ts"

import { assert } from "@effect/vitest"
import { Clock, type Duration, Effect, Exit, Layer, Metric, Option, Schema, Tracer } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { hasRemoteWatches } from "../support/suiteTime.ts"
import { until } from "../support/until.ts"
import {
  type Body,
  define,
  Gate,
  openGate,
  startProcess,
  step,
  UNCACHED,
  untilResult,
  workflowSuite
} from "./support.ts"

const Flow = define("Flow")

const awaitGate = DurableDeferred.await(Gate)

/** Runs `before` until the execution is suspended, and then replaces it with `after`. */
const deploy = Effect.fnUntraced(function*(before: Body, after: Body) {
  const old = yield* startProcess(Flow.toLayer(() => before))
  const id = yield* Flow.execute({ n: 1 }, { discard: true })
  yield* Effect.andThen(untilResult(Flow, 1, "Suspended"), old.stop)
  yield* startProcess(Flow.toLayer(() => after))
  return id
})

const sleep = (name: string, duration: Duration.Input, inMemoryThreshold: Duration.Input = 0) =>
  Effect.as(DurableClock.sleep({ name, duration, inMemoryThreshold }), name)

workflowSuite("changed code", (test) => {
  test(
    "after a deployment, later steps and changed bodies apply only where no step is recorded",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* deploy(
        Effect.andThen(Effect.all([step(log, "a"), awaitGate, step(log, "old name")]), step(log, "last")),
        Effect.andThen(
          Effect.all([step(log, "a", Effect.fail("changed a")), awaitGate, step(log, "new name")]),
          step(log, "last", Effect.fail("changed last"))
        )
      )
      yield* openGate(Flow, 1)
      assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "changed last")
      assert.deepStrictEqual(log, ["a", "new name", "last"])
    })
  )

  test(
    "executions with a new payload reach the one process that can decode them, before any backoff",
    Effect.gen(function*() {
      const Old = Workflow.make("Flow", { payload: { n: Schema.String }, idempotencyKey: ({ n }) => n })
      for (const _ of [1, 2, 3]) yield* startProcess(Old.toLayer(() => Effect.void))
      yield* startProcess(Flow.toLayer(() => Effect.succeed("new")))
      const start = yield* Clock.currentTimeMillis
      for (const n of [1, 2, 3]) assert.strictEqual(yield* Flow.execute({ n }), "new")
      if (!hasRemoteWatches()) assert.isBelow((yield* Clock.currentTimeMillis) - start, 1_000)
    })
  )

  test(
    "a sleep that has begun keeps its deadline when its duration changes",
    Effect.gen(function*() {
      yield* deploy(sleep("nap", "3 seconds"), sleep("nap", "400 days"))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "nap")
    })
  )

  test(
    "a sleep below its inMemoryThreshold keeps its deadline too",
    Effect.gen(function*() {
      yield* deploy(sleep("nap", "3 seconds", "1 day"), sleep("nap", "1 hour", "1 day"))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "nap")
    })
  )

  test(
    "a step's schema can gain an optional field, and a stored step that no longer decodes stops the execution",
    Effect.gen(function*() {
      const log: Array<string> = []
      const record = <S extends Schema.Codec<unknown, unknown>>(name: string, success: S, value: S["Type"]) =>
        Effect.tap(
          Activity.make({ name, success, execute: Effect.succeed(value) }),
          () => Effect.sync(() => log.push(name))
        )
      const fields = { n: Schema.Int }
      const id = yield* deploy(
        Effect.andThen(
          Effect.all([record("a", Schema.Struct(fields), { n: 1 }), record("b", Schema.Int, 1)]),
          awaitGate
        ),
        Effect.andThen(
          record("a", Schema.Struct({ ...fields, note: Schema.optionalKey(Schema.String) }), { n: 2 }),
          record("b", Schema.String, "")
        )
      )
      yield* openGate(Flow, 1)
      const detail = Tenant.transact(Admin.workflows.get("Flow", id))
      const { problem } = yield* until(detail, ({ status }) => status === "stopped")
      assert.match(problem!.message, /the activity "b".*Expected string/s)
      // Each attempt to replay passes "a".
      assert.deepStrictEqual([log.slice(0, 2), new Set(log.slice(2))], [["a", "b"], new Set("a")])
    })
  )
})

workflowSuite("observability", (test) => {
  test(
    "the metrics count committed starts, steps, replays and ends, and measure durations",
    Effect.gen(function*() {
      yield* startProcess(
        Flow.toLayer(({ n }) => Effect.andThen(step([], "a"), n === 1 ? awaitGate : Effect.fail("no"))),
        UNCACHED
      )
      yield* Effect.flip(Tenant.transact(Effect.andThen(DgenWorkflow.startTx(Flow, { n: 3 }), Effect.fail("rollback"))))
      yield* Tenant.transact(DgenWorkflow.startTx(Flow, { n: 1 }))
      yield* Effect.all([untilResult(Flow, 1, "Suspended"), Effect.sleep(100), openGate(Flow, 1)])
      assert.isTrue(Exit.isSuccess(yield* Effect.exit(Flow.execute({ n: 1 }))))
      yield* Effect.flip(Flow.execute({ n: 2 }))
      const read = Effect.map(Metric.snapshot, (all) =>
        Object.fromEntries(
          all.filter(({ attributes }) => attributes?.["workflow"] === "Flow").map(({ attributes, id, state }) => [
            `${id.replace(/^effect_dgen_workflows_|_total$/g, "")} ${attributes?.["status"] ?? ""}`.trim(),
            state as { readonly count: number; readonly max?: number }
          ])
        ))
      const metrics = yield* until(read, (found) => found["duration_millis"]?.count === 2)
      assert.deepStrictEqual(
        Object.fromEntries(Object.entries(metrics).map(([name, { count }]) => [name, count])),
        {
          "started": 2,
          "steps": 2,
          "replays": 1,
          "ended succeeded": 1,
          "ended failed": 1,
          "ended interrupted": 0,
          "duration_millis": 2
        }
      )
      assert.isAtLeast(metrics["duration_millis"]!.max!, 90)
    }).pipe(Effect.provideServiceEffect(Metric.MetricRegistry, Effect.sync(() => new Map())))
  )

  test(
    "every run links to the span that started the execution, and contains the spans of its activities",
    Effect.gen(function*() {
      const spans: Array<Tracer.NativeSpan> = []
      const tracer = Tracer.make({ span: (options) => spans[spans.push(new Tracer.NativeSpan(options)) - 1]! })
      const worker = Flow.toLayer(() => Effect.andThen(Effect.andThen(step([], "a"), awaitGate), step([], "b")))
      yield* startProcess(Layer.provide(worker, Layer.succeed(Tracer.Tracer, tracer)))
      const request = yield* Effect.withSpan(
        Effect.andThen(Flow.execute({ n: 1 }, { discard: true }), Effect.currentSpan),
        "request"
      )
      yield* Effect.all([untilResult(Flow, 1, "Suspended"), openGate(Flow, 1), Flow.execute({ n: 1 })])
      const runs = spans.filter(({ name }) => name === `process ${Flow._tag}`)
      assert.deepStrictEqual(runs.map(({ links }) => links[0]?.span.traceId), [request.traceId, request.traceId])
      const parentOf = (activity: string) =>
        Option.getOrThrow(spans.find(({ name }) => name === activity)!.parent).spanId
      assert.deepStrictEqual([parentOf("a"), parentOf("b")], runs.map(({ spanId }) => spanId))
    })
  )
})
