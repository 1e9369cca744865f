/** The tools show a waiting execution as one, although it has a pending job. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Metric, Schema } from "effect"
import { Admin, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { itVirtual } from "../support/itVirtual.ts"

const { transact } = Tenant

const Reminder = Workflow.make("Reminder", { payload: { key: Schema.String }, idempotencyKey: ({ key }) => key })

const body = Effect.forEach([90_500, 1_800_000, 1_800_000], (millis) => Effect.sleep(millis), { discard: true })

itVirtual(
  "a sleeping execution is no pending job and no backlog, and its timers have readable names",
  () =>
    Effect.gen(function*() {
      const id = yield* Reminder.executionId({ key: "a" })
      yield* transact(DgenWorkflow.startTx(Reminder, { key: "a" }))
      for (const type of ["mail", 7]) {
        yield* transact(Jobs.make(type, { data: Schema.Null }).add(1, null, { delay: "1 day" }))
      }
      yield* Layer.build(Layer.provide(Reminder.toLayer(() => body), DgenWorkflow.layer()))
      yield* Effect.sleep("40 minutes")
      const types = yield* transact(Admin.jobs.types({ limit: 2 }))
      assert.deepStrictEqual(types.items.map(({ type }) => type.json), ["mail", 7])
      assert.notInclude((yield* Metric.snapshot).map(({ id }) => id), "effect_dgen_jobs_pending")
      assert.isTrue((yield* transact(Admin.tenants.activity())).buckets.every((bucket) => bucket.maxPendingJobs === 0))
      const { steps } = yield* transact(Admin.workflows.get("Reminder", id))
      assert.deepStrictEqual(steps.items.map(({ name }) => name), [
        "1 minute 30 seconds 500 ms",
        "30 minutes",
        "30 minutes (2)"
      ])
    }).pipe(
      Effect.scoped,
      Effect.provide(Layer.provide(Tenant.layer(["t"]), MemoryBackend.layer)),
      Effect.provideService(Metric.MetricRegistry, new Map())
    ),
  "60 minutes"
)
