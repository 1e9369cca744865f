/** Tests what every stop for a mistake in the code has in common: its advice, and the time that it takes. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { deploy, detailAfter, statusAfter, test } from "./deploys.ts"
import { awaitGate, concurrently, Flow, inOrder, start, storedSleep } from "./observe.ts"
import { type Body, openGate, step } from "./support.ts"

type Log = Array<string>

const nothing = Effect.succeed("")

const Parcel = Workflow.make("Parcel", { payload: { size: Schema.Int }, idempotencyKey: () => "one" })

const parcel = (size: number) => Parcel.execute({ size }, { discard: true })

const invoice = (n: number, key: string) => step([], `invoice ${n}`, DgenWorkflow.idempotencyKey(key) as never)

/** The steps before a mistake, the mistake, and its repair. */
const MISTAKES: Record<string, readonly [before: Body, mistake: Body, repair?: Body]> = {
  "an id": [nothing, Effect.sync(() => crypto.randomUUID())],
  "a deferred in a loop": [Effect.andThen(openGate(Flow, 1), inOrder(awaitGate, step([], "pay 1"))), awaitGate],
  "a reused name": [step([], "hold"), step([], "hold")],
  "a promise": [nothing, Effect.promise(async () => "")],
  "a use of the store": [nothing, Effect.orDie(Tenant.transact(nothing)) as Effect.Effect<string>],
  "a child's key with another payload": [parcel(1), parcel(2)],
  "a reused key": [invoice(1, "invoice"), invoice(2, "invoice"), invoice(2, "second invoice")]
}

const limited = (body: Body): Body =>
  Effect.timeoutOrElse(body, { duration: "10 minutes", orElse: () => Effect.fail("late") })

const charge = (log: Log) => step(log, "charge", Effect.sleep("1 minute"))

const PLACES: Record<string, (part: Body, log: Log) => Body> = {
  "after": (part, log) => inOrder(part, limited(charge(log))),
  "around": (part, log) => limited(inOrder(part, charge(log)))
}

for (const [kind, [before, mistake, repair = nothing]] of Object.entries(MISTAKES)) {
  test(`the error for ${kind} advises a deploy first, and says what an interrupt skips`, function*() {
    yield* Effect.andThen(deploy(inOrder(before, mistake, step([], "end"))), start())
    assert.match(
      (yield* detailAfter("1 minute")).problem!.message,
      /^[^`]*Deploy the corrected code.*`workflows interrupt`.*skips the rest of the function.*a refund in `catch`/
    )
  })

  for (const [place, rest] of Object.entries(PLACES)) {
    for (const hasNeighbour of [false, true]) {
      // The result of a parallel activity commits during the stop, and with it the deadline of the timeout.
      const neighbour = hasNeighbour ? step([], "mail", Effect.sleep("2 seconds")) : nothing
      const beside = hasNeighbour ? ", beside another activity" : ""
      test(`a stop for ${kind} does not count against a timeout ${place} it${beside}`, function*() {
        const log: Log = []
        const order = (part: Body) => concurrently(neighbour, inOrder(step([], "quote"), before, rest(part, log)))
        const stop = yield* Effect.tap(deploy(order(mistake)), start())
        assert.strictEqual(yield* statusAfter("1 hour"), "stopped")
        yield* Effect.andThen(stop, deploy(order(repair)))
        assert.deepStrictEqual([yield* statusAfter("2 minutes"), log], ["succeeded", ["charge"]])
      })
    }
  }
}

const [, id] = MISTAKES["an id"]!

/** Stops `order` for an hour, and then repairs it. */
const repairAfterAnHour = Effect.fnUntraced(function*(order: (part: Body) => Body) {
  const stop = yield* Effect.tap(deploy(order(id)), start())
  assert.strictEqual(yield* statusAfter("1 hour"), "stopped")
  yield* Effect.andThen(stop, deploy(order(nothing)))
})

test("a timeout that begins after a stop expires after its whole duration", function*() {
  yield* repairAfterAnHour((part) => inOrder(step([], "quote"), part, limited(awaitGate)))
  assert.deepStrictEqual([yield* statusAfter("9 minutes"), yield* statusAfter("2 minutes")], ["suspended", "failed"])
})

test("a timeout that had begun before a stop keeps its deadline", function*() {
  yield* repairAfterAnHour((part) => limited(inOrder(storedSleep("nap", "1 minute"), part, awaitGate)))
  assert.strictEqual(yield* statusAfter("1 second"), "failed")
})

test("a stop does not delay a sleep, whose duration may lead to a date", function*() {
  const sleeps = concurrently(storedSleep("until", "90 minutes"), Effect.as(Effect.sleep("90 minutes"), ""))
  yield* repairAfterAnHour((part) => inOrder(step([], "quote"), part, sleeps))
  assert.deepStrictEqual(
    [yield* statusAfter("29 minutes"), yield* statusAfter("2 minutes")],
    ["suspended", "succeeded"]
  )
})
