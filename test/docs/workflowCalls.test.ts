/** Runs the call of a server in docs/how-to/workflow-recipes.md through a bad deploy. */
import { assert } from "@effect/vitest"
import { Array, Clock, Duration, Effect, Fiber, Layer, Logger, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { itVirtual } from "../support/itVirtual.ts"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

const { code } = markdownBlocks("docs/how-to/workflow-recipes.md").find((block) =>
  block.code.includes("const takeSeat")
)!

const { Seats, SoldOut, takeSeat } = await importCode(
  "workflow-calls",
  `import { Effect, Schedule, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity } from "effect/workflow"
${code}
export { Seats, SoldOut, takeSeat }`
)

const Order = Workflow.make("Order", {
  payload: { id: Schema.Int },
  success: Schema.String,
  idempotencyKey: ({ id }) => `${id}`
})

const Worker = Order.toLayer(() =>
  Effect.match(takeSeat as Effect.Effect<void, { readonly _tag: string }>, {
    onSuccess: () => "taken",
    onFailure: ({ _tag }) => _tag
  })
)

const SEATS = 30
const TUID = ["hamlet"]

const host = (Take: (payload: { readonly count: number }, free: number) => unknown): Layer.Layer<never> =>
  Seats.layerHost(Seats.behaviour({ init: Effect.succeed(SEATS), handlers: { Take } }))

const GoodHost = host(({ count }, free) =>
  count > free ? Effect.fail(new SoldOut()) : DgenServer.reply(undefined, free - count)
)
const BadHost = host(() => Effect.die("a bug"))

const freeSeats = Effect.flatMap(
  Seats.client({ tuid: TUID }) as Effect.Effect<any>,
  (seats) => seats.state as Effect.Effect<number>
)

const Store = Layer.provide(Tenant.layer(["theatre"]), MemoryBackend.layer)
const App = Worker.pipe(Layer.provideMerge(DgenWorkflow.layer()), Layer.provideMerge(Store))

const test = (title: string, steps: () => Generator<Effect.Effect<unknown, unknown, any>, void>) =>
  itVirtual(
    title,
    () =>
      Effect.provide(Effect.scoped(Effect.gen(steps)), Layer.provideMerge(App, Logger.layer([]))) as Effect.Effect<
        void
      >,
    "10000 minutes"
  )

test("20 orders outlast a bad deploy of two minutes, and a requeue afterwards takes no further seat", function*() {
  const place = (id: number) => Effect.delay(Order.execute({ id }), id * 6_000)
  const orders = yield* Effect.forkChild(Effect.forEach(Array.range(0, 19), place, { concurrency: 20 }))
  yield* Effect.provide(Effect.sleep("2 minutes"), BadHost)
  yield* Layer.build(GoodHost)
  assert.deepStrictEqual(yield* Fiber.join(orders), Array.replicate("taken", 20))
  assert.strictEqual(yield* freeSeats, SEATS - 20)

  const { items } = yield* Tenant.transact(Admin.deadLetters.list("Seats", TUID))
  assert.isAtLeast(items.length, 20)
  assert.deepStrictEqual(yield* Admin.deadLetters.requeueAll("Seats", TUID), { requeued: 0, callsLeft: items.length })
  // Every attempt of an order had the same key.
  for (const { id } of items) yield* Tenant.transact(Admin.deadLetters.requeue("Seats", TUID, id))
  yield* Effect.sleep("10 seconds")
  assert.strictEqual(yield* freeSeats, SEATS - 20)
})

test("a refusal is not retried", function*() {
  yield* Layer.build(host(() => Effect.fail(new SoldOut())))
  const [duration, result] = yield* Effect.timed(Order.execute({ id: 0 }))
  assert.strictEqual(result, "SoldOut")
  assert.isBelow(Duration.toSeconds(duration), 5)
})

test("without a fix, the workflow can catch the dead call before the server would forget its key", function*() {
  yield* Layer.build(Layer.fresh(BadHost))
  const startMillis = yield* Clock.currentTimeMillis
  assert.strictEqual(yield* Order.execute({ id: 0 }), "DeadLettered")
  assert.isBelow((yield* Clock.currentTimeMillis) - startMillis, Duration.toMillis("24 hours"))
})
