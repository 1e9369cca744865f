/** No request's `AsyncLocalStorage` reaches background work, and every caller keeps its own. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { AsyncLocalStorage } from "node:async_hooks"
import { makeTests } from "../server/support.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { untilTrue } from "../support/until.ts"

const user = new AsyncLocalStorage<string>()

/** Runs an effect as the request of a user, and checks that it still is that user's afterwards. */
const asUser = <A, E, R>(name: string, effect: Effect.Effect<A, E, R>) =>
  Effect.flatMap(Effect.context<R>(), (context) => {
    const checked = Effect.tap(effect, () => Effect.sync(() => assert.strictEqual(user.getStore(), name)))
    return Fiber.join(user.run(name, () => Effect.runForkWith(context)(checked)))
  })

const options = {
  state: Schema.Int,
  events: Schema.Int,
  messages: { Act: DgenServer.call(), Lock: DgenServer.call({ locks: true }), Tick: DgenServer.cast() },
  actions: { Plain: Schema.Int, Durable: DgenServer.durable() }
}
class Desk extends DgenServer.Service<Desk>()("Desk", { ...options, hosted: true }) {}
class Bell extends DgenServer.Service<Bell>()("Bell", { state: Schema.Int, messages: { Ring: DgenServer.cast() } }) {}
const Mails = Jobs.make("mails", { data: Schema.Null })
const Approved = DurableDeferred.make("approved")
const Review = Workflow.make("Review", { payload: { name: Schema.String }, idempotencyKey: ({ name }) => name })

const PLACES = [
  "action",
  "activity",
  "batch",
  "consumer",
  "durable",
  "job",
  "locked",
  "projection",
  "timer",
  "workflow"
]

const makeApp = (look: (place: string) => Effect.Effect<void>) =>
  Layer.mergeAll(
    Desk.layerHost(
      Desk.behaviour({
        init: Effect.succeed(0),
        handlers: {
          Act: () =>
            Effect.as(look("batch"), DgenServer.reply(undefined, 0, [Desk.action("Plain", 1), Desk.action("Durable")])),
          Lock: () => DgenServer.lock(0),
          Tick: () => Effect.as(Effect.andThen(look("timer"), Desk.emitSelfTx(1)), DgenServer.noReply(0))
        }
      }),
      { lockTimeout: "30 seconds" }
    ),
    Bell.layer(Bell.behaviour({
      init: Effect.succeed(0),
      handlers: { Ring: () => Effect.as(look("consumer"), DgenServer.noReply(0)) }
    })),
    Desk.layerProjection("all", () => look("projection")),
    Mails.layerWorker(() => look("job")),
    Review.toLayer(Effect.fnUntraced(function*() {
      yield* look("workflow")
      yield* DurableDeferred.await(Approved)
      yield* Activity.make({ name: "publish", execute: look("activity") })
    }))
  ).pipe(
    Layer.provide(Desk.layerActions({ Plain: () => look("action"), Durable: () => look("durable") })),
    Layer.provide(Desk.layerLocked({
      Lock: () => Effect.as(look("locked"), DgenServer.update(() => DgenServer.reply(undefined, 0)))
    })),
    Layer.provideMerge(DgenWorkflow.layer())
  )

const request = Effect.fnUntraced(function*(name: string) {
  const desk = yield* Desk.client({ tuid: ["shared"] })
  yield* desk.call("Act")
  yield* desk.call("Lock")
  yield* desk.castLater("Tick", { delay: 1 })
  yield* Tenant.transact(Desk.castTx("Tick", undefined, { tuid: [name] }))
  yield* (yield* Bell).cast("Ring")
  yield* Tenant.transact(Mails.add(name, null))
  const executionId = yield* Review.execute({ name }, { discard: true })
  const token = DurableDeferred.tokenFromExecutionId(Approved, { workflow: Review, executionId })
  yield* DurableDeferred.succeed(Approved, { token, value: undefined })
  yield* Review.execute({ name })
})

storeSuite((name, backend) =>
  describe(`async context on ${name}`, () => {
    makeTests(backend, "async context")(
      "background work sees neither the request that built its layer nor the one that woke it",
      Effect.gen(function*() {
        yield* Effect.addFinalizer(() => Effect.sync(() => user.disable()))
        const seen = new Set<string>()
        const look = (place: string) => Effect.sync(() => void seen.add(place + (user.getStore() ?? "")))
        const app = yield* asUser("first", Layer.build(makeApp(look)))
        const requests = ["ada", "bob", "eve"].map((name) => asUser(name, request(name)))
        yield* Effect.provide(Effect.all(requests, { concurrency: "unbounded" }), app)
        yield* untilTrue(() => seen.size >= PLACES.length)
        assert.sameMembers([...seen], PLACES)
      })
    )
  })
)
