/** Tests that operations and definitions refuse unknown options, and say what to write instead. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Option, Schema, Stream } from "effect"
import {
  Dashboard,
  Deployment,
  DgenClient,
  DgenProxy,
  DgenProxyServer,
  DgenQueue,
  DgenServer,
  DgenWorkflow,
  Jobs,
  Protocol,
  Tenant,
  Transaction
} from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { DurableDeferred, Workflow } from "effect/workflow"
import { allKeys } from "../jobs/support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Schema.String })
const Flow = Workflow.make("Flow", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

class Shop extends DgenServer.Service<Shop>()("Shop", {
  state: Schema.Void,
  messages: {},
  actions: { Mail: DgenServer.durable() }
}) {}

const messages = {
  Ask: DgenServer.call({ transactional: true }),
  Tell: DgenServer.cast(),
  Note: DgenServer.info()
}
const base = { state: Schema.Int, messages, events: Schema.Int }
const indexes = { byCount: DgenServer.index((count: number) => [[count]]) }

class Single extends DgenServer.Service<Single>()("Single", base) {}
class Till extends DgenServer.Service<Till>()("Till", { ...base, hosted: true, indexes }) {}

const code = {
  init: Effect.succeed(0),
  handlers: {
    Ask: () => DgenServer.reply(undefined, 1),
    Tell: () => DgenServer.noReply(1),
    Note: () => DgenServer.noReply(1)
  }
}
const tuid = ["a"]
const KEY = "Did you mean idempotencyKey?"

const onClient = (use: (client: any, options: object) => Effect.Effect<unknown, unknown, unknown>): Use => (options) =>
  Effect.flatMap(Till.client({ tuid }), (client) => use(client, options))

const handler = () => Effect.void
const leased = Effect.map(Work.accept(), Option.getOrThrow)
const ON_THE_TYPE = "Set maxAttempts on the job type, in Jobs.make"

type Use = (options: any) => Effect.Effect<unknown, unknown, any> | object

const CASES: ReadonlyArray<readonly [operation: string, option: string, advice: string, use: Use]> = [
  ["call", "idempotencykey", KEY, onClient((c, o) => c.call("Ask", undefined, o))],
  ["call without a payload", "timout", "Did you mean timeout?", onClient((c, o) => c.call("Ask", o))],
  ["cast", "idempotencykey", KEY, onClient((c, o) => c.cast("Tell", undefined, o))],
  ["cast", "delay", "in castLater", onClient((c, o) => c.cast("Tell", undefined, o))],
  ["cast without a payload", "idempotency_key", KEY, onClient((c, o) => c.cast("Tell", o))],
  ["castAll", "idempotencykey", KEY, onClient((c, o) => c.castAll([["Tell"], ["Tell", undefined, o]]))],
  ["castAll", "key", "takes no options", onClient((c, o) => c.castAll([["Tell"]], o))],
  ["castLater", "tuid", "in castLaterTx", onClient((c, o) => c.castLater("Tell", { delay: 1, ...o }))],
  ["events", "curser", "Did you mean cursor?", onClient((c, o) => Stream.runDrain(c.events({ follow: false, ...o })))],
  ["castTx", "idempotencykey", KEY, (o) => transact(Till.castTx("Tell", { tuid, ...o }))],
  ["castTx without a tuid", "idempotencykey", KEY, (o) => transact(Single.castTx("Tell", undefined, o))],
  ["castAllTx", "idempotencykey", "are tuid", (o) => transact(Till.castAllTx([["Tell"]], { tuid, ...o }))],
  ["callTx", "idempotencykey", "are tuid", (o) => transact(Till.behaviour(code).callTx("Ask", { tuid, ...o }))],
  ["readEvents", "curser", "Did you mean cursor?", (o) => transact(Till.readEvents({ tuid, ...o }))],
  ["list", "prefx", "Did you mean prefix?", (o) => transact(Till.list(o))],
  ["find", "prefx", "Did you mean prefix?", (o) => transact(Till.find("byCount", o))],
  ["Service", "maxQueuelength", "mean maxQueueLength?", (o) => [DgenServer.Service()("A", { ...base, ...o })]],
  ["Service", "deadLetterThreshold", "in layerHost", (o) => [DgenServer.Service()("A", { ...base, ...o })]],
  ["behaviour", "deadLetterThreshold", "in layerHost", (o) => Till.behaviour({ ...code, ...o as object })],
  ["DgenClient.make", "hostd", "Did you mean hosted?", (o) => DgenClient.make("A", { ...base, ...o })],
  ["Protocol.make", "hosted", "are messages, tuid", (o) => Protocol.make("A", { messages, ...o })],
  ["DgenServer.call", "sucess", "Did you mean success?", (o) => DgenServer.call(o)],
  ["DgenServer.cast", "lock", "Did you mean locks?", (o) => DgenServer.cast(o)],
  ["DgenServer.info", "paylod", "Did you mean payload?", (o) => DgenServer.info(o)],
  ["Dashboard.layer", "readonly", "Did you mean readOnly?", (o) => Dashboard.layer(o)],
  ["layerRpcHandlers", "view", "mean views?", (o) => Layer.build(DgenProxyServer.layerRpcHandlers(Till, o))],
  ["follow", "curser", "mean cursor?", (o) => Stream.runHead(DgenProxy.follow(() => Stream.die("accepted"), o))],
  ["Deployment.check", "completed", "Did you mean complete?", (o) => Deployment.check(Layer.empty, o)],
  ["runUntilIdle", "timout", "Did you mean timeout?", (o) => Tenant.runUntilIdle(o)],
  ["awaitIdle", "advanced", "Did you mean advance?", (o) => DgenTest.awaitIdle(o)],
  ["DgenTest.layer", "backnd", "Did you mean backend?", (o) => DgenTest.layer(o)],
  ["getRange", "reversed", "Did you mean reverse?", (o) => transact(Transaction.getRange(["a"], o))],
  ["peekDeadLetters", "curser", "mean cursor?", (o) => transact(DgenQueue.peekDeadLetters(Single.queue(), o))],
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
  [
    "completeTx",
    "value",
    "are token, workflow, key, exit",
    (o) => transact(DgenWorkflow.completeTx(DurableDeferred.make("d"), o))
  ],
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

it.effect("messages that bypass the queue refuse unknown options, and are not handled", () =>
  Effect.gen(function*() {
    const handle = yield* Single.start(Single.behaviour(code), { tuid })
    for (const [method, tag] of [["priorityCall", "Ask"], ["priorityCast", "Tell"], ["info", "Note"]] as const) {
      const send = () => (handle as any)[method](tag, undefined, { idempotencykey: "a" })
      assert.include(yield* messageOf(send), "is not a known option")
    }
    assert.strictEqual(yield* handle.state, 0)
  }).pipe(Effect.provide(DgenTest.layer())))

it("the promise clients refuse unknown options beside a signal", async ({ expect, onTestFinished, signal }) => {
  const dgen = await DgenPromise.make(Layer.provideMerge(DgenWorkflow.layer(), DgenTest.layer()))
  onTestFinished(() => dgen.dispose())
  const [till, flow] = [dgen.client(Till, { tuid }), dgen.workflow(Flow)]
  const options = { signal, idempotencykey: "a" }
  const uses = [
    () => till.cast("Tell", undefined, options),
    () => till.call("Ask", options),
    () => till.castAll([["Tell"]], options),
    () => till.emit(1, options),
    () => flow.execute({ id: "a" }, options),
    () => flow.interrupt("a", options),
    () => flow.succeed(DurableDeferred.make("d"), { executionId: "a", value: undefined, ...options }),
    () => dgen.jobs(Work).awaitEnd(1, options),
    () => dgen.runUntilIdle(options)
  ]
  for (const use of uses) await expect(use()).rejects.toThrow(`"idempotencykey" is not a known option`)
  assert.strictEqual(await till.queueLength({ signal }), 0)
})
