/** Shows that the harm happens of which the pages about workflows warn, so that a warning goes when it is no longer true. */
import { assert } from "@effect/vitest"
import { type Duration, Effect, Exit, Layer, Option, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { scenario } from "./scenario.ts"

const workflow = (name: string) =>
  Workflow.make(name, {
    payload: { id: Schema.String },
    success: Schema.Union([Schema.Undefined, Schema.Unknown]),
    error: Schema.Unknown,
    idempotencyKey: ({ id }) => id
  })

const [Order, Payment] = [workflow("Order"), workflow("Payment")]

/** Runs `body` as an order, beside a worker of `Payment`. Returns the order's exit, ten minutes after its end. */
const runOrder = (
  body: Effect.Effect<unknown, unknown, any>,
  payment: (id: string) => Effect.Effect<unknown, unknown, any> = () => Effect.void
) =>
  Effect.exit(Order.execute({ id: "a" })).pipe(
    Effect.tap(Effect.sleep("10 minutes")),
    Effect.provide(Layer.merge(Order.toLayer(() => body), Payment.toLayer(({ id }) => payment(id)))),
    Effect.provide(DgenWorkflow.layer())
  )

/** A bank that needs `duration` to answer a charge. */
const makeBank = () => {
  const charged = new Set<string>()
  const charge = (card: string, duration: Duration.Input = 0) =>
    DgenWorkflow.compensable({
      name: card,
      send: () => Effect.andThen(Effect.sync(() => charged.add(card)), Effect.sleep(duration)),
      find: () => Effect.sync(() => charged.has(card) ? Option.some(undefined) : Option.none()),
      compensate: () => Effect.sync(() => charged.delete(card))
    })
  return { charge, charged }
}

const countUnsettled = Effect.map(Tenant.transact(Admin.workflows.unsettled()), ({ items }) => items.length)

scenario("two payments that race in the function both stay charged, and the order is unsettled", function*() {
  const { charge, charged } = makeBank()
  const exit = yield* runOrder(Effect.race(charge("fast", "1 second"), charge("slow", "20 seconds")))
  assert.deepStrictEqual([exit._tag, charged.size, yield* countUnsettled], ["Success", 2, 1])
})

scenario("a child that loses a race and succeeds all the same stays charged, and its parent is unsettled", function*() {
  const { charge, charged } = makeBank()
  // The loser's function has succeeded before the race ends, and only its finalizer still runs.
  const pay = (card: string) =>
    card === "fast" ? charge(card, "1 second") : Effect.andThen(
      Workflow.addFinalizer(() => Activity.make({ name: "clean up", execute: Effect.sleep("20 seconds") })),
      charge(card)
    )
  const exit = yield* runOrder(Effect.race(Payment.execute({ id: "fast" }), Payment.execute({ id: "slow" })), pay)
  assert.deepStrictEqual([exit._tag, charged.size, yield* countUnsettled], ["Success", 2, 1])
})

scenario("a child that has succeeded keeps its charge when its parent fails", function*() {
  const { charge, charged } = makeBank()
  const exit = yield* runOrder(Effect.andThen(Payment.execute({ id: "card" }), Effect.fail("sold out")), charge)
  assert.deepStrictEqual([exit._tag, [...charged]], ["Failure", ["card"]])
})

for (
  const [place, withCleanUp] of Object.entries<
    (cleanUp: Effect.Effect<void, never, any>) => Effect.Effect<void, never, any>
  >({
    "Effect.ensuring": (cleanUp) => Effect.ensuring(Effect.void, cleanUp),
    "Effect.onError": (cleanUp) => Effect.ignore(Effect.onError(Effect.fail("declined"), () => cleanUp)),
    "an inner Effect.scoped": (cleanUp) => Effect.scoped(Effect.addFinalizer(() => cleanUp))
  })
) {
  for (const isCaught of [false, true]) {
    scenario(
      `a clean-up that fails in ${place} ${isCaught ? "does no harm if it is caught" : "refunds the order"}`,
      function*() {
        const { charge, charged } = makeBank()
        const deleteDraft = Effect.die("the draft is gone")
        const cleanUp = Activity.make({
          name: "clean up",
          execute: isCaught ? Effect.ignoreCause(deleteDraft) : deleteDraft
        })
        const exit = yield* runOrder(Effect.andThen(charge("card"), withCleanUp(cleanUp)))
        assert.deepStrictEqual([Exit.isSuccess(exit), charged.has("card")], [isCaught, isCaught])
      }
    )
  }
}

class Seats extends DgenServer.Service<Seats>()("Seats", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast(), Count: DgenServer.call({ success: Schema.Int, transactional: true }) }
}) {}

const ADDRESS = { tuid: ["hamlet"] }

const countSeats = (count: (free: number) => number) => {
  const seats = Seats.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Add: (_, free) => DgenServer.noReply(free + 1),
      Count: (_, free) => DgenServer.reply(count(free), free)
    }
  })
  return DgenWorkflow.activityTx({
    name: "count",
    success: Schema.Int,
    execute: seats.callTx("Count", undefined, ADDRESS)
  })
}

scenario("callTx in an activityTx overtakes a queued cast", function*() {
  yield* Tenant.transact(Seats.castTx("Add", undefined, ADDRESS))
  assert.deepStrictEqual(yield* runOrder(countSeats((free) => free)), Exit.succeed(0))
})

scenario("a handler that throws in callTx fails the execution, which refunds the order", function*() {
  const { charge, charged } = makeBank()
  const exit = yield* runOrder(Effect.andThen(charge("card"), countSeats(() => assert.fail("a bug"))))
  assert.deepStrictEqual([Exit.hasDies(exit), charged.size], [true, 0])
})
