/** Shows that the harm happens of which the pages about workflows warn, so that a warning goes when it is no longer true. */
import { assert } from "@effect/vitest"
import { type Duration, Effect, Exit, Layer, Logger, Option, Schema } from "effect"
import { DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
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

/** Runs `body` as an order, beside a worker of `Payment`. Returns the order's exit and the warnings, ten minutes after its end. */
const runOrder = Effect.fnUntraced(function*(
  body: Effect.Effect<unknown, unknown, any>,
  payment: (id: string) => Effect.Effect<unknown, unknown, any> = () => Effect.void
) {
  const warnings: Array<unknown> = []
  const exit = yield* Effect.exit(Order.execute({ id: "a" })).pipe(
    Effect.tap(Effect.sleep("10 minutes")),
    Effect.provide(Layer.merge(Order.toLayer(() => body), Payment.toLayer(({ id }) => payment(id)))),
    Effect.provide(DgenWorkflow.layer()),
    Effect.provide(
      Logger.layer([Logger.make(({ logLevel, message }) => logLevel === "Info" || warnings.push(message))])
    )
  )
  return { exit, warnings }
})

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

for (const [place, warningCount] of [["the function", 1], ["children", 0]] as const) {
  scenario(
    `two payments that race in ${place} both stay charged, ${warningCount > 0 ? "with" : "without"} a warning`,
    function*() {
      const { charge, charged } = makeBank()
      const pay = (card: string) => charge(card, card === "fast" ? "1 second" : "20 seconds")
      const start = (id: string): Effect.Effect<unknown, unknown, any> =>
        place === "children" ? Payment.execute({ id }) : pay(id)
      const { exit, warnings } = yield* runOrder(Effect.race(start("fast"), start("slow")), pay)
      assert.isTrue(Exit.isSuccess(exit))
      assert.sameMembers([...charged], ["fast", "slow"])
      assert.lengthOf(warnings, warningCount)
    }
  )
}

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
        const { exit } = yield* runOrder(Effect.andThen(charge("card"), withCleanUp(cleanUp)))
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
  assert.deepStrictEqual((yield* runOrder(countSeats((free) => free))).exit, Exit.succeed(0))
})

scenario("a handler that throws in callTx fails the execution, which refunds the order", function*() {
  const { charge, charged } = makeBank()
  const { exit } = yield* runOrder(Effect.andThen(charge("card"), countSeats(() => assert.fail("a bug"))))
  assert.deepStrictEqual([Exit.hasDies(exit), charged.size], [true, 0])
})
