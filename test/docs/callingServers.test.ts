/** Runs the listings of docs/guides/calling-servers.md, with a replay at every wake-up. */
import { assert, it } from "@effect/vitest"
import { type Duration, Effect, Layer, Logger, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Workflow } from "effect/workflow"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

const code = markdownBlocks("docs/guides/calling-servers.md").map(({ code }) => code).join("\n")
const { bookUnless, Seats, SoldOut, takeSeat, takeSeatPatiently } = await importCode(
  "calling-servers",
  `${code}\nexport { bookUnless, Seats, SoldOut, takeSeat, takeSeatPatiently }`
)

const Order = Workflow.make("Order", {
  payload: { id: Schema.String },
  error: Schema.String,
  idempotencyKey: ({ id }) => id
})

const pass = (duration: Duration.Input) => Effect.andThen(TestClock.adjust(0), TestClock.adjust(duration))

const hostWith = (Take: (payload: void, free: number) => unknown): Layer.Layer<never> =>
  Seats.layerHost(Seats.behaviour({
    init: Effect.succeed(2),
    handlers: { Take, Return: (_: void, free: number) => DgenServer.reply(undefined, free + 1) }
  }))

const Host = hostWith((_, free) => free > 0 ? DgenServer.reply(undefined, free - 1) : new SoldOut())

const freeSeats = Tenant.transact(Seats.stateTx(["hamlet"]) as Effect.Effect<number | undefined>)
const start = Order.execute({ id: "a" }, { discard: true })
const outcomeOf = (id: string) =>
  Effect.match(Order.execute({ id }), { onSuccess: () => "taken", onFailure: (error) => error })

/** Each test ends without an unsettled execution. */
const test = (title: string, order: Effect.Effect<void, any>, body: () => Effect.gen.Return<void, any, any>) =>
  it.effect(title, () => {
    const App = Order.toLayer(() => Effect.mapError(order, (error) => error.reason ?? error._tag ?? error)).pipe(
      Layer.provideMerge(DgenWorkflow.layer({ maxCachedRuns: 0 })),
      Layer.provideMerge(DgenTest.layer()),
      Layer.provideMerge(Logger.layer([]))
    )
    return Effect.gen(function*() {
      yield* Effect.gen(body)
      assert.isEmpty((yield* Tenant.transact(Admin.workflows.unsettled())).items)
    }).pipe(Effect.scoped, Effect.provide(App)) as Effect.Effect<void>
  })

test("a call outlasts a bad deploy, and a refusal is its error", takeSeat("hamlet"), function*() {
  yield* Effect.provide(Effect.andThen(start, pass("2 minutes")), hostWith(() => Effect.die("a bug")))
  yield* Layer.build(Host)
  assert.strictEqual((yield* Admin.deadLetters.requeueAll("Seats", ["hamlet"])).requeued, 1)
  yield* pass("1 minute")
  assert.deepStrictEqual(yield* Effect.forEach([..."abc"], outcomeOf), ["taken", "taken", "SoldOut"])
})

test("a call that has timed out without running is retried, and takes one seat", takeSeatPatiently, function*() {
  yield* Effect.all([start, pass("90 minutes"), Layer.build(Host), pass("1 minute")])
  assert.deepStrictEqual([yield* outcomeOf("a"), yield* freeSeats], ["taken", 1])
})

const cancelled = bookUnless(Effect.sleep("1 minute"))

test("a call that has lost its race returns the seat that it then gets", cancelled, function*() {
  yield* Effect.all([start, pass("10 minutes"), Layer.build(Host), pass("1 minute")])
  assert.deepStrictEqual([yield* outcomeOf("a"), yield* freeSeats], ["cancelled", 2])
})

test("a call that has lost its race ends with its timeout, and takes no seat later", cancelled, function*() {
  yield* Effect.all([start, pass("61 minutes")])
  assert.strictEqual(yield* outcomeOf("a"), "cancelled")
  yield* Effect.andThen(Layer.build(Host), pass("1 minute"))
  assert.isUndefined(yield* freeSeats)
})
