/** Simulates deploys and rollbacks that add, remove or rename the optional field `coupon`, with the default options. */
import { assert, it } from "@effect/vitest"
import { type Duration, Effect, Layer, Logger, Schema } from "effect"
import { Admin, type Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { DataFields } from "../../../src/internal/jobs/storage/dataFields.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { runTransaction } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { COUPON, makeShop, type Shop, withCoupon } from "./shop.ts"

const inShop = <A, E, R>(layer: Layer.Layer<A, E, R>) =>
  Effect.provide(Layer.provideMerge(layer, Tenant.layer(["customers", "shop"])), { local: true })

/** Starts a process and waits for a second, so that no two steps of a test have the same time. */
const spawn = (world: World, program: Effect.Effect<unknown, unknown, Backend.Backend>) =>
  Effect.tap(world.spawn("process", program), Effect.sleep("1 second"))

const deploy = (world: World, { receivers }: Shop) => spawn(world, inShop(receivers)(Effect.never))

/** Runs an effect in a process that receives nothing. */
const inSender = Effect.fnUntraced(function*<A, E>(world: World, effect: Effect.Effect<A, E, any>) {
  let result: A | undefined
  const program = inShop(DgenWorkflow.layer())(Effect.map(effect, (value) => result = value))
  yield* yield* (yield* spawn(world, program as Effect.Effect<unknown, unknown, Backend.Backend>)).exit
  return result as A
})

/** Sends each kind of work with a coupon. */
const sendAll = Effect.fnUntraced(function*({ Charges, Checkout, Order }: Shop, id: string) {
  const payment = withCoupon(id)
  yield* (yield* Order.client({ tuid: ["cast", id] })).cast("Pay", payment)
  yield* (yield* Order.client({ tuid: ["action", id] })).cast("Bill", payment)
  yield* (yield* Order.client({ tuid: ["timer", id] })).castLater("Pay", payment, { delay: "3 seconds" })
  yield* Tenant.transact(Charges.add(id, payment))
  yield* Checkout.execute(payment, { discard: true })
})

const KINDS = ["action", "cast", "job", "timer", "workflow"]

const each = (coupon: string | undefined, count = 1) => KINDS.flatMap((kind) => Array(count).fill(`${kind} ${coupon}`))

interface Story {
  readonly world: World
  readonly plain: Shop
  readonly rich: Shop
  readonly runs: Array<string>
  /** Waits, and returns the work that has run since the last call. */
  readonly runsWithin: (duration: Duration.Input) => Effect.Effect<Array<string>>
}

const story = (title: string, body: (story: Story) => Effect.fn.Return<void, unknown>) =>
  it.live(title, () => {
    const runs: Array<string> = []
    const runsWithin = (duration: Duration.Input) => Effect.map(Effect.sleep(duration), () => runs.splice(0).sort())
    const releases = { plain: makeShop(runs), rich: makeShop(runs, COUPON), runs, runsWithin }
    return Effect.provide(run({ seed: 1 }, (world) => Effect.gen(() => body({ world, ...releases }))), Logger.layer([]))
  })

story(
  "in a rolling deploy, no work runs without its new field, even in an old process that starts late",
  function*({ plain, rich, runsWithin, world }) {
    for (const release of [plain, rich, plain]) yield* deploy(world, release)
    yield* inSender(world, Effect.forEach(["a", "b", "c", "d", "e", "f"], (id) => sendAll(rich, id)))
    assert.deepStrictEqual(yield* runsWithin("2 minutes"), each("HALF", 6))
  }
)

story("work with a new field waits if only its sender is deployed", function*({ plain, rich, runsWithin, world }) {
  yield* deploy(world, plain)
  yield* inSender(world, sendAll(rich, "a"))
  assert.deepStrictEqual(yield* runsWithin("1 minute"), [])
  yield* deploy(world, rich)
  assert.deepStrictEqual(yield* runsWithin("2 minutes"), each("HALF"))
})

story(
  "work with a new field waits even if its sender is in the old receiver's process",
  function*({ plain, rich, runsWithin, world }) {
    const send = Effect.all([Effect.sleep("1 second"), Effect.forkChild(rich.Checkout.execute(withCoupon("b")))])
    yield* spawn(world, inShop(plain.receivers)(Effect.all([send, sendAll(rich, "a"), Effect.never])))
    assert.deepStrictEqual(yield* runsWithin("1 minute"), [])
    yield* deploy(world, rich)
    assert.deepStrictEqual(yield* runsWithin("2 minutes"), [...each("HALF"), "workflow HALF"])
  }
)

story(
  "work with a removed field runs at once, although an old process still sends it",
  function*({ plain, rich, runsWithin, world }) {
    yield* (yield* deploy(world, rich)).kill
    yield* Effect.sleep("1 minute")
    yield* deploy(world, plain)
    yield* inSender(world, sendAll(rich, "a"))
    assert.deepStrictEqual(yield* runsWithin("4 seconds"), each(undefined))
  }
)

story(
  "work that is older than its first receiver runs at once, although no receiver has declared its field",
  function*({ plain, rich, runsWithin, world }) {
    yield* inSender(world, sendAll(rich, "a"))
    yield* deploy(world, plain)
    assert.deepStrictEqual(yield* runsWithin("4 seconds"), each(undefined))
  }
)

story(
  "after a rollback, work with the new field is set aside and listed",
  function*({ plain, rich, runsWithin, world }) {
    for (const release of [plain, rich]) yield* (yield* deploy(world, release)).kill
    yield* inSender(world, sendAll(rich, "a"))
    yield* deploy(world, plain)
    assert.deepStrictEqual(yield* runsWithin("12 minutes"), [])
    const { items } = yield* inSender(world, Admin.tenants.problems())
    assert.deepStrictEqual(items.map(({ _tag }) => _tag).sort(), [
      "deadJobs",
      "deadLetters",
      "deadLetters",
      "deadLetters",
      "stoppedExecution"
    ])
  }
)

story(
  "a return to the earlier schemas after more than a week removes the field",
  function*({ plain, rich, runsWithin, world }) {
    for (const release of [plain, rich]) yield* (yield* deploy(world, release)).kill
    yield* Effect.sleep("8 days")
    yield* deploy(world, plain)
    yield* inSender(world, sendAll(rich, "a"))
    assert.deepStrictEqual(yield* runsWithin("4 seconds"), each(undefined))
  }
)

const runMap = ({ worker }: Shop, ...created: Array<string>) =>
  Effect.scoped(
    Effect.flatMap(
      Tenant.makeMap(["customers"], () => worker),
      (map) => Effect.andThen(Effect.forEach(created, map.create), Effect.never)
    )
  )

for (const isAdded of [true, false]) {
  const verdict = isAdded ? "does not run without an added field" : "runs without a removed field"
  story(`in a tenant that the new release opens first, work ${verdict}`, function*({ plain, rich, runsWithin, world }) {
    const richProcess = isAdded
      ? yield* Effect.andThen(spawn(world, runMap(plain, "first")), spawn(world, runMap(rich, "shop")))
      : yield* Effect.tap(spawn(world, runMap(rich, "first")), spawn(world, runMap(plain, "shop")))
    // The old process finds the tenant in its next pass.
    yield* Effect.andThen(Effect.sleep("30 seconds"), richProcess.kill)
    yield* inSender(world, Tenant.transact(rich.Charges.add(1, withCoupon("a"))))
    assert.deepStrictEqual(yield* runsWithin("4 seconds"), isAdded ? [] : ["job undefined"])
  })
}

const VOUCHER = { voucher: Schema.optionalKey(Schema.String) }

story(
  "work with a renamed field is set aside and listed, even if a further release follows",
  function*({ rich, runs, runsWithin, world }) {
    for (const release of [rich, makeShop(runs, VOUCHER)]) yield* (yield* deploy(world, release)).kill
    yield* inSender(world, sendAll(rich, "a"))
    yield* deploy(world, makeShop(runs, { ...VOUCHER, tip: Schema.optionalKey(Schema.Int) }))
    assert.deepStrictEqual(yield* runsWithin("12 minutes"), [])
    const { items } = yield* inSender(world, Admin.tenants.problems())
    assert.includeMembers(items.map(({ _tag }) => _tag), ["deadJobs", "deadLetters", "stoppedExecution"])
    const letters = yield* inSender(world, Tenant.transact(Admin.deadLetters.list("Order", ["cast", "a"])))
    assert.include(letters.items[0]!.cause, `Schema.encodeKeys({ voucher: "coupon" })`)
  }
)

story("work runs if its field is removed in one release, and another is added in the next", function*(story) {
  const { plain, rich, runs, runsWithin, world } = story
  for (const release of [rich, plain]) yield* (yield* deploy(world, release)).kill
  yield* inSender(world, sendAll(rich, "a"))
  yield* deploy(world, makeShop(runs, VOUCHER))
  assert.deepStrictEqual(yield* runsWithin("1 minute"), each(undefined))
})

story(
  "in a tenant that the new release opens first, work does not run without a renamed field",
  function*({ rich, runs, runsWithin, world }) {
    const oldProcess = yield* spawn(world, runMap(rich, "first"))
    yield* spawn(world, runMap(makeShop(runs, VOUCHER), "shop"))
    yield* Effect.andThen(Effect.sleep("30 seconds"), oldProcess.kill)
    yield* inSender(world, Tenant.transact(rich.Charges.add(1, withCoupon("a"))))
    assert.deepStrictEqual(yield* runsWithin("4 seconds"), [])
  }
)

story(
  "a job type keeps only its latest rows of fields, which still have the fields of the first release",
  function*({ rich, runs, runsWithin, world }) {
    const startWorker = ({ worker }: Shop) => spawn(world, inShop(worker)(Effect.never))
    yield* (yield* startWorker(rich)).kill
    for (let index = 0; index < 34; index++) {
      yield* (yield* startWorker(makeShop(runs, { [`note${index}`]: Schema.optionalKey(Schema.Int) }))).kill
    }
    yield* startWorker(makeShop(runs))
    const readRows = Effect.flatMap(
      CurrentTenant,
      (tenant) => runTransaction(tenant, (tx) => DataFields.in(tx.prefix, ["charges"]).range(tx))
    )
    assert.lengthOf(yield* inSender(world, readRows), 32)
    yield* inSender(world, Tenant.transact(rich.Charges.add(1, withCoupon("a"))))
    assert.deepStrictEqual(yield* runsWithin("1 second"), ["job undefined"])
  }
)
