/** Tests that the options of jobs, durable actions and workflows refuse unknown names, and say what to write instead. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Option, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { DurableDeferred, Workflow } from "effect/workflow"
import { allKeys } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Schema.String })
const Flow = Workflow.make("Flow", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

class Shop extends DgenServer.Service<Shop>()("Shop", {
  state: Schema.Void,
  messages: {},
  actions: { Mail: DgenServer.durable() }
}) {}

const handler = () => Effect.void
const leased = Effect.map(Work.accept(), Option.getOrThrow)
const ON_THE_TYPE = "Set maxAttempts on the job type, in Jobs.make"

type Use = (options: any) => Effect.Effect<unknown, unknown, any> | object

const CASES: ReadonlyArray<readonly [operation: string, option: string, advice: string, use: Use]> = [
  ["Jobs.make", "attempts", "Did you mean maxAttempts?", (o) => Jobs.make("x", { data: Schema.Void, ...o })],
  ["Jobs.make", "concurrency", "in layerWorker", (o) => Jobs.make("x", { data: Schema.Void, ...o })],
  ["add", "attempts", ON_THE_TYPE, (o) => transact(Work.add(2, "", o))],
  ["add", "jobId", "as the first argument of add", (o) => transact(Work.add(2, "", o))],
  ["add", "priorty", "Did you mean priority?", (o) => transact(Work.add(2, "", o))],
  ["add", "constructor", "option. Valid options are", (o) => transact(Work.add(2, "", o))],
  ["addAll", "attempts", ON_THE_TYPE, (o) => transact(Work.addAll([], o))],
  ["addAll", "jobId", "Did you mean id?", (o) => transact(Work.addAll([{ id: 2, data: "" }, { data: "", ...o }]))],
  ["resubmit", "delay", "Valid options are scheduledAt, data, onEnd", (o) => transact(Work.resubmit(1, o))],
  ["move", "group", "Did you mean concurrencyKey?", (o) => transact(Work.move(1, o))],
  ["list", "status", "Valid options are state,", (o) => transact(Work.list(o))],
  ["setLimits", "limiter", "Did you mean rateLimit?", (o) => transact(Work.setLimits(o))],
  ["accept", "timout", "Did you mean timeout?", (o) => Work.accept(o)],
  ["layerWorker", "limiter", "Set rateLimit on the job type", (o) => Layer.build(Work.layerWorker(handler, o))],
  ["layerWorker", "maxJobs", "in layerBatchWorker", (o) => Layer.build(Work.layerWorker(handler, o))],
  ["layerBatchWorker", "maxjobs", "Did you mean maxJobs?", (o) => Layer.build(Work.layerBatchWorker(handler, o))],
  ["layerCron", "tz", "mean timeZone?", (o) => Layer.build(Work.layerCron("c", { cron: "0 9 * * *", data: "", ...o }))],
  ["durable", "backoff", "Did you mean retry?", (o) => DgenServer.durable(o)],
  ["layerDurable", "attempts", "on the action, in DgenServer.durable", (o) => Layer.build(Shop.layerDurable(o))],
  ["DgenWorkflow.layer", "rateLimit", "DgenWorkflow.Limits", (o) => Layer.build(DgenWorkflow.layer(o))],
  ["startTx", "attempts", "Activity.retry", (o) => transact(DgenWorkflow.startTx(Flow, { id: "a" }, o))],
  ["interruptTx", "force", "Valid options are unsafe", (o) => transact(DgenWorkflow.interruptTx(Flow, "a", o))],
  ["completeTx", "value", "are token, exit", (o) => transact(DgenWorkflow.completeTx(DurableDeferred.make("d"), o))],
  ["activityTx", "retry", "Activity.retry", (o) => DgenWorkflow.activityTx({ name: "a", execute: Effect.void, ...o })]
]

const messageOf = (use: () => ReturnType<Use>) =>
  Effect.map(
    Effect.exit(Effect.flatMap(Effect.sync(use), (result) => Effect.isEffect(result) ? result : Effect.void)),
    (exit) => Exit.isFailure(exit) ? (Cause.squash(exit.cause) as Error).message : "accepted"
  ) as Effect.Effect<string>

for (const [operation, option, advice, use] of CASES) {
  it.effect(`${operation} refuses the option ${option} with advice, and writes nothing`, () =>
    Effect.gen(function*() {
      yield* transact(Work.add(1, ""))
      const before = yield* allKeys
      const message = yield* messageOf(() => use({ [option]: 3 }))
      assert.match(message, new RegExp(`${option}.* is not a known option`))
      assert.include(message, advice)
      assert.deepStrictEqual(yield* allKeys, before)
    }).pipe(Effect.provide(DgenTest.layer())))
}

it.effect("resubmitJob and wait refuse unknown options", () =>
  Effect.gen(function*() {
    yield* transact(Work.add(1, ""))
    const [job, subscription] = [yield* leased, yield* Work.subscribe(1)]
    const options: object = { runAt: 1 }
    assert.include(yield* messageOf(() => transact(Work.resubmitJob(job, options))), "Did you mean scheduledAt?")
    assert.include(yield* messageOf(() => Jobs.wait(subscription, options)), "is not a known option")
  }).pipe(Effect.provide(DgenTest.layer())))
